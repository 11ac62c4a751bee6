//! The agent's requirements of a machine, checked without an agent and without changing the machine.

use crate::features::Feature;
use crate::shim::port::{Claim, claim};
use crate::{cgroup, container, gpu};
use std::collections::BTreeMap;
use std::io;

pub use gpu::gpu_fault;

/// The features that an agent would lack on this machine, with the causes, as in `ff node ls`. A running agent also
/// reports those that only a trial reveals.
pub fn unavailable_features() -> BTreeMap<String, String> {
    let no_cgroups = cgroup::unsupported_reason();
    let no_containers = container::unsupported_reason();
    let unwritable = no_containers.is_none().then(container::unwritable_reason).flatten();
    let causes = [
        (Feature::MemoryLimit, no_cgroups.clone()),
        (Feature::CpuLimit, no_cgroups.clone()),
        (Feature::ProcessLimit, no_cgroups),
        (Feature::Containers, no_containers),
        (Feature::WritableImages, unwritable),
    ];
    causes.into_iter().filter_map(|(feature, cause)| Some((feature.name().to_owned(), cause?))).collect()
}

/// A listener on a port from the range of jobs, for a test of firewalls. No job gets the port meanwhile.
pub struct JobPort(Claim);

impl JobPort {
    /// The kernel completes connections, although nothing accepts them.
    pub fn listen() -> io::Result<Self> {
        // The search starts elsewhere each time, so that a rule for part of the range is found eventually.
        let claim = claim(firefly_types::clock::unix_ms(), 0, false)?;
        // Binding again could fail: a child that another thread has forked keeps a socket bound until its `exec`.
        claim.listen()?;
        Ok(Self(claim))
    }

    pub fn port(&self) -> u16 {
        self.0.port()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_job_port_completes_connections() {
        let port = super::JobPort::listen().unwrap();
        std::net::TcpStream::connect(("127.0.0.1", port.port())).unwrap();
    }
}

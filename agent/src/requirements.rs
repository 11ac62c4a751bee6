//! The agent's requirements of a machine, checked without an agent and without changing the machine.

use crate::features::Feature;
use crate::shim::port::{Claim, claim};
use crate::{cgroup, container, gpu};
use firefly_types::listen::with_max_backlog;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, TcpListener};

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
pub struct JobPort {
    _listener: TcpListener,
    claim: Claim,
}

impl JobPort {
    /// The kernel completes connections, although nothing accepts them.
    pub fn listen(ip: IpAddr) -> io::Result<Self> {
        const MAX_RETRIES: u32 = 8;
        let listen = |attempt| -> io::Result<Self> {
            // The search starts elsewhere each time, so that a rule for part of the range is found eventually.
            let mut claim = claim(firefly_types::clock::unix_ms(), attempt, false)?;
            claim.release_socket();
            Ok(Self { _listener: with_max_backlog(TcpListener::bind((ip, claim.port()))?)?, claim })
        };
        // A child that another thread has forked keeps the released socket bound until its `exec`.
        (1..=MAX_RETRIES).fold(listen(0), |result, attempt| result.or_else(|_| listen(attempt)))
    }

    pub fn port(&self) -> u16 {
        self.claim.port()
    }
}

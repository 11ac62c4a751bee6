//! Ports of loopback for servers that are about to start.

use anyhow::{Context as _, Result};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;

/// Where ports are looked for: above those of most services, and below torchrun's 29400 and 29500.
const QUIET: Range<u16> = 10_000..29_000;
/// Places in that range that are tried.
const TRIES: usize = 100;

/// Listeners hold the ports while the layout is written, so that a port in use shows before
/// anything else happens.
pub struct Ports {
    addresses: std::vec::IntoIter<SocketAddr>,
    _held: Vec<TcpListener>,
}

impl Ports {
    /// So many ports from `port_base` on; with 0, any that are free.
    pub fn reserve(port_base: u16, count: u16) -> Result<Self> {
        let held = match port_base {
            0 => any_free(count)?,
            base => in_a_row(base, count)?,
        };
        let addresses = held.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { addresses: addresses.into_iter(), _held: held })
    }

    /// Each port is given out once.
    pub fn take(&mut self) -> SocketAddr {
        self.addresses.next().expect("as many ports were reserved as the shape has listening roles")
    }
}

fn in_a_row(base: u16, count: u16) -> Result<Vec<TcpListener>> {
    let listen = |i| {
        let port = base
            .checked_add(i)
            .with_context(|| format!("--port-base {base} is too high for {count} ports"))?;
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
            anyhow::anyhow!(
                "cannot listen on 127.0.0.1 port {port} ({error}): another cluster may be running (`ff \
                 status`); choose other ports with --port-base"
            )
        })
    };
    (0..count).map(listen).collect()
}

/// Below the ports that the kernel gives out by itself, if there is room: it could give one of those to anybody before
/// the server has started, or while it is down.
fn any_free(count: u16) -> Result<Vec<TcpListener>> {
    let bases = QUIET.start..QUIET.end.min(kernels_first().unwrap_or(QUIET.end)).saturating_sub(count);
    if !bases.is_empty()
        && let Some(held) = (0..TRIES).find_map(|_| in_a_row(rand::random_range(bases.clone()), count).ok())
    {
        return Ok(held);
    }
    (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no port is free")).collect()
}

fn kernels_first() -> Option<u16> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    range.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_gives_chosen_ports_to_nobody_else() {
        let first = kernels_first().unwrap();
        let mut ports = Ports::reserve(0, 21).unwrap();
        for at in (0..21).map(|_| ports.take()) {
            assert!(
                at.port() < first || first <= QUIET.start + 21,
                "{at}, and the kernel's begin at {first}"
            );
            assert!(TcpListener::bind(at).is_err(), "{at} is not held");
        }
    }
}

//! Reservation of loopback ports for servers that are about to start.

use anyhow::{Context as _, Result};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;

/// The range to search: above the ports of most services, and below torchrun's 29400 and 29500.
const SEARCH_RANGE: Range<u16> = 10_000..29_000;
/// The number of random positions to try in that range.
const MAX_TRIES: usize = 100;

/// Reserved ports. Listeners hold them while the configurations are written, so a conflict is detected before anything
/// starts.
pub struct Ports {
    addresses: std::vec::IntoIter<SocketAddr>,
    _held: Vec<TcpListener>,
}

impl Ports {
    /// Reserves `count` consecutive ports from `port_base`, or any free ports if it is 0.
    pub fn reserve(port_base: u16, count: u16) -> Result<Self> {
        let held = match port_base {
            0 => any_free(count)?,
            base => consecutive(base, count)?,
        };
        let addresses = held.iter().map(TcpListener::local_addr).collect::<Result<Vec<_>, _>>()?;
        Ok(Self { addresses: addresses.into_iter(), _held: held })
    }

    /// Returns the next reserved address.
    pub fn take(&mut self) -> SocketAddr {
        self.addresses.next().expect("as many ports were reserved as the shape has listening roles")
    }
}

fn consecutive(base: u16, count: u16) -> Result<Vec<TcpListener>> {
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

/// Prefers ports below the ephemeral range. The kernel could assign an ephemeral port to another socket before the
/// server starts, or while it is down.
fn any_free(count: u16) -> Result<Vec<TcpListener>> {
    let bases = SEARCH_RANGE.start
        ..SEARCH_RANGE.end.min(first_ephemeral_port().unwrap_or(SEARCH_RANGE.end)).saturating_sub(count);
    if !bases.is_empty()
        && let Some(held) =
            (0..MAX_TRIES).find_map(|_| consecutive(rand::random_range(bases.clone()), count).ok())
    {
        return Ok(held);
    }
    (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no port is free")).collect()
}

fn first_ephemeral_port() -> Option<u16> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    range.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_ports_are_held_and_not_ephemeral() {
        let first = first_ephemeral_port().unwrap();
        let mut ports = Ports::reserve(0, 21).unwrap();
        for at in (0..21).map(|_| ports.take()) {
            assert!(
                at.port() < first || first <= SEARCH_RANGE.start + 21,
                "{at} is in the ephemeral range, which starts at {first}"
            );
            assert!(TcpListener::bind(at).is_err(), "{at} is not held");
        }
    }
}

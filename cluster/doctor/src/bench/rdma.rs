//! The speed of an RDMA link: one machine writes the same buffer again and again into the memory of another.
//!
//! The calls of `firefly-net` carry it, so the ports and traffic class are those that fs3 gets. No byte is copied or summed.

use crate::probe::CONNECT_TIMEOUT;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use firefly_net::{
    Buf, BufPool, Call, Client, Identity, Reply, Request, Server, ServerOptions, Service, Traffic,
};
use firefly_types::WireError;
use futures::future::{BoxFuture, try_join_all};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const BLOCK_BYTES: usize = 1 << 20;
/// The blocks in flight to one machine, unless it has more peers. That is 0.3 ms at 400 Gb/s.
const BLOCKS_IN_FLIGHT: usize = 16;
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

struct Source(Buf);

impl Service for Source {
    fn payload_limit(&self, _: u16) -> usize {
        0
    }

    fn handle<'a>(&'a self, _: Request) -> BoxFuture<'a, Result<Reply, WireError>> {
        Box::pin(async { Ok(Reply::with_data(Bytes::new(), self.0.clone())) })
    }
}

/// Sends blocks to members of the cluster until `stop`. Returns the address, whose port the kernel has chosen.
pub(super) async fn offer(ip: IpAddr, identity: &Identity, stop: &CancellationToken) -> Result<SocketAddr> {
    let pool = BufPool::new(2 * BLOCK_BYTES);
    let mut block = pool.alloc(BLOCK_BYTES).await;
    block.fill(0x5a);
    let options = ServerOptions { pool, traffic: Traffic::Storage, ..ServerOptions::default() };
    let server =
        Server::bind_with((ip, 0).into(), identity.clone(), Arc::new(Source(block.freeze())), options)
            .with_context(|| format!("cannot listen at {ip}"))?;
    let address = server.local_addr();
    tokio::spawn(server.run(stop.clone()));
    Ok(address)
}

/// The rate from `source`, which is one of so many `peers` that send to `client` at the same time.
pub(super) async fn receive(
    client: &Client,
    source: SocketAddr,
    peers: usize,
    duration: Duration,
) -> Result<f64> {
    let source = source.to_string();
    let fetch = async |timeout| {
        let recv = Some(client.pool().alloc(BLOCK_BYTES).await);
        client.call(&source, Call { method: 0, head: Bytes::new(), send: None, recv, timeout }).await
    };
    let check_transport = || {
        let why =
            client.peers().into_iter().find(|peer| peer.address == source).and_then(|peer| peer.why_not_rdma);
        ensure!(client.transport(&source) == Some("rdma"), "{}", why.as_deref().unwrap_or("they use TCP"));
        Ok(())
    };
    fetch(CONNECT_TIMEOUT + CALL_TIMEOUT).await?;
    client.wait_for_probes(&source).await;
    check_transport()?;
    let started = Instant::now();
    let stream = async |_| {
        let mut bytes = 0;
        while started.elapsed() < duration {
            bytes += fetch(CALL_TIMEOUT).await?.data.map_or(0, |data| data.len());
        }
        anyhow::Ok(bytes)
    };
    let bytes: usize = try_join_all((0..BLOCKS_IN_FLIGHT.div_ceil(peers)).map(stream)).await?.iter().sum();
    let rate = bytes as f64 / started.elapsed().as_secs_f64();
    // A port that fails is replaced by TCP.
    check_transport().map(|()| rate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::{ClusterId, ClusterSecret};

    #[tokio::test]
    async fn a_link_that_falls_back_to_tcp_has_no_rdma_rate() {
        let identity =
            Identity { cluster: ClusterId(7), secret: ClusterSecret::from_bytes([1; 32]), name: "t".into() };
        let stop = CancellationToken::new();
        let source = offer([127, 0, 0, 1].into(), &identity, &stop).await.unwrap();
        let client = Client::new(identity);
        let error = receive(&client, source, 1, Duration::from_secs(1)).await.unwrap_err();
        assert_eq!(Some(error.to_string()), client.peers().remove(0).why_not_rdma);
        assert!(client.stats().bytes_received >= BLOCK_BYTES as u64);
        stop.cancel();
    }
}

//! The orders of a planned stop. They use the diagnostics service, which answers until the last server has stopped.

pub use crate::protocol::StopOrder as Order;
use crate::protocol::{PORT, Request};
use crate::session::{Connector, Silence};
pub use firefly_agent::shutdown::Activity;
use firefly_types::ClusterSecret;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// A machine's state after an order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reply {
    pub activity: Activity,
    /// Failures to flush or unmount.
    pub errors: Vec<String>,
}

/// The channel on which the diagnostics service passes orders to its node.
pub type Orders = mpsc::Sender<(Order, oneshot::Sender<Reply>)>;

/// Waits until `host` has carried out the order.
pub async fn send(secret: &ClusterSecret, host: &str, order: Order) -> Result<Reply, Silence> {
    let exchange = async {
        let mut session = Connector::new(secret).open(host, PORT).await?;
        let reply = session.call(&Request::Stop(order)).await.map_err(|_| Silence::Foreign)?;
        if order == Order::StopServers {
            // Nobody answers this, so it fails at the exit.
            let _ = session.call::<u64>(&Request::Clock).await;
        }
        Ok(reply)
    };
    let timeout = Duration::from_secs(if order == Order::Query { 10 } else { 300 });
    tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(Silence::Stalled))
}

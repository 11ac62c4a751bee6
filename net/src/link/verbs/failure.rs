//! The report of a device or path failure to the peer, over the TCP connection beside the queue pair.
//!
//! The server's device moves all payloads, so often only the server sees a path fail. The client must learn of it to
//! leave the port. In the other direction, the report reaches the server's status.

use crate::error::LinkError;
use crate::verbs::negotiate::{Frame, PREFIX};
use std::sync::{Arc, OnceLock};
use tokio::net::TcpStream;

/// The first device or path failure of a link. It outlives the link without holding its locked memory.
#[derive(Clone, Default)]
pub(crate) struct Failure(Arc<OnceLock<String>>);

impl Failure {
    pub(super) fn record(&self, error: &LinkError) {
        if error.is_of_the_device() {
            self.0.get_or_init(|| error.to_string());
        }
    }

    pub(crate) fn reason(&self) -> Option<String> {
        self.0.get().cloned()
    }

    /// The stream is idle and the frame is short, so it travels in one piece.
    pub(super) fn send(&self, stream: &TcpStream) {
        if let Some(reason) = self.reason() {
            // It fails if the peer has closed the connection first.
            let _ = stream.try_write(&Frame::Refuse(reason).encode());
        }
    }

    /// The error for the peer's report, on a link over `device`.
    pub(super) fn receive(&self, device: String, bytes: &[u8]) -> LinkError {
        let Some(Ok(Frame::Refuse(reason))) = bytes.get(PREFIX..).map(Frame::decode) else {
            return LinkError::Protocol("unexpected data on the TCP connection of the queue pair".into());
        };
        self.0.get_or_init(|| reason.clone());
        LinkError::Device { device, what: "RDMA at the peer", reason }
    }
}

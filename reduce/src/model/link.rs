//! A simulated channel. It carries headers and lengths, but no payloads.

use firefly_net::{Channel, ChannelCounters, ChannelError, Completion, HEADER_BYTES, Incoming};
use firefly_types::lock;
use std::collections::VecDeque;
use std::os::fd::RawFd;
use std::sync::{Arc, Mutex};

/// A posted message that the network has not taken yet.
pub(super) struct Posted {
    pub(super) to: u32,
    pub(super) token: u64,
    pub(super) message: Incoming,
}

/// One rank's incoming messages and completions from one peer.
#[derive(Default)]
pub(super) struct Arrivals {
    pub(super) messages: VecDeque<Incoming>,
    pub(super) completions: Vec<Completion>,
}

/// One end of a simulated channel.
pub(super) struct ModelLink {
    pub(super) peer: u32,
    pub(super) posted: Arc<Mutex<Vec<Posted>>>,
    pub(super) arrivals: Arc<Mutex<Arrivals>>,
}

impl Channel for ModelLink {
    unsafe fn post_send(
        &mut self,
        token: u64,
        header: &[u8; HEADER_BYTES],
        _ptr: *const u8,
        len: usize,
    ) -> Result<(), ChannelError> {
        let message = Incoming { header: *header, len };
        lock(&self.posted).push(Posted { to: self.peer, token, message });
        Ok(())
    }

    fn peek(&mut self) -> Result<Option<Incoming>, ChannelError> {
        Ok(lock(&self.arrivals).messages.front().copied())
    }

    unsafe fn post_recv(&mut self, token: u64, _ptr: *mut u8, _len: usize) -> Result<(), ChannelError> {
        let mut arrivals = lock(&self.arrivals);
        arrivals.messages.pop_front();
        arrivals.completions.push(Completion::Received { token });
        Ok(())
    }

    fn progress(&mut self, out: &mut Vec<Completion>) -> Result<bool, ChannelError> {
        let before = out.len();
        out.append(&mut lock(&self.arrivals).completions);
        Ok(out.len() > before)
    }

    fn is_idle(&self) -> bool {
        let arrivals = lock(&self.arrivals);
        arrivals.messages.is_empty() && arrivals.completions.is_empty()
    }

    fn poll_fds(&self, _out: &mut Vec<(RawFd, bool)>) {}

    fn counters(&self) -> ChannelCounters {
        ChannelCounters::default()
    }

    fn transport(&self) -> &'static str {
        "model"
    }
}

//! Submission of stream-ordered collectives.

use super::{Group, SubmitOptions, count};
use crate::device::Device;
use crate::engine::Submission;
use crate::op::{Callback, OpState};
use crate::ops::device::Poll;
use crate::transfer::Transfer;
use crate::{ReduceError, Request};
use firefly_types::lock;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

impl Group {
    /// Queues a collective whose copies the caller enqueues, and returns these copies.
    pub(crate) fn submit_streamed(
        &self,
        request: &Request<'_>,
        device: Arc<dyn Device>,
        poll: Poll,
        options: SubmitOptions,
        callback: Callback,
    ) -> Result<(Arc<OpState>, Vec<Transfer>), ReduceError> {
        self.check_process()?;
        let plan = request.plan_on_device(&self.shape, device, options.layout);
        let mut plan = plan.map_err(|error| error.during(&self.names.us()))?;
        self.check_intact()?;
        let timeout =
            options.timeout.unwrap_or_else(|| Duration::from_millis(self.timeout_ms.load(Ordering::Relaxed)));
        let mut queue = lock(&self.queue);
        let device_op = plan.device_op().expect("planned for a device");
        device_op.assign_steps(&mut queue.device_steps);
        let transfers = device_op.stream(poll);
        queue.sequence += 1;
        count(&self.counts.submitted);
        let op = Arc::new(OpState::new(queue.sequence, Some(callback)));
        queue.items.push_back(Submission {
            plan,
            op: op.clone(),
            submitted: Instant::now(),
            timeout,
            begun: false,
        });
        drop(queue);
        self.waker.wake();
        Ok((op, transfers))
    }
}

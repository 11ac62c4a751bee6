//! The task that keeps a connection to the scheduler alive: it sends pings, and renews the lease at each reply.
//!
//! It does no file I/O and never waits for the main loop. So a busy disk cannot get the node declared lost.

use crate::lease::Lease;
use crate::sys;
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::agent_order::Order;
use firefly_proto::scheduler::agent_report::Report;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::{Stream, StreamExt};

const PING_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SILENCE: Duration = Duration::from_secs(10);
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// A main loop that is this many replies behind is stuck. Heartbeats would then hide a broken node.
const MAX_UNHANDLED_PONGS: u32 = 120;

pub(crate) type Reports = mpsc::Sender<wire::AgentReport>;

/// What the main loop receives.
pub(crate) enum Event {
    Order(Box<Order>),
    /// The scheduler's clock showed `unix_ns` between two times since boot.
    Pong {
        sent: Duration,
        received: Duration,
        unix_ns: u64,
    },
    /// The connection has ended, for this reason.
    Closed(String),
}

/// The main loop's handle. Dropping it ends the task.
pub(crate) struct Heartbeat {
    events: mpsc::UnboundedReceiver<Event>,
    unhandled_pongs: Arc<AtomicU32>,
    task: JoinHandle<()>,
}

impl Heartbeat {
    pub(crate) fn start(
        orders: impl Stream<Item = Result<wire::AgentOrder, String>> + Send + Unpin + 'static,
        reports: Reports,
        lease: Lease,
    ) -> Self {
        let (sender, events) = mpsc::unbounded_channel();
        let unhandled_pongs = Arc::<AtomicU32>::default();
        let unhandled = unhandled_pongs.clone();
        let task = tokio::spawn(async move {
            let Err(reason) = run(orders, &reports, &lease, &sender, &unhandled).await;
            let _ = sender.send(Event::Closed(reason));
        });
        Self { events, unhandled_pongs, task }
    }

    pub(crate) async fn next(&mut self) -> Event {
        let event = self.events.recv().await;
        if let Some(Event::Pong { .. }) = event {
            self.unhandled_pongs.fetch_sub(1, Relaxed);
        }
        event.unwrap_or_else(|| Event::Closed("the heartbeat task has ended".into()))
    }
}

impl Drop for Heartbeat {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(
    mut orders: impl Stream<Item = Result<wire::AgentOrder, String>> + Unpin,
    reports: &Reports,
    lease: &Lease,
    events: &mpsc::UnboundedSender<Event>,
    unhandled_pongs: &AtomicU32,
) -> Result<std::convert::Infallible, String> {
    let mut ticks = tokio::time::interval(PING_INTERVAL);
    let mut pings: VecDeque<(u64, Duration)> = VecDeque::new();
    let (mut sequence, mut heard) = (0, sys::boottime());
    loop {
        let Some(order) = (tokio::select! { order = orders.next() => Some(order), _ = ticks.tick() => None })
        else {
            if sys::boottime().saturating_sub(heard) > MAX_SILENCE {
                return Err(format!("the scheduler has not responded for {} s", MAX_SILENCE.as_secs()));
            }
            if unhandled_pongs.load(Relaxed) > MAX_UNHANDLED_PONGS {
                return Err("the agent was blocked for minutes; check the disk of its data_dir".into());
            }
            sequence += 1;
            pings.push_back((sequence, sys::boottime()));
            send(reports, Report::Ping(wire::Ping { sequence })).await?;
            continue;
        };
        let order = order.ok_or("the scheduler closed the connection")??;
        // After a suspend, the order can be for an attempt that was fenced meanwhile. The scheduler repeats valid ones.
        if sys::boottime().saturating_sub(heard) > MAX_SILENCE {
            return Err("an order arrived after a long pause".into());
        }
        heard = sys::boottime();
        let event = match order.order {
            Some(Order::Pong(pong)) => {
                let answered = pings.partition_point(|(sequence, _)| *sequence <= pong.sequence);
                let Some((_, sent)) = pings.drain(..answered).next_back() else { continue };
                // The scheduler was alive after the ping was sent, however long the reply took.
                lease.renew(sent);
                unhandled_pongs.fetch_add(1, Relaxed);
                Event::Pong { sent, received: heard, unix_ns: pong.unix_ns }
            }
            Some(order) => Event::Order(Box::new(order)),
            None => continue,
        };
        // Fails only while this task is being ended.
        let _ = events.send(event);
    }
}

pub(crate) async fn send(reports: &Reports, report: Report) -> Result<(), String> {
    match tokio::time::timeout(SEND_TIMEOUT, reports.send(wire::AgentReport { report: Some(report) })).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) => Err("the connection broke".into()),
        Err(_) => Err("sending to the scheduler timed out".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::last_renewal;
    use tokio_stream::wrappers::ReceiverStream;

    #[tokio::test]
    async fn the_lease_is_renewed_while_the_main_loop_takes_no_event() {
        let state = tempfile::tempdir().unwrap();
        let (lease, before) = (Lease::open(state.path()).unwrap(), sys::boottime());
        let (reports, pings) = mpsc::channel::<wire::AgentReport>(1);
        let pongs = ReceiverStream::new(pings).map(|report| {
            let Some(Report::Ping(wire::Ping { sequence })) = report.report else { panic!("{report:?}") };
            Ok(wire::AgentOrder { order: Some(Order::Pong(wire::Pong { sequence, unix_ns: 1 })) })
        });
        let heartbeat = Heartbeat::start(pongs, reports, lease.clone());
        while last_renewal(state.path()) < before + PING_INTERVAL {
            assert!(!heartbeat.task.is_finished());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        lease.remove();
    }
}

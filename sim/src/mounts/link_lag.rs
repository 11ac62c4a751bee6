//! The exception of `docs/consistency.md` for link counts: that of an open file lags behind another node's deferred
//! deletion or rename, until the server has committed it.

use super::time::elapsed;
use crate::posix::{Call, History, Reply};
use firefly_proto::meta::BatchRequest;
use firefly_proto::methods::meta as method;
use firefly_types::lock;
use prost::Message;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

/// The period between each removal's acknowledgement and its commit, by its node and timestamp.
#[derive(Default)]
pub(super) struct DeferredRemovals(Mutex<BTreeMap<(u32, Duration), Range<u64>>>);

impl DeferredRemovals {
    pub(super) fn record_commit(&self, node: u32, batch: &[u8]) {
        let steps = BatchRequest::decode(batch).expect("a valid message").steps.into_iter();
        let removals = steps.filter(|step| matches!(step.method as u16, method::UNLINK | method::RENAME));
        for time in removals.filter_map(|step| step.time) {
            let acknowledged = Duration::new(time.seconds.cast_unsigned(), time.nanos);
            let (now, age) = (elapsed(), (UNIX_EPOCH + acknowledged).elapsed().unwrap_or_default());
            let period = now.saturating_sub(age).as_nanos() as u64..now.as_nanos() as u64;
            // A repeated request does not extend the period.
            lock(&self.0).entry((node, acknowledged)).or_insert(period);
        }
    }

    /// Removes the link counts that may lag. A count of 0 cannot.
    pub(super) fn hide_link_counts(&self, history: &mut History) {
        let removals = lock(&self.0);
        for one in &mut history.operations {
            let mut periods = removals.iter().filter(|((node, _), _)| *node != one.node);
            if let (Call::StatOpen { .. }, Reply::File(found)) = (&one.call, &mut one.reply)
                && periods.any(|(_, period)| one.end >= period.start && one.begin < period.end)
            {
                found.links = found.links.filter(|links| *links == 0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::posix::{Attributes, Operation};

    #[test]
    fn a_link_count_is_checked_on_the_removing_node_and_after_the_commit() {
        let removals = DeferredRemovals(Mutex::new([((1, Duration::ZERO), 10..20)].into()));
        let reply = |links| Reply::File(Attributes { inode: 2, length: 0, links });
        for (node, begin, links, is_checked) in
            [(2, 15, 1, false), (1, 15, 1, true), (2, 20, 1, true), (2, 15, 0, true)]
        {
            let (mut history, call) = (History::default(), Call::StatOpen { fd: 1 });
            history.push(Operation {
                node,
                program: 1,
                begin,
                end: begin + 1,
                call,
                reply: reply(Some(links)),
            });
            removals.hide_link_counts(&mut history);
            assert_eq!(history.operations[0].reply, reply(is_checked.then_some(links)));
        }
    }
}

//! Records from releases up to 0.3.0, which had no limit on reasons and node lists.

use crate::job::Job;
use crate::spec::{JobSpec, MOST_NODES};

/// Well above the reasons that the scheduler accepts or writes.
const MAX_STORED_REASON_BYTES: usize = 16 << 10;

/// Shrinks a restored job, so that its next change cannot exceed a transaction.
pub(crate) fn shrink(job: &mut Job) {
    let attempts = job.attempts.iter_mut();
    let reasons =
        attempts.flat_map(|a| a.suspend.iter_mut().map(|s| &mut s.reason).chain([&mut a.end_reason]));
    for reason in reasons.chain(&mut job.stop).chain(&mut job.hold).chain([&mut job.reason]) {
        if reason.len() > MAX_STORED_REASON_BYTES {
            *reason = reason[..reason.floor_char_boundary(MAX_STORED_REASON_BYTES)].to_owned();
        }
    }
    if job.spec.only_nodes.len().max(job.spec.without_nodes.len()) > MOST_NODES as usize {
        let mut spec = JobSpec::clone(&job.spec);
        for names in [&mut spec.only_nodes, &mut spec.without_nodes] {
            names.sort_unstable();
            names.dedup();
            names.shrink_to_fit();
        }
        job.spec = spec.into();
    }
}

//! The description of ffreduce's stalled collectives: who waits for whom.

use crate::text::named;
use firefly_proto::scheduler::Stall;
use std::collections::BTreeMap;

const MAX_LINES: usize = 5;

/// One line for each set of ranks with the same stall, the longest wait first. `place` locates a rank of the job.
pub(crate) fn lines<'a>(
    stalls: impl Iterator<Item = (u32, &'a Stall)>,
    size: usize,
    unix_ms: u64,
    place: impl Fn(u32) -> String,
) -> Vec<String> {
    let mut alike: BTreeMap<_, (u64, Vec<u32>, &Stall)> = BTreeMap::new();
    for (rank, stall) in stalls {
        let key = (&stall.group, stall.size, &stall.operation, &stall.waiting_for, stall.waiting_count);
        let (since, waiting, _) = alike.entry(key).or_insert((u64::MAX, Vec::new(), stall));
        *since = stall.since_unix_ms.min(*since);
        waiting.push(rank);
    }
    let mut alike: Vec<_> = alike.into_values().collect();
    alike.sort_by_key(|(since, ..)| *since);
    let nowhere = |_| String::new();
    let line = |(since, waiting, stall): (u64, Vec<u32>, &Stall)| {
        let (missing, count) = (&stall.waiting_for, stall.waiting_count as usize);
        let missing = match missing.is_empty() {
            true => "others".to_owned(),
            // A group of all ranks numbers them as the job does.
            false if stall.size as usize == size => named("rank", missing, count, &place),
            false => {
                let missing = named("member", missing, count, nowhere);
                format!("{missing} of the group {:?} of {}", stall.group, stall.size)
            }
        };
        let who = named("rank", &waiting, waiting.len(), nowhere);
        let verb = if waiting.len() == 1 { "has" } else { "have" };
        let seconds = unix_ms.saturating_sub(since) / 1000;
        format!("{who} {verb} waited {seconds} s for {missing} in {}", stall.operation)
    };
    alike.into_iter().take(MAX_LINES).map(line).collect()
}

#[cfg(test)]
mod tests {
    use crate::{Diagnosis, Now, Outcome, Output, Settings};
    use firefly_proto::scheduler::Stall;

    fn stall(group: &str, size: u32, waiting_for: Vec<u32>, since_unix_ms: u64) -> Option<Stall> {
        let waiting_count = waiting_for.len() as u32;
        let (group, operation) = (group.into(), "barrier".into());
        Some(Stall { group, member: 0, size, operation, waiting_for, waiting_count, since_unix_ms })
    }

    fn at(ms: u64) -> Now {
        Now { mono_ms: ms as i64, unix_ms: ms }
    }

    #[test]
    fn equal_stalls_share_a_line_and_end_with_their_attempt() {
        let mut job = Diagnosis::default();
        job.begin(1, [0, 1, 2, 3]);
        job.stall(0, stall("default", 4, vec![3], 20_000));
        job.stall(2, stall("default", 4, vec![3], 18_000));
        job.stall(1, stall("tp", 2, vec![0], 30_000));
        let lines = job.stall_lines(at(60_000));
        assert_eq!(lines[0], "ranks 0 and 2 have waited 42 s for rank 3 (on n3) in barrier");
        assert_eq!(lines[1], "rank 1 has waited 30 s for member 0 of the group \"tp\" of 2 in barrier");
        job.finish(Outcome::Other, at(60_000));
        job.begin(2, [0, 1, 2, 3]);
        assert_eq!(job.stall_lines(at(60_000)), [""; 0]);
        job.stall(0, stall("default", 4, vec![1, 2, 3], 59_000));
        let lines = job.stall_lines(at(60_000));
        assert_eq!(lines, ["rank 0 has waited 1 s for ranks 1 (on n1), 2 (on n2) and 3 (on n3) in barrier"]);
        job.stall(0, None);
        assert_eq!(job.stall_lines(at(60_000)), [""; 0]);
    }

    #[test]
    fn a_stall_reaches_the_log_without_reports_and_when_the_job_is_stopped() {
        let logged = |outputs: Vec<Output>| outputs.iter().filter(|o| matches!(o, Output::Log(_))).count();
        let (mut job, settings) = (Diagnosis::default(), Settings::default());
        job.begin(1, [1, 2]);
        job.stall(0, stall("default", 2, vec![1], 0));
        assert_eq!([30_000, 60_000, 90_000].map(|ms| logged(job.tick(&settings, at(ms)))), [0, 1, 0]);
        assert_eq!([0, 1].map(|_| logged(job.ending(at(95_000)))), [1, 0]);
    }
}

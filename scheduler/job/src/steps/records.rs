//! The limits on the records of a batch script's steps, which the scheduler keeps with each attempt.

use firefly_proto::scheduler::StepRecord;

pub const MAX_RECORDS: usize = 128;
const MAX_NAME_BYTES: usize = 64;
/// Each range of nodes takes two numbers.
pub const MAX_RANGE_NUMBERS: usize = 64;

/// Orders the results of steps. As in Slurm, any exit code ranks above a signal.
pub fn severity(record: &StepRecord) -> (bool, i32) {
    let code = record.exit_code.unwrap_or(0);
    ((1..=128).contains(&code), code)
}

/// Adds a record within the limits. It may displace the oldest of the finished steps with the best result.
pub fn add(records: &mut Vec<StepRecord>, mut record: StepRecord) {
    if records.len() >= MAX_RECORDS {
        let value = |at: &usize| (records[*at].ended_unix_ms == 0, severity(&records[*at]));
        records.remove((0..records.len()).min_by_key(value).unwrap_or(0));
    }
    record.name.truncate(record.name.floor_char_boundary(MAX_NAME_BYTES));
    record.node_ranges.truncate(MAX_RANGE_NUMBERS);
    records.push(record);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_and_running_steps_outlast_many_successful_ones() {
        let mut records = Vec::new();
        for step in 0..1_000 {
            let (exit_code, ended_unix_ms) =
                [(None, 0), (Some(3), 1), (Some(137), 1), (Some(0), 1)][step.min(3)];
            add(
                &mut records,
                StepRecord { step: step as u64, exit_code, ended_unix_ms, ..StepRecord::default() },
            );
        }
        assert_eq!(records.len(), MAX_RECORDS);
        assert_eq!([0, 1, 2, MAX_RECORDS - 1].map(|at| records[at].step), [0, 1, 2, 999]);
        assert_eq!(records.iter().max_by_key(|record| severity(record)).unwrap().step, 1);
    }
}

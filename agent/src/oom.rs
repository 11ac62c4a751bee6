//! The order in which the kernel kills processes when memory runs out.
//!
//! The kernel kills the process with the most points: its memory, plus its `oom_score_adj` in thousandths of all memory.
//! A job without a request has the maximum, so each of its processes has more points than there is memory. A job with a
//! request has the maximum less that request, so none of its processes gets there while the job keeps to it. Services
//! have a negative score.

use rustix::fs::{Mode, OFlags, open};
use std::ffi::CStr;

pub(crate) const MAX_SCORE: u16 = 1000;
/// Covers the kernel's rounding, and shared pages that it counts for a process but charges to another cgroup.
const MARGIN: u64 = 10;
const OWN_SCORE: &CStr = c"/proc/self/oom_score_adj";

/// The score of a job that requests `requested` of the `pool` bytes that all jobs share. 0 requests nothing.
pub(crate) fn job_score(requested: u64, pool: u64) -> u16 {
    if requested == 0 || pool == 0 {
        return MAX_SCORE;
    }
    let thousandths = requested.saturating_mul(MAX_SCORE.into()).div_ceil(pool).saturating_add(MARGIN);
    MAX_SCORE.saturating_sub(u16::try_from(thousandths).unwrap_or(MAX_SCORE)).max(1)
}

/// Raises the calling process's score to at least `score`. It allocates nothing, so it is safe between fork and exec.
/// It fails only without `/proc`, where the agent cannot have lowered its score either.
pub(crate) fn raise_own_score(score: u16) {
    let Ok(file) = open(OWN_SCORE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()) else { return };
    let mut text = [0; 16];
    let length = rustix::io::pread(&file, &mut text, 0).unwrap_or(0);
    let current = str::from_utf8(&text[..length]).ok().and_then(|text| text.trim().parse::<i32>().ok());
    if current.is_none_or(|current| current < score.into()) {
        // The kernel reads a leading zero as octal.
        let digits = [1000, 100, 10, 1].map(|unit| b'0' + (score / unit % 10) as u8);
        let start = digits.iter().position(|digit| *digit != b'0').unwrap_or(digits.len() - 1);
        let _ = rustix::io::write(&file, &digits[start..]);
    }
}

/// Makes another process the first to be killed.
pub(crate) fn set_max_score(pid: u32) {
    // It may have exited.
    let _ = std::fs::write(format!("/proc/{pid}/oom_score_adj"), MAX_SCORE.to_string());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    #[test]
    fn a_score_is_only_raised() {
        let mut command = Command::new("cat");
        command.arg("/proc/self/oom_score_adj");
        // SAFETY: the function makes only system calls.
        unsafe {
            command.pre_exec(|| {
                [70, 970, 0].into_iter().for_each(raise_own_score);
                Ok(())
            });
        }
        let own: i32 = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap().trim().parse().unwrap();
        assert_eq!(command.output().unwrap().stdout, format!("{}\n", own.max(970)).as_bytes());
    }

    proptest! {
        #[test]
        fn a_job_within_its_request_outlives_a_job_without_one(
            pool in 100_000..1_000_000_000_u64, percent in 1..=99_u64, reserve in 0..1_000_000_u64
        ) {
            // The kernel's `oom_badness`, in pages, when the pool or the whole machine is full.
            for total in [pool, pool + reserve] {
                let points = |pages: u64, score: u16| pages + u64::from(score) * (total / 1000);
                let request = pool * percent / 100;
                let score = job_score(request << 12, pool << 12);
                prop_assert!(score > 0 && points(request, score) < points(1, job_score(0, pool << 12)));
            }
        }
    }
}

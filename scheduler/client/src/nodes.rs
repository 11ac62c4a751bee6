//! A job's node count: a fixed number, or a range for an elastic job.

use firefly_proto::scheduler::{Job, JobSpec};
use std::fmt;
use std::str::FromStr;

/// `4`, or `2:8` for any number from 2 to 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Nodes {
    min: u32,
    /// 0 if the count is fixed.
    max: u32,
}

impl Default for Nodes {
    fn default() -> Self {
        Self { min: 1, max: 0 }
    }
}

impl FromStr for Nodes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!("invalid node count {text:?}: use a number such as 4, or 2:8 for any number from 2 to 8")
        };
        let number = |text: &str| text.trim().parse::<u32>().map_err(|_| invalid());
        let (min, max) = match text.split_once(':') {
            None => (number(text)?, None),
            Some((min, max)) => (number(min)?, Some(number(max)?)),
        };
        match max {
            _ if min == 0 => Err("a job needs at least 1 node".into()),
            Some(max) if max < min => Err(format!("the minimum must come first: {max}:{min}")),
            Some(max) if max > min => Ok(Self { min, max }),
            _ => Ok(Self { min, max: 0 }),
        }
    }
}

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.max {
            0 => write!(f, "{}", self.min),
            max => write!(f, "{}:{max}", self.min),
        }
    }
}

impl Nodes {
    /// The node count that a job requests.
    pub fn of(spec: &JobSpec) -> Self {
        Self { min: spec.nodes, max: if spec.most_nodes > spec.nodes { spec.most_nodes } else { 0 } }
    }

    pub fn apply(self, spec: &mut JobSpec) {
        (spec.nodes, spec.most_nodes) = (self.min, self.max);
    }

    /// The smallest number.
    pub fn min(self) -> u32 {
        self.min
    }

    /// The largest number.
    pub fn max(self) -> u32 {
        Ord::max(self.min, self.max)
    }

    /// Whether the job is elastic.
    pub fn is_range(self) -> bool {
        self.max > 0
    }
}

/// The job's current or final number of nodes. `None` while it is pending, or if the scheduler does not report it.
fn allocated(job: &Job) -> Option<u32> {
    let latest = job.attempts.last().filter(|a| a.ended_unix_ms == 0 || crate::is_final(job))?;
    Some(latest.nodes).filter(|n| *n > 0)
}

/// The job's allocated number of nodes, or its minimum while it is pending.
pub fn current(job: &Job, spec: &JobSpec) -> u32 {
    allocated(job).unwrap_or(spec.nodes)
}

/// The allocated number of nodes, if the job is elastic.
pub fn of_range(job: &Job, spec: &JobSpec) -> Option<u32> {
    allocated(job).filter(|_| Nodes::of(spec).is_range() && job.parts.is_empty())
}

/// The node count for display: `4`, `2:8`, or `4 of 2:8`.
pub fn describe(job: &Job, spec: &JobSpec) -> String {
    let requested = Nodes::of(spec);
    match of_range(job, spec) {
        Some(allocated) => format!("{allocated} of {requested}"),
        None => requested.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_a_minimum_and_a_maximum() {
        let of = |text: &str| text.parse::<Nodes>().map(|n| (n.min, n.max, n.to_string()));
        assert_eq!(of("4"), Ok((4, 0, "4".into())));
        assert_eq!(of("2:8"), Ok((2, 8, "2:8".into())));
        assert_eq!(of("3:3"), Ok((3, 0, "3".into())), "that is no range");
        for (invalid, expected) in [
            ("8:2", "2:8"),
            ("0:4", "at least 1"),
            ("0", "at least 1"),
            ("2:", "2:8 for any"),
            (":4", "2:8 for any"),
            ("a:b", "2:8 for any"),
            ("2-8", "2:8 for any"),
            ("1:2:3", "2:8 for any"),
            ("", "2:8 for any"),
        ] {
            let error = of(invalid).unwrap_err();
            assert!(error.contains(expected), "{invalid}: {error}");
        }
    }
}

//! How many nodes a job has: a number, or any from the smallest to the largest.

use firefly_proto::scheduler::{Job, JobSpec};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// `4`, or `2:8` for any number from 2 to 8.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Written", into = "Written")]
pub struct Nodes {
    least: u32,
    /// 0: `least`.
    most: u32,
}

/// In a job file: a number, or text.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged, expecting = "a number of nodes, or a range as text: \"2:8\"")]
enum Written {
    Number(u32),
    Range(String),
}

impl TryFrom<Written> for Nodes {
    type Error = String;

    fn try_from(written: Written) -> Result<Self, String> {
        match written {
            Written::Number(least) => Ok(Self { least, most: 0 }),
            Written::Range(text) => text.parse(),
        }
    }
}

impl From<Nodes> for Written {
    fn from(nodes: Nodes) -> Self {
        if nodes.most == 0 { Self::Number(nodes.least) } else { Self::Range(nodes.to_string()) }
    }
}

impl Default for Nodes {
    fn default() -> Self {
        Self { least: 1, most: 0 }
    }
}

impl FromStr for Nodes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!("invalid node count {text:?}: use a number such as 4, or 2:8 for any number from 2 to 8")
        };
        let number = |text: &str| text.trim().parse::<u32>().map_err(|_| wrong());
        let (least, most) = match text.split_once(':') {
            None => (number(text)?, None),
            Some((least, most)) => (number(least)?, Some(number(most)?)),
        };
        match most {
            _ if least == 0 => Err("a job needs at least 1 node".into()),
            Some(most) if most < least => Err(format!("the minimum must come first: {most}:{least}")),
            Some(most) if most > least => Ok(Self { least, most }),
            _ => Ok(Self { least, most: 0 }),
        }
    }
}

impl fmt::Display for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.most {
            0 => write!(f, "{}", self.least),
            most => write!(f, "{}:{most}", self.least),
        }
    }
}

impl Nodes {
    /// What a job asks for.
    pub fn of(spec: &JobSpec) -> Self {
        Self { least: spec.nodes, most: if spec.most_nodes > spec.nodes { spec.most_nodes } else { 0 } }
    }

    pub fn apply(self, spec: &mut JobSpec) {
        (spec.nodes, spec.most_nodes) = (self.least, self.most);
    }

    /// The smallest number.
    pub fn least(self) -> u32 {
        self.least
    }

    /// The largest number.
    pub fn most(self) -> u32 {
        self.least.max(self.most)
    }

    /// Whether attempts may differ in it.
    pub fn is_range(self) -> bool {
        self.most > 0
    }
}

/// How many nodes a job has, or had at its end; none while it waits, and where the scheduler does not say it.
fn has(job: &Job) -> Option<u32> {
    let newest = job.attempts.last().filter(|a| a.ended_unix_ms == 0 || crate::is_final(job))?;
    Some(newest.nodes).filter(|n| *n > 0)
}

/// The same; while it waits, the fewest that it can start with.
pub fn now(job: &Job, spec: &JobSpec) -> u32 {
    has(job).unwrap_or(spec.nodes)
}

/// How many nodes a job has of a range that it asked for.
pub fn of_range(job: &Job, spec: &JobSpec) -> Option<u32> {
    has(job).filter(|_| Nodes::of(spec).is_range() && job.parts.is_empty())
}

/// For people: `4`, `2:8`, or `4 of 2:8`.
pub fn said(job: &Job, spec: &JobSpec) -> String {
    let asked = Nodes::of(spec);
    match of_range(job, spec) {
        Some(has) => format!("{has} of {asked}"),
        None => asked.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_two_numbers_the_smaller_first() {
        let of = |text: &str| text.parse::<Nodes>().map(|n| (n.least, n.most, n.to_string()));
        assert_eq!(of("4"), Ok((4, 0, "4".into())));
        assert_eq!(of("2:8"), Ok((2, 8, "2:8".into())));
        assert_eq!(of("3:3"), Ok((3, 0, "3".into())), "that is no range");
        for (wrong, told) in [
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
            let error = of(wrong).unwrap_err();
            assert!(error.contains(told), "{wrong}: {error}");
        }
    }
}

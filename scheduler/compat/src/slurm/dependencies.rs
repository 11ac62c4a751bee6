//! Slurm's dependency lists: `afterok:12:13,singleton` or `after:12+5?afterany:13`.

use firefly_proto::scheduler::{Dependency, JobSpec};
use scheduler_client::Predecessor;
use std::str::FromStr;

#[derive(Clone, Debug, Default)]
pub(super) struct Dependencies {
    pub(super) after: Vec<Dependency>,
    /// One of them is enough.
    pub(super) any: bool,
    /// The job also waits for all earlier jobs with the same name and user.
    pub(super) singleton: bool,
}

impl FromStr for Dependencies {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = Self { any: text.contains('?'), ..Self::default() };
        if all.any && (text.contains(',') || text.contains("singleton")) {
            return Err("`?` cannot be combined with `,` or singleton: use one kind of separator".into());
        }
        // `0` clears a job's dependencies.
        for part in text.split([',', '?']).filter(|part| !["", "0"].contains(part)) {
            if part == "singleton" {
                all.singleton = true;
                continue;
            }
            let is_bare = part.starts_with(|c: char| c.is_ascii_digit());
            let (kind, jobs) =
                if is_bare { ("afterany", part) } else { part.split_once(':').unwrap_or(("", "")) };
            for job in jobs.split(':') {
                let job = job.trim_end_matches("_*");
                let native = match (kind, job.split_once('+')) {
                    ("after", Some((job, minutes))) => format!("{job}:start+{minutes}m"),
                    ("after", None) => format!("{job}:start"),
                    ("afterok", None) => job.to_owned(),
                    ("afternotok", None) => format!("{job}:fail"),
                    ("aftercorr", None) => format!("{job}:each"),
                    // There are no burst buffers to wait for.
                    ("afterany" | "afterburstbuffer", None) => format!("{job}:end"),
                    _ => {
                        return Err(format!(
                            "invalid dependency {part:?}: use after:ID[+MINUTES], afterok:ID, afterany:ID, \
                             afternotok:ID, aftercorr:ID or singleton"
                        ));
                    }
                };
                all.after.push(native.parse::<Predecessor>()?.0);
            }
        }
        Ok(all)
    }
}

/// A job's dependencies in Slurm's syntax. `None` if it has none.
pub(super) fn list(spec: &JobSpec) -> Option<String> {
    let one = |d: &Dependency| match d.any_end {
        true if d.start && d.delay_ms > 0 => format!("after:{}+{}", d.job_id, d.delay_ms.div_ceil(60_000)),
        true if d.start => format!("after:{}", d.job_id),
        true if d.failure => format!("afternotok:{}", d.job_id),
        true => format!("afterany:{}", d.job_id),
        false if d.corresponding => format!("aftercorr:{}", d.job_id),
        false => format!("afterok:{}", d.job_id),
    };
    let all: Vec<String> = spec.after.iter().map(one).collect();
    (!all.is_empty()).then(|| all.join(if spec.any_dependency { "?" } else { "," }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_is_parsed_and_printed() {
        let printed = |text: &str| {
            let Dependencies { after, any, .. } = text.parse()?;
            Ok::<_, String>(
                list(&JobSpec { after, any_dependency: any, ..JobSpec::default() }).unwrap_or_default(),
            )
        };
        for text in ["after:1,after:2+5,afterok:3,afternotok:4,aftercorr:5", "afterany:1?afterok:2", ""] {
            assert_eq!(printed(text).as_deref(), Ok(text));
        }
        assert_eq!(
            printed("7,afterburstbuffer:8:9_*,singleton").unwrap(),
            "afterany:7,afterany:8,afterany:9"
        );
        for invalid in ["later", "afterok:1+2", "afterok:", "after:1+x", "afterok:1,afterok:2?afterok:3"] {
            assert!(printed(invalid).is_err(), "{invalid}");
        }
    }
}

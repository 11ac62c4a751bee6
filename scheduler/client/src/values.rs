//! The values of `--after`, `--array` and `--gpus`.

use firefly_proto::scheduler::{Dependency, JobSpec};
use firefly_types::{JobId, Span};
use scheduler_core::{Numbers, WHOLE_GPU};
use std::str::FromStr;

/// A job that must end first.
#[derive(Clone, Debug, PartialEq)]
pub struct Predecessor(pub Dependency);

impl FromStr for Predecessor {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // Names may have colons, and so may the numbers of an array.
        let ends = Dependency { any_end: true, ..Dependency::default() };
        let (job, condition) = match text.rsplit_once(':') {
            Some((job, "end")) => (job, ends),
            Some((job, "fail")) => (job, Dependency { failure: true, ..ends }),
            Some((job, "each")) => (job, Dependency { corresponding: true, ..Dependency::default() }),
            Some((job, "start")) => (job, Dependency { start: true, ..ends }),
            Some((job, other)) if other.starts_with("start+") => {
                let delay_ms = other["start+".len()..].parse::<Span>()?.millis();
                (job, Dependency { start: true, delay_ms, ..ends })
            }
            Some((job, other)) if job.parse::<JobId>().is_ok() => {
                return Err(format!(
                    "invalid condition {other:?}: only `end`, `fail`, `start` and `each` are supported"
                ));
            }
            _ => (text, Dependency::default()),
        };
        if job.is_empty() {
            return Err("missing job name or ID: use a form such as j3 or j3:end".into());
        }
        // The scheduler reads only `job`. Slurm's syntax for dependencies is printed from the number.
        let job_id = job.parse::<JobId>().unwrap_or_default().0;
        Ok(Self(Dependency { job_id, job: job.to_owned(), ..condition }))
    }
}

impl std::fmt::Display for Predecessor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let d = &self.0;
        if d.job.is_empty() { JobId(d.job_id).fmt(f) } else { f.write_str(&d.job) }?;
        match d.any_end {
            true if d.start && d.delay_ms > 0 => write!(f, ":start+{}ms", d.delay_ms),
            true if d.start => f.write_str(":start"),
            true if d.failure => f.write_str(":fail"),
            true => f.write_str(":end"),
            false if d.corresponding => f.write_str(":each"),
            false => Ok(()),
        }
    }
}

/// `N` jobs, or one for each number of a list; with `%M`, at most `M` at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Array {
    jobs: u32,
    numbers: String,
    parallel: u32,
}

impl Array {
    pub fn apply(self, spec: &mut JobSpec) {
        (spec.array, spec.array_numbers, spec.array_parallel) = (self.jobs, self.numbers, self.parallel);
    }
}

impl FromStr for Array {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (jobs, parallel) = text.split_once('%').map_or((text, None), |(n, m)| (n, Some(m)));
        let number = |text: &str| text.parse().ok().filter(|n| *n > 0);
        let wrong = || {
            format!(
                "invalid array {text:?}: use a count such as 100, a list such as 0-99:4 or 1,3,7, or 100%10 \
                 to run at most 10 at a time"
            )
        };
        let parallel = parallel.map_or(Some(0), number).ok_or_else(wrong)?;
        if let Some(jobs) = number(jobs) {
            return Ok(Self { jobs, numbers: String::new(), parallel });
        }
        let numbers: Numbers = jobs.parse().map_err(|_| wrong())?;
        // A number by itself is a count, and none is no array.
        let numbers = jobs.contains(['-', ',']).then_some(numbers).ok_or_else(wrong)?;
        let jobs = u32::try_from(numbers.iter().count()).unwrap_or(u32::MAX);
        Ok(Self { jobs, numbers: numbers.to_string(), parallel })
    }
}

/// A number of whole GPUs, or thousandths of one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gpus {
    pub whole: u32,
    pub share: u32,
}

impl FromStr for Gpus {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = text.parse::<f64>().ok().filter(|number| (0.0..1e6).contains(number));
        // Rounding down lets three thirds share a GPU. The addend makes up for binary fractions.
        match number.map(|number| (number, (number * f64::from(WHOLE_GPU) + 1e-6) as u32)) {
            Some((number, thousandths)) if number.fract() == 0.0 => {
                Ok(Self { whole: thousandths / WHOLE_GPU, share: 0 })
            }
            Some((_, share @ 1..WHOLE_GPU)) => Ok(Self { whole: 0, share }),
            _ => Err("use a whole number, or a fraction of one GPU such as 0.25".into()),
        }
    }
}

//! Job arrays: many identical jobs that the user manages as one.
//! Each member is a job with its own id, and the array is identified by the id of its first member.
//! `j12` is the whole array, and `j12[3]` is the member with index 3.

use crate::job::Job;
use crate::refusal::Refusal;
use crate::spec::{Dependency, JobSpec, MOST_ARRAY};
use crate::state::Core;
use firefly_types::JobId;
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

/// Maximum length of an index list. Every member stores a copy.
const MAX_LIST_BYTES: usize = 1_024;

/// A set of array indices, written as `0-99`, `0-99:4` or `1,3,7`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Numbers(BTreeSet<u32>);

impl Numbers {
    /// The indices in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.0.iter().copied()
    }

    /// Whether the set contains `number`.
    pub fn contains(&self, number: u32) -> bool {
        self.0.contains(&number)
    }
}

impl FromIterator<u32> for Numbers {
    fn from_iter<T: IntoIterator<Item = u32>>(numbers: T) -> Self {
        Self(numbers.into_iter().collect())
    }
}

impl FromStr for Numbers {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid array indices {text:?}: use a form like 0-99, 0-99:4 or 1,3,7");
        let too_many =
            || format!("invalid array indices {text:?}: an array can have at most {MOST_ARRAY} jobs");
        if text.len() > MAX_LIST_BYTES {
            return Err(format!("the list of array indices is longer than {MAX_LIST_BYTES} bytes"));
        }
        let mut numbers = BTreeSet::new();
        for part in text.split(',') {
            let (range, step) = part.split_once(':').unwrap_or((part, "1"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let number = |text: &str| text.trim().parse::<u32>().map_err(|_| invalid());
            let (first, last, step) = (number(first)?, number(last)?, number(step)?);
            if last < first || step == 0 {
                return Err(invalid());
            }
            if (last - first) / step >= MOST_ARRAY {
                return Err(too_many());
            }
            numbers.extend((first..=last).step_by(step as usize));
        }
        if numbers.len() > MOST_ARRAY as usize { Err(too_many()) } else { Ok(Self(numbers)) }
    }
}

impl fmt::Display for Numbers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let numbers: Vec<u32> = self.iter().collect();
        let mut at = 0;
        while at < numbers.len() {
            let first = numbers[at];
            let step = numbers.get(at + 1).map_or(1, |next| next - first);
            let run = numbers[at..].windows(2).take_while(|pair| pair[1] - pair[0] == step).count();
            let comma = if at > 0 { "," } else { "" };
            // Two non-adjacent indices are not written as a range.
            let (last, more) = if run > 1 || step == 1 { (numbers[at + run], run) } else { (first, 0) };
            match (more, step) {
                (0, _) => write!(f, "{comma}{first}")?,
                (_, 1) => write!(f, "{comma}{first}-{last}")?,
                _ => write!(f, "{comma}{first}-{last}:{step}")?,
            }
            at += more + 1;
        }
        Ok(())
    }
}

impl JobSpec {
    /// The indices of the array's jobs, or `None` if this is not an array.
    pub fn numbers(&self) -> Result<Option<Numbers>, Refusal> {
        match (self.array, self.array_numbers.as_str()) {
            (0, "") => Ok(None),
            (jobs, "") => Ok(Some((0..jobs).collect())),
            (_, list) => list.parse().map(Some).map_err(Refusal::Invalid),
        }
    }
}

impl Job {
    /// The id shown to users: `j15`, or `j12[3]` in an array.
    pub fn label(&self) -> String {
        match self.array {
            Some((first, number)) => format!("{first}[{number}]"),
            None => self.id.to_string(),
        }
    }
}

impl Core {
    /// The members of the array that starts with `first`. For any other job, only that job.
    pub fn members(&self, first: JobId) -> impl DoubleEndedIterator<Item = &Job> {
        self.jobs.array(first)
    }

    /// Whether a job of the array satisfies `test`. Arrays run from the front and are cancelled from the back, so
    /// this searches from both ends.
    pub(crate) fn any_member(&self, first: JobId, test: impl Fn(&Job) -> bool) -> bool {
        let mut members = self.members(first);
        let mut from_back = false;
        let next = || {
            from_back = !from_back;
            if from_back { members.next_back() } else { members.next() }
        };
        std::iter::from_fn(next).any(test)
    }

    /// The id of a job as shown to users.
    pub fn label(&self, id: JobId) -> String {
        self.jobs.get(&id).map_or_else(|| id.to_string(), Job::label)
    }

    /// The target of a dependency as shown to users.
    pub fn label_of(&self, dependency: &Dependency) -> String {
        if dependency.only { self.label(dependency.job) } else { dependency.job.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unit_tests::{Bench, exit, spec};
    use crate::{After, JobState};
    use crate::{Answer, Decision, Event, Policy};

    #[test]
    fn indices_parse_and_print() {
        for (text, numbers, shown) in [
            ("0-3", vec![0, 1, 2, 3], "0-3"),
            ("0-9:4", vec![0, 4, 8], "0-8:4"),
            ("7,1,3", vec![1, 3, 7], "1,3,7"),
            ("1-2,2, 9", vec![1, 2, 9], "1-2,9"),
            ("5", vec![5], "5"),
            ("0,4,8,9,10", vec![0, 4, 8, 9, 10], "0-8:4,9-10"),
        ] {
            let read: Numbers = text.parse().unwrap();
            assert_eq!(read.iter().collect::<Vec<_>>(), numbers, "{text}");
            assert_eq!(read.to_string(), shown);
            assert_eq!(shown.parse::<Numbers>().unwrap(), read);
        }
        for invalid in ["", "a", "3-1", "1-9:0", "1,,2", "-1", "0-10000", "1-5000,6000-11001", "0-4294967295"]
        {
            assert!(invalid.parse::<Numbers>().is_err(), "{invalid}");
        }
    }

    fn array(numbers: &str, after: Vec<Dependency>) -> JobSpec {
        JobSpec { array_numbers: numbers.into(), after, ..spec(1, 1, 0, 0) }
    }

    #[test]
    fn a_dependency_on_an_array_waits_for_all_members() {
        let mut b = Bench::with(Policy::default(), &[8]);
        let prep = b.submit_spec(array("2,5", vec![]));
        let (first, second) = (prep, JobId(prep.0 + 1));
        let after = |only, after| vec![Dependency { only, ..Dependency::on(prep, after) }];
        let merge = b.submit_spec(array("", after(false, After::Success)));
        let one = b.submit_spec(array("", after(true, After::End)));
        b.run(first);
        b.run(second);
        b.say(first, 0, exit(0));
        assert_eq!((b.state(merge), b.state(one)), (JobState::Pending, JobState::Starting));
        let why = b.core.why(merge, b.now).join("\n");
        assert!(why.contains("j1 succeeds") && why.contains("1 of 2"), "{why}");
        // The dependency survives a scheduler restart.
        b.core = Core::restore(Policy::default(), b.core.records(), b.now);
        assert_eq!(b.state(merge), JobState::Pending);
        b.hello(1, 8, Vec::new());
        b.core = Core::restore(Policy::default(), b.core.records(), b.now);
    }

    #[test]
    fn one_failed_member_fails_jobs_that_need_success() {
        let mut b = Bench::with(Policy::default(), &[8]);
        let prep = b.submit_spec(array("0-2", vec![]));
        let after = |after| vec![Dependency::on(prep, after)];
        let merge = b.submit_spec(array("", after(After::Success)));
        let notify = b.submit_spec(array("", after(After::End)));
        for id in [2, 1] {
            b.run(JobId(id));
            b.say(JobId(id), 0, exit(i32::from(id == 2)));
        }
        assert_eq!((b.state(merge), b.state(notify)), (JobState::Failed, JobState::Pending));
        assert!(b.core.job(merge).unwrap().reason.contains("j1[1]"));
        b.run(JobId(3));
        b.say(JobId(3), 0, exit(0));
        assert_eq!(b.state(notify), JobState::Starting);
        let late = Event::Submit { spec: array("", after(After::Success)), key: String::new() };
        let refused = b.step(late).pop();
        assert!(
            matches!(refused, Some(Decision::Answer(Answer::Refused(Refusal::NotNow(_))))),
            "{refused:?}"
        );
    }

    #[test]
    fn spare_jobs_run_only_after_a_failure() {
        let mut b = Bench::with(Policy::default(), &[8]);
        let spare_for =
            |job| array("", vec![Dependency { failure: true, ..Dependency::on(job, After::End) }]);
        let prep = b.submit_spec(array("0-1", vec![]));
        let first = b.submit_spec(spare_for(prep));
        let second = b.submit_spec(spare_for(first));
        let third = b.submit_spec(spare_for(second));
        b.run(prep);
        b.say(prep, 0, exit(1));
        assert!(b.core.why(first, b.now).join("\n").contains("j1 fails (1 of 2 have ended)"));
        b.run(JobId(2));
        b.say(JobId(2), 0, exit(0));
        assert_eq!((b.state(first), b.state(second)), (JobState::Starting, JobState::Pending));
        b.run(first);
        b.say(first, 0, exit(0));
        assert_eq!((b.state(second), b.state(third)), (JobState::Stopped, JobState::Stopped));
        assert!(b.core.job(second).unwrap().reason.contains("a failure of j3"));
        let refused = b.step(Event::Submit { spec: spare_for(first), key: String::new() }).pop();
        assert!(
            matches!(&refused, Some(Decision::Answer(Answer::Refused(Refusal::NotNow(why)))) if why.contains("without a failure")),
            "{refused:?}"
        );
        let late = b.submit_spec(spare_for(prep));
        assert_eq!(b.state(late), JobState::Starting);
    }

    #[test]
    fn a_bulk_request_is_atomic_and_skips_jobs_it_does_not_apply_to() {
        let mut b = Bench::with(Policy::default(), &[1]);
        let first = b.submit_spec(array("0-3", vec![]));
        b.run(first);
        b.say(first, 0, exit(0));
        let stop = |id| Event::Stop { job: JobId(id), reason: String::new() };
        let hold = |id| Event::Hold { job: JobId(id), reason: String::new() };
        // The first job has ended and cannot be held.
        let held = b.step(Event::Each((1..=4).map(hold).collect())).pop();
        assert_eq!(held, Some(Decision::Answer(Answer::Job(JobId(2)))));
        assert_eq!((b.state(JobId(2)), b.state(JobId(4))), (JobState::Starting, JobState::Held));
        b.step(Event::Each((1..=4).map(stop).collect()));
        assert_eq!((b.state(JobId(1)), b.state(JobId(3))), (JobState::Succeeded, JobState::Stopped));
        let refused = b.step(Event::Each((3..=4).map(hold).collect())).pop();
        assert!(matches!(refused, Some(Decision::Answer(Answer::Refused(_)))), "{refused:?}");
    }
}

//! Resolution of job ids, names and array selectors.

use crate::auth::Caller;
use crate::convert::status;
use firefly_types::{ErrorKind, JobId};
use scheduler_core::{Core, Dependency, Event, Job, Numbers};
use tonic::Status;

/// One job, or jobs of one array.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    One(JobId),
    Of { array: JobId, jobs: Vec<JobId> },
}

impl Selection {
    /// Finds a job by id (`j3` or `3`), or the newest job with that name. An array's id or name
    /// selects all of it. `j12[3]` and `j12[0-7]` select members, as do Slurm's `12_3` and
    /// `12_[0-7]`. The caller must have access to the job.
    pub(crate) fn find(core: &Core, wanted: &str, caller: &Caller) -> Result<Self, Status> {
        let found = Self::any(core, wanted, caller)?;
        // The jobs of an array have one owner and one origin.
        found.jobs().first().and_then(|id| core.job(*id)).map_or(Ok(()), |job| caller.check(job))?;
        Ok(found)
    }

    /// As [`Selection::find`], to report a job's state or to depend on it. A job token may do that with all of its
    /// owner's jobs.
    pub(crate) fn find_for_status(core: &Core, wanted: &str, caller: &Caller) -> Result<Self, Status> {
        let found = Self::any(core, wanted, caller)?;
        found.jobs().first().and_then(|id| core.job(*id)).map_or(Ok(()), |job| caller.check_user(job))?;
        Ok(found)
    }

    fn any(core: &Core, wanted: &str, caller: &Caller) -> Result<Self, Status> {
        let role = Self::role(core, wanted, caller).map(Self::One);
        if let Some(found) = role.or_else(|| Self::named(core, wanted, caller)) {
            return Ok(found);
        }
        if let Some((job, role)) = Self::job_of_role(core, wanted, caller) {
            caller.check_user(job)?;
            let known = Vec::from_iter(core.roles(job).map(Job::role_name)).join(", ");
            return Err(status(
                ErrorKind::NotFound,
                format!("{} has no role {role:?}: its roles are {known}", job.id),
            ));
        }
        let nothing = || {
            let what = match wanted.parse::<JobId>() {
                Ok(id) if core.is_past(id) => format!(
                    "{id} is no longer kept: finished jobs and their logs are kept for {} \
                     days, up to {} jobs per user (see `ff job policy`)",
                    core.policy().finished_retention_ms / 86_400_000,
                    core.policy().max_finished_jobs
                ),
                _ => format!("no job {wanted:?}: `ff job ls --all` lists them"),
            };
            status(ErrorKind::NotFound, what)
        };
        let (array, numbers) = part_of_array(wanted).ok_or_else(nothing)?;
        let wrong = |what: String| status(ErrorKind::InvalidArgument, what);
        let jobs = match Self::named(core, array, caller).ok_or_else(nothing)? {
            Self::Of { jobs, .. } => jobs,
            Self::One(id) => return Err(wrong(format!("{} is not an array", core.label(id)))),
        };
        let numbers: Numbers = numbers.parse().map_err(wrong)?;
        let jobs: Vec<&Job> = jobs.into_iter().filter_map(|id| core.job(id)).collect();
        let number = |job: &&&Job| job.array.is_some_and(|(_, number)| numbers.contains(number));
        match jobs.iter().filter(number).map(|j| j.id).collect::<Vec<_>>()[..] {
            [] => {
                let all: Numbers = jobs.iter().filter_map(|j| Some(j.array?.1)).collect();
                let what = format!("{array} has no job {numbers}: its indices are {all}");
                Err(status(ErrorKind::NotFound, what))
            }
            [id] => Ok(Self::One(id)),
            ref some => Ok(Self::Of { array: jobs[0].array_or_id(), jobs: some.into() }),
        }
    }

    /// The role that `JOB+ROLE` selects, by its name or, as in Slurm, by its position.
    pub(crate) fn role(core: &Core, wanted: &str, caller: &Caller) -> Option<JobId> {
        let (job, role) = Self::job_of_role(core, wanted, caller)?;
        let is_meant =
            |(index, other): &(usize, &Job)| other.role_name() == role || role.parse() == Ok(*index);
        core.roles(job).enumerate().find(is_meant).map(|(_, role)| role.id)
    }

    /// The job of `JOB+ROLE`, if it has roles, and the text after it.
    fn job_of_role<'a>(core: &'a Core, wanted: &'a str, caller: &Caller) -> Option<(&'a Job, &'a str)> {
        let (job, role) = wanted.rsplit_once('+')?;
        let job = core.job(*Self::named(core, job, caller)?.jobs().first()?)?;
        job.spec.role.is_some().then_some((job, role))
    }

    fn named(core: &Core, wanted: &str, caller: &Caller) -> Option<Self> {
        let id = match wanted.parse::<JobId>() {
            Ok(id) => id,
            Err(_) => {
                let newest = caller.job_named(core, wanted).filter(|_| !wanted.is_empty())?;
                newest.array_or_id()
            }
        };
        let jobs: Vec<&Job> = core.members(id).collect();
        let is_array = jobs.first()?.array.is_some_and(|(first, _)| first == id);
        let jobs: Vec<JobId> = jobs.into_iter().map(|j| j.id).collect();
        Some(if is_array { Self::Of { array: id, jobs } } else { Self::One(id) })
    }

    /// The selected jobs.
    pub(crate) fn jobs(&self) -> &[JobId] {
        match self {
            Self::One(id) => std::slice::from_ref(id),
            Self::Of { jobs, .. } => jobs,
        }
    }

    /// The selection as shown to users.
    pub(crate) fn label(&self, core: &Core) -> String {
        match self {
            Self::One(id) => core.label(*id),
            Self::Of { array, jobs } if core.members(*array).count() == jobs.len() => array.to_string(),
            Self::Of { array, jobs } => {
                let numbers: Numbers = jobs.iter().filter_map(|id| Some(core.job(*id)?.array?.1)).collect();
                format!("{array}[{numbers}]")
            }
        }
    }

    /// One event that applies the same request to every selected job.
    pub(crate) fn event(&self, event: impl Fn(JobId) -> Event) -> Event {
        match self {
            Self::One(id) => event(*id),
            Self::Of { jobs, .. } => Event::Each(jobs.iter().map(|id| event(*id)).collect()),
        }
    }

    /// Dependencies on all selected jobs, with the condition of `like`.
    pub(crate) fn dependencies(&self, core: &Core, like: &Dependency) -> Vec<Dependency> {
        match self {
            Self::Of { array, jobs } if core.members(*array).count() == jobs.len() => {
                vec![Dependency { job: *array, only: false, ..*like }]
            }
            _ => self.jobs().iter().map(|job| Dependency { job: *job, only: true, ..*like }).collect(),
        }
    }
}

/// Splits `j12[0-7%2]`, `12_[0-7]` or `12_3` into the array and the indices.
fn part_of_array(wanted: &str) -> Option<(&str, &str)> {
    if let Some((array, numbers)) = wanted.strip_suffix(']').and_then(|w| w.rsplit_once('[')) {
        let array = array.strip_suffix('_').filter(|a| a.parse::<JobId>().is_ok()).unwrap_or(array);
        return Some((array, numbers.split_once('%').map_or(numbers, |(numbers, _)| numbers)));
    }
    wanted.rsplit_once('_').filter(|(array, _)| array.parse::<JobId>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::Role;
    use firefly_types::Nanos;
    use scheduler_core::{After, JobSpec, Now, Policy};

    #[test]
    fn a_job_is_found_by_all_its_names() {
        let mut core = Core::new(Policy::default());
        for (name, array) in [("one", ""), ("many", "0-8:4"), ("a_b[1]", ""), ("many", "3")] {
            let spec = JobSpec {
                name: name.into(),
                command: vec!["x".into()],
                nodes: 1,
                ranks_per_node: 1,
                array_numbers: array.into(),
                ..JobSpec::default()
            };
            core.step(Event::Submit { spec, key: String::new() }, Now { mono: Nanos(1), unix_ms: 1 });
        }
        let member = Caller::member();
        let find = |wanted: &str| {
            Selection::find(&core, wanted, &member).map(|s| s.jobs().iter().map(|j| j.0).collect())
        };
        let found = |wanted: &str| -> Vec<u64> { find(wanted).unwrap_or_default() };
        for (wanted, jobs) in [
            ("j1", vec![1]),
            ("one", vec![1]),
            ("j2", vec![2, 3, 4]),
            ("3", vec![3]),
            ("j2[4]", vec![3]),
            ("j2[0,8]", vec![2, 4]),
            ("j2[0-8:4%2]", vec![2, 3, 4]),
            ("2_8", vec![4]),
            ("2_[0-5]", vec![2, 3]),
            ("a_b[1]", vec![5]),
            ("many", vec![6]),
            ("many[3]", vec![6]),
        ] {
            assert_eq!(found(wanted), jobs, "{wanted}");
        }
        for (wrong, expected) in [
            ("", "no job"),
            ("j9", "no job"),
            ("j9[1]", "no job"),
            ("j2[1]", "its indices are 0-8:4"),
            ("j2[x]", "invalid array indices"),
            ("j1[0]", "not an array"),
        ] {
            let error = Selection::find(&core, wrong, &member).unwrap_err();
            assert!(error.message().contains(expected), "{wrong}: {}", error.message());
        }
        let like = Dependency::on(JobId(0), After::End);
        let after = |wanted: &str| {
            let all = Selection::find(&core, wanted, &member).unwrap().dependencies(&core, &like);
            all.into_iter().map(|d| (d.job.0, d.only)).collect::<Vec<_>>()
        };
        assert_eq!(after("j2"), [(2, false)]);
        assert_eq!(after("j2[0]"), [(2, true)]);
        assert_eq!(after("j2[0,4]"), [(2, true), (3, true)]);
    }

    #[test]
    fn a_misspelled_role_is_answered_with_the_roles() {
        let role = |name: &str| JobSpec {
            role: Some(scheduler_core::Role { name: name.into(), ..Default::default() }),
            command: vec!["x".into()],
            nodes: 1,
            ranks_per_node: 1,
            ..JobSpec::default()
        };
        let (mut core, spec) =
            (Core::new(Policy::default()), JobSpec { roles: vec![role("server")], ..role("trainer") });
        core.step(Event::Submit { spec, key: String::new() }, Now { mono: Nanos(1), unix_ms: 1 });
        let find = |wanted| Selection::find(&core, wanted, &Caller::member());
        assert_eq!(find("j1+server").unwrap(), Selection::One(JobId(2)));
        assert_eq!(
            find("j1+sever").unwrap_err().message(),
            "j1 has no role \"sever\": its roles are trainer, server"
        );
    }

    #[test]
    fn a_user_finds_only_their_own_jobs() {
        let mut core = Core::new(Policy::default());
        for user in ["ann", "bob"] {
            let spec = JobSpec {
                name: "train".into(),
                user: user.into(),
                command: vec!["x".into()],
                nodes: 1,
                ranks_per_node: 1,
                array_numbers: "0-1".into(),
                ..JobSpec::default()
            };
            core.step(Event::Submit { spec, key: String::new() }, Now { mono: Nanos(1), unix_ms: 1 });
        }
        let find = |role, wanted: &str| {
            let found = Selection::find(&core, wanted, &Caller::person("ann", role));
            found.map(|s| s.label(&core)).map_err(|e| e.code())
        };
        // A name resolves to the caller's newest job, so Bob's does not hide Ann's.
        assert_eq!(find(Role::User, "train").unwrap(), "j1");
        assert_eq!(find(Role::User, "j1[1]").unwrap(), "j1[1]");
        for others in ["j3", "4", "j3[0]", "3_1"] {
            assert_eq!(find(Role::User, others), Err(tonic::Code::PermissionDenied), "{others}");
            assert!(find(Role::Operator, others).is_ok());
        }
        assert_eq!(find(Role::Operator, "train").unwrap(), "j1");
        let without_own = Selection::find(&core, "train", &Caller::person("olga", Role::Operator));
        assert_eq!(without_own.unwrap().label(&core), "j3");
    }
}

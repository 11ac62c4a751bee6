//! Tests of the rules of teams.

use crate::JobState::{Pending, Running, Starting, Suspending};
use crate::policy_tests::{bench_of, firm, refusal};
use crate::unit_tests::{Bench, spec};
use crate::{Answer, Binding, Core, Decision, Event, HOUR_MS, JobSpec, JobUpdate, Maintenance, Policy, Team};
use firefly_types::{JobId, NodeId};
use std::collections::BTreeMap;

/// Nodes with four GPUs each. Ann and Bob are the team `vision`, and Eve has no team.
pub(crate) fn lab(models: &[&str], change: impl FnOnce(&mut Team)) -> Bench {
    let mut team = Team { users: [("ann".into(), 1), ("bob".into(), 1)].into(), ..Team::default() };
    change(&mut team);
    let policy = Policy { teams: [("vision".into(), team)].into(), ..Policy::default() };
    bench_of(models.len() as u32, policy, |info, id| info.gpu_type = models[id as usize - 1].into())
}

pub(crate) fn gpus(user: &str, gpus_per_node: u32, types: &str) -> JobSpec {
    JobSpec { user: user.into(), gpus_per_node, hardware: types.to_owned().into(), ..spec(1, 1, 0, 0) }
}

impl Bench {
    /// Reserves a node for ten minutes.
    pub(crate) fn reserve_for(&mut self, team: &str, node: u32, in_s: u64) -> Vec<Decision> {
        let from_unix_ms = self.now.unix_ms + in_s * 1_000;
        self.step(Event::Maintain(Maintenance {
            id: self.core.maintenance().count() as u32 + 1,
            nodes: [NodeId(node)].into(),
            from_unix_ms,
            until_unix_ms: from_unix_ms + 600_000,
            reason: String::new(),
            team: team.into(),
        }))
    }

    fn start_job(&mut self, spec: JobSpec) -> JobId {
        let job = self.submit_spec(spec);
        self.run(job);
        job
    }

    fn change_policy(&mut self, change: impl FnOnce(&mut Policy)) {
        let mut policy = self.core.policy().clone();
        change(&mut policy);
        self.step(Event::Configure(Box::new(policy)));
    }

    #[track_caller]
    fn assert_waits(&self, job: JobId, binding: Binding, text: &str) {
        let why = self.explain(job);
        assert!(why.binding == binding && why.lines.join("\n").contains(text), "{why:?}");
    }

    fn gpu_seconds(&self) -> Vec<(String, u64)> {
        let mut sums = BTreeMap::new();
        for charge in self.core.charges(self.now) {
            *sums.entry(format!("{}/{}", charge.account, charge.gpu_type)).or_default() +=
                charge.used.gpu_ms / 1_000;
        }
        Vec::from_iter(sums)
    }
}

fn is_refused(decisions: &[Decision]) -> bool {
    matches!(decisions.last(), Some(Decision::Answer(Answer::Refused(_))))
}

#[test]
fn members_share_the_quota_of_a_gpu_type_and_take_other_types_beyond_it() {
    let mut b = lab(&["NVIDIA H100", "NVIDIA L4"], |team| team.gpus = [("h100".into(), 2)].into());
    assert!(refusal(&mut b, gpus("ann", 3, "h100")).to_string().contains("2 of the GPU type h100"));
    let first = b.start_job(gpus("ann", 2, "h100"));
    let waiting = b.submit_spec(JobSpec { gpu_share: 250, ..gpus("bob", 0, "h100") });
    b.assert_waits(waiting, Binding::Quota, "quota of the GPU type h100 is 2, and it holds 2");
    let flexible = b.start_job(gpus("bob", 1, "h100|l4"));
    assert_eq!(b.nodes_of(flexible), [2]);
    b.start_job(gpus("eve", 1, "h100"));
    let borrower = b.start_job(JobSpec { suspendable: true, ..gpus("bob", 1, "h100") });
    assert!(b.core.opportunistic.contains(&borrower));
    b.end(first, 0);
    assert_eq!(b.state(waiting), Starting);
}

#[test]
fn the_roles_of_a_job_count_together() {
    let mut b = lab(&["H100", "H100"], |team| team.gpus = [("*".into(), 4)].into());
    let other = b.start_job(gpus("bob", 1, ""));
    let [main, _] = b.submit_roles(gpus("ann", 2, ""), gpus("ann", 2, ""));
    b.assert_waits(main, Binding::Quota, "quota of all GPU types is 4, and it holds 1");
    b.end(other, 0);
    assert_eq!(b.state(main), Starting);
}

#[test]
fn roles_and_mixed_gangs_take_other_gpu_types_instead_of_waiting_for_ever() {
    let limited = || lab(&["H100", "H100", "L4", "L4"], |team| team.gpus = [("h100".into(), 4)].into());
    for server_type in ["", "h100"] {
        let mut b = limited();
        let roles = b.submit_roles(gpus("ann", 4, ""), gpus("ann", 4, server_type));
        assert_eq!(roles.map(|role| b.state(role)), [Starting; 2]);
    }
    let mut b = limited();
    let gang = b.submit_spec(JobSpec { nodes: 2, ..gpus("ann", 4, "mixed-gpus") });
    assert_eq!(b.nodes_of(gang), [3, 4]);
}

#[test]
fn a_team_fills_its_reserved_nodes_first() {
    let mut b = lab(&["H100", "H100"], |_| {});
    b.reserve_for("vision", 2, 0);
    let jobs = [(); 2].map(|()| b.submit_spec(firm(1, "ann", 0)));
    assert_eq!(jobs.map(|job| b.nodes_of(job)), [[2], [1]]);
}

#[test]
fn a_new_policy_counts_the_running_jobs_of_new_members() {
    let mut b = lab(&["H100"], |team| team.gpus = [("h100".into(), 2)].into());
    b.start_job(gpus("eve", 2, ""));
    b.change_policy(|policy| _ = policy.teams.get_mut("vision").unwrap().users.insert("eve".into(), 1));
    let job = b.submit_spec(gpus("ann", 1, ""));
    assert_eq!(b.state(job), Pending);
    b.change_policy(|policy| policy.teams.clear());
    assert_eq!(b.state(job), Starting);
}

#[test]
fn usage_stays_with_the_team_that_had_the_job() {
    let mut b = lab(&["H100"], |_| {});
    let job = b.start_job(gpus("ann", 1, ""));
    for (seconds, from, to) in [(10, "vision", "nlp"), (20, "nlp", "vision")] {
        b.wait(seconds);
        b.change_policy(|policy| policy.teams = [(to.into(), policy.teams[from].clone())].into());
    }
    b.wait(40);
    let expected = [("nlp/H100".to_owned(), 20), ("vision/H100".to_owned(), 50)];
    assert_eq!(b.gpu_seconds(), expected);
    assert_eq!(b.core.charges_of(Some("nlp"), b.now).map(|charge| charge.used.gpu_ms).sum::<u64>(), 20_000);
    let update = JobUpdate { labels: [("account".into(), "grant".into())].into(), ..JobUpdate::default() };
    assert!(is_refused(&b.step(Event::Update { job, update: Box::new(update) })));
    b.end(job, 0);
    b.change_policy(|policy| policy.finished_retention_ms = 1);
    b.wait(3_600);
    assert_eq!((b.core.jobs().count(), b.gpu_seconds()), (0, expected.into()));
}

#[test]
fn a_job_that_a_lowered_quota_excludes_says_so() {
    let mut b = lab(&["H100"], |team| team.gpus = [("h100".into(), 4)].into());
    b.start_job(gpus("ann", 4, ""));
    let job = b.submit_spec(gpus("bob", 4, ""));
    b.change_policy(|policy| policy.teams.get_mut("vision").unwrap().gpus = [("h100".into(), 2)].into());
    b.assert_waits(job, Binding::Quota, "too many GPUs");
}

#[test]
fn only_an_operator_exceeds_the_maximum_time_limit() {
    let mut b = lab(&["H100"], |team| team.max_time_limit_ms = Some(HOUR_MS));
    let too_long = JobSpec { time_limit_ms: HOUR_MS + 1, ..gpus("ann", 1, "") };
    assert!(refusal(&mut b, too_long).to_string().contains("exceeds the maximum"));
    let [job, free] = ["ann", "eve"].map(|user| b.start_job(gpus(user, 1, "")));
    assert_eq!([job, free].map(|job| b.core.job(job).unwrap().spec.time_limit_ms), [HOUR_MS, 0]);
    for is_privileged in [false, true] {
        let update = Box::new(JobUpdate { time_limit_ms: Some(0), is_privileged, ..JobUpdate::default() });
        assert_eq!(is_refused(&b.step(Event::Update { job, update })), !is_privileged);
    }
}

#[test]
fn a_used_up_budget_suspends_or_delays_gpu_jobs_until_it_has_room_again() {
    let mut b = lab(&["H100"], |team| (team.budget_gpu_hours, team.budget_days) = (Some(1), Some(1)));
    let saves = b.start_job(JobSpec { suspendable: true, ..gpus("ann", 1, "") });
    let finishes = b.start_job(gpus("bob", 1, ""));
    b.wait(1_799);
    assert_eq!(b.state(saves), Running);
    b.wait(1);
    assert_eq!([saves, finishes].map(|job| b.state(job)), [Suspending, Running]);
    b.end(saves, 85);
    b.end(finishes, 0);
    b.start_job(gpus("ann", 0, ""));
    b.assert_waits(saves, Binding::Budget, "budget of 1 GPU hour in 1 day");
    let mut restarted = Core::restore(b.core.policy().clone(), b.core.records(), b.now);
    restarted.step(Event::Tick, b.now);
    assert!(restarted.over_budget.contains("vision"));
    b.wait(86_400);
    assert_eq!(b.state(saves), Starting);
}

#[test]
fn reserved_nodes_admit_only_the_team() {
    let mut b = lab(&["H100", "H100"], |_| {});
    b.change_policy(|policy| _ = policy.teams.insert("speech".into(), Team::default()));
    let guest = b.start_job(JobSpec { suspendable: true, ..firm(2, "eve", 0) });
    assert!(is_refused(&b.reserve_for("nobody", 2, 60)));
    assert!(!is_refused(&b.reserve_for("vision", 2, 60)));
    assert!(is_refused(&b.reserve_for("speech", 2, 600)));
    let inside = |user| JobSpec { reservation: "vision".into(), ..gpus(user, 1, "") };
    assert!(refusal(&mut b, inside("eve")).to_string().contains("not a member"));
    let member = b.submit_spec(inside("ann"));
    b.assert_waits(member, Binding::Reservation, "begins in 60 s");
    b.wait(60);
    assert_eq!(b.state(guest), Suspending);
    b.end(guest, 85);
    assert_eq!(b.nodes_of(member), [2]);
    b.assert_waits(guest, Binding::Reservation, "reserved for the team vision");
    let next = b.submit_spec(JobSpec { gpus_per_node: 4, ..inside("bob") });
    assert!(
        b.explain(next).lines.join("\n").contains("outside the job's reservation"),
        "{:?}",
        b.explain(next)
    );
    b.step(Event::Stop { job: next, reason: String::new() });
    b.run(member);
    b.end(member, 0);
    assert_eq!(b.state(guest), Pending);
    b.wait(600);
    assert_eq!(b.state(guest), Starting);
}

#[test]
fn usage_keeps_its_account_and_gpu_type_when_the_job_and_the_team_are_gone() {
    let mut b = lab(&["H100", "L4"], |_| {});
    let charged = |user, account: &str, types| JobSpec {
        labels: [("account".into(), account.into())].into(),
        ..gpus(user, 1, types)
    };
    assert!(refusal(&mut b, charged("eve", "Vision", "")).to_string().contains("not a member"));
    let mixed = JobSpec { nodes: 2, is_shared: true, ..charged("ann", "grant", "mixed-gpus") };
    let jobs = [mixed, charged("eve", "grant", "l4")].map(|spec| b.start_job(spec));
    b.wait(10);
    let expected = ["grant/L4", "vision/H100", "vision/L4"].map(|name| (name.to_owned(), 10));
    assert_eq!(b.gpu_seconds(), expected);
    jobs.iter().for_each(|job| _ = b.end(*job, 0));
    b.change_policy(|policy| (policy.teams, policy.finished_retention_ms) = (BTreeMap::new(), 1));
    b.wait(3_600);
    assert_eq!(b.core.jobs().count(), 0);
    let stored = serde_json::to_string(&b.core.records()).unwrap();
    let records: Vec<crate::Record> = serde_json::from_str(&stored).unwrap();
    b.core = Core::restore(Policy::default(), records, b.now);
    assert_eq!(b.gpu_seconds(), expected);

    // Release 0.5.0 knows no parts, and keeps the totals.
    let records: Vec<crate::Record> =
        serde_json::from_str(&stored.replace("\"parts\"", "\"unknown\"")).unwrap();
    b.core = Core::restore(Policy::default(), records, b.now);
    assert_eq!(b.gpu_seconds(), [("/".to_owned(), 30)]);
}

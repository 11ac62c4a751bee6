//! The people's door.

use crate::account_watch::AccountWatch;
use crate::actor::{Command, Handle, View};
use crate::arrays::{self, selected_to};
use crate::auth::{AuditEntry, Caller, Gate, Kind, New, Role, TokenRequest, fresh};
use crate::convert::{self, Detail, listed_to, nodes_to, window_to};
use crate::follow::{self, Follow};
use crate::forecast::{self, Forecasts};
use crate::health::{self, HealthSource};
use crate::input::{Feed, Inputs};
use crate::listing;
use crate::logs::JobLogs;
use crate::page::Page;
use crate::pins::Pins;
use crate::privacy::redact;
use crate::relay;
use crate::select::Selection;
use crate::signals;
use crate::stacks::Stacks;
use crate::stacks_call;
use crate::submission::{Submission, check_priority, dependencies};
use crate::traces::Traces;
use crate::tunnels::{Replies, Tunnels};
use crate::waiting::Reasons;
use firefly_control::tunnel::MAX_QUEUED_MESSAGES;
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::scheduler_server::Scheduler;
use firefly_types::{ErrorKind, JobId, NodeId};
use scheduler_core::{Answer, Event, Job, JobState, JobUpdate, Maintenance};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// How long a drained node stays so unless a person takes it back: a hundred years, for good.
const DRAIN_MS: u64 = 100 * 365 * 86_400_000;
/// Most acts in one answer.
const MOST_ACTS: u32 = 1_000;

pub(crate) struct Service {
    pub(crate) accounts: AccountWatch,
    pub(crate) inputs: Inputs,
    pub(crate) traces: Traces,
    pub(crate) stacks: Stacks,
    pub(crate) tunnels: Tunnels,
    pub(crate) actor: Handle,
    pub(crate) logs: Arc<JobLogs>,
    pub(crate) policy_file: Option<PathBuf>,
    pub(crate) check_file: fn(&std::path::Path) -> Result<(), String>,
    pub(crate) policy_over: Option<PathBuf>,
    /// Held while a maintenance window gets its number.
    pub(crate) numbering: tokio::sync::Mutex<()>,
    pub(crate) gate: Gate,
    /// `None` without a manager of fs3.
    pub(crate) pins: Option<Arc<Pins>>,
    pub(crate) forecasts: Forecasts,
    pub(crate) page: Option<Page>,
    pub(crate) health: Option<HealthSource>,
    pub(crate) cluster: Option<wire::ClusterInfo>,
    pub(crate) stop: CancellationToken,
}

type Flow<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A maintenance window for the audit log. That of a drain has no end.
fn described(window: &Maintenance) -> String {
    let time = |word: &str, unix_ms: u64| {
        let time = jiff::Timestamp::from_millisecond(unix_ms.try_into().ok()?).ok()?;
        Some(format!("{word} {time:.0}"))
    };
    let times = [time("from", window.from_unix_ms), time("until", window.until_unix_ms)];
    let words = window.nodes.iter().map(NodeId::to_string).chain(times.into_iter().flatten());
    let team = (!window.team.is_empty()).then(|| format!("for {}", window.team));
    words.chain(team).collect::<Vec<_>>().join(" ")
}

impl Service {
    async fn select(&self, wanted: String, caller: &Caller) -> Result<Selection, Status> {
        let caller = caller.clone();
        self.actor.query(move |view| Selection::find(view.core, &wanted, &caller)).await?
    }

    async fn select_for_status(&self, wanted: String, caller: &Caller) -> Result<Selection, Status> {
        let caller = caller.clone();
        self.actor.query(move |view| Selection::find_for_status(view.core, &wanted, &caller)).await?
    }

    /// The jobs as one, with everything that is known of them.
    async fn shown(&self, selected: Selection, caller: &Caller) -> Result<Response<wire::Job>, Status> {
        let caller = caller.clone();
        let look = move |view: View<'_>| {
            selected_to(&selected, view, Detail::Ranks, &mut Reasons::default())
                .map(|job| redact(job, &caller, view.core))
        };
        let job = self.actor.query(look).await?;
        job.map(Response::new)
            .ok_or_else(|| convert::status(ErrorKind::NotFound, "the job is no longer kept"))
    }

    async fn submission(&self, request: wire::SubmitRequest, caller: &Caller) -> Result<Submission, Status> {
        let (caller, secret) = (caller.clone(), self.gate.secret().clone());
        self.actor.query(move |view| Submission::new(request, &caller, view.core, &secret)).await?
    }

    /// Runs a relay until it ends, the caller disconnects or loses access, or the scheduler stops.
    fn relay<F>(&self, caller: Caller, run: impl FnOnce(Replies) -> F) -> Response<Flow<wire::RelayData>>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (replies, stream) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let (running, stop, gate) = (run(replies.clone()), self.stop.clone(), self.gate.clone());
        tokio::spawn(async move {
            let result = tokio::select! {
                () = stop.cancelled() => Ok(()),
                () = replies.closed() => Ok(()),
                ended = gate.ended(&caller) => Err(ended),
                result = running => result,
            };
            if let Err(status) = result {
                // The client may have gone.
                let _ = replies.send(Err(status)).await;
            }
        });
        Response::new(Box::pin(ReceiverStream::new(stream)))
    }

    /// Something that is done to jobs, with their name and owner.
    async fn act_on(&self, selected: &Selection, act: AuditEntry) -> Result<AuditEntry, Status> {
        let selected = selected.clone();
        let look = move |view: View<'_>| {
            let owner = selected.jobs().first().and_then(|id| view.core.job(*id));
            let owner = owner.map(|job| job.spec.user.clone()).unwrap_or_default();
            AuditEntry { to: selected.label(view.core), owner, ..act }
        };
        self.actor.query(look).await
    }

    /// Carries out what a person wants of jobs, and shows them after it.
    async fn change(
        &self,
        wanted: String,
        caller: &Caller,
        act: AuditEntry,
        wish: impl Fn(JobId) -> Event,
    ) -> Result<Response<wire::Job>, Status> {
        let selected = self.select(wanted, caller).await?;
        let act = self.act_on(&selected, act).await?;
        self.answered(selected.event(wish), act).await?;
        self.shown(selected, caller).await
    }

    async fn windows(&self) -> Result<Response<wire::ListMaintenanceReply>, Status> {
        let windows = self.actor.query(|view| view.core.maintenance().map(window_to).collect()).await?;
        Ok(Response::new(wire::ListMaintenanceReply { windows }))
    }

    /// Opens a maintenance window under a number of its own.
    async fn maintain(&self, mut window: Maintenance, act: AuditEntry) -> Result<Maintenance, Status> {
        let _one_at_a_time = self.numbering.lock().await;
        let wanted = window.clone();
        // Whoever asks twice, because the answer was lost, means one window.
        let known = move |view: View<'_>| {
            let is_it = |w: &&Maintenance| **w == Maintenance { id: w.id, ..wanted.clone() };
            (view.core.maintenance().find(is_it).cloned(), view.core.maintenance().map(|w| w.id).max())
        };
        let (same, last) = self.actor.query(known).await?;
        if let Some(same) = same {
            return Ok(same);
        }
        window.id = last.unwrap_or(0) + 1;
        self.answered(Event::Maintain(window.clone()), act).await?;
        Ok(window)
    }

    /// Drops the windows that drain only this node.
    async fn end_drains(&self, node: NodeId) -> Result<(), Status> {
        let drains = move |view: View<'_>| -> Vec<u32> {
            let of = |w: &&Maintenance| {
                w.nodes.len() == 1 && w.nodes.contains(&node) && w.until_unix_ms - w.from_unix_ms == DRAIN_MS
            };
            view.core.maintenance().filter(of).map(|w| w.id).collect()
        };
        for id in self.actor.query(drains).await? {
            // Part of what has been noted already.
            self.done(Event::CancelMaintenance { id }, None).await?;
        }
        Ok(())
    }

    async fn answered(&self, event: Event, act: AuditEntry) -> Result<Answer, Status> {
        self.done(event, Some(act)).await
    }

    async fn done(&self, event: Event, act: Option<AuditEntry>) -> Result<Answer, Status> {
        match self.actor.event(event, act).await? {
            Answer::Refused(refusal) => Err(convert::status(refusal.kind(), refusal.to_string())),
            answer => Ok(answer),
        }
    }
}

/// Sets the filter of a usage report to the caller's own name, if the caller may see no other.
fn restrict_to_own_usage(caller: &Caller, user: &mut String) -> Result<(), Status> {
    if caller.only_own() {
        if !user.is_empty() && *user != caller.user {
            let what = "permission denied: the user role can see only its own usage";
            return Err(convert::status(ErrorKind::PermissionDenied, what));
        }
        user.clone_from(&caller.user);
    }
    Ok(())
}

#[tonic::async_trait]
impl Scheduler for Service {
    async fn submit(
        &self,
        request: Request<wire::SubmitRequest>,
    ) -> Result<Response<wire::SubmitReply>, Status> {
        let caller = Caller::of(&request)?;
        let Submission { mut spec, key, warnings } = self.submission(request.into_inner(), &caller).await?;
        let act = AuditEntry { owner: spec.user.clone(), ..caller.act("submit", "", &spec.name) };
        let has_dependencies = !spec.after.is_empty();
        let hold = Pins::take(self.pins.as_ref(), &mut spec, has_dependencies).await?;
        // After an error of the actor, the job may be stored, so the hold must stay.
        let answer = self.actor.event(Event::Submit { spec, key }, Some(act)).await?;
        if let Some(hold) = hold {
            hold.end().await;
        }
        match answer {
            Answer::Refused(refusal) => Err(convert::status(refusal.kind(), refusal.to_string())),
            Answer::Job(id) => {
                Ok(Response::new(wire::SubmitReply { job_id: id.0, warnings, ..Default::default() }))
            }
            _ => {
                Err(convert::status(ErrorKind::Internal, "internal error: the submission returned no job id"))
            }
        }
    }

    async fn submit_job(
        &self,
        request: Request<wire::SubmitRequest>,
    ) -> Result<Response<wire::SubmitReply>, Status> {
        self.submit(request).await
    }

    async fn check_job(
        &self,
        request: Request<wire::SubmitRequest>,
    ) -> Result<Response<wire::SubmitReply>, Status> {
        let caller = Caller::of(&request)?;
        let Submission { spec, warnings, .. } = self.submission(request.into_inner(), &caller).await?;
        let check = move |view: View<'_>| {
            let admitted = view.core.admit_submission(&spec);
            let checked = admitted.and_then(|()| view.core.check_submission(&spec, view.now));
            checked.map(|()| spec).map_err(|refusal| convert::status(refusal.kind(), refusal.to_string()))
        };
        let spec = self.actor.query(check).await??;
        let mut reply = wire::SubmitReply { warnings, ..Default::default() };
        if let Some((id, start)) = self.forecasts.of_new(spec).await?
            && let Some(unix_ms) = start.unix_ms
        {
            (reply.job_id, reply.expected_start_unix_ms) = (id.0, unix_ms);
            reply.expected_node_ids = start.nodes.iter().map(|node| node.0).collect();
        }
        Ok(Response::new(reply))
    }

    async fn requeue_job(
        &self,
        request: Request<wire::RequeueJobRequest>,
    ) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let wire::RequeueJobRequest { job, hold } = request.into_inner();
        let reason = caller.reason_or_name("requeued", "");
        let event = |job| Event::Requeue { job, reason: reason.clone(), hold };
        self.change(job, &caller, caller.act("requeue", "", ""), event).await
    }

    async fn update_job(
        &self,
        request: Request<wire::UpdateJobRequest>,
    ) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.into_inner();
        let dependencies = match request.dependencies {
            Some(wire::Dependencies { after, any }) => {
                let caller = caller.clone();
                Some((self.actor.query(move |view| dependencies(view.core, after, &caller)).await??, any))
            }
            None => None,
        };
        let update = JobUpdate {
            dependencies,
            time_limit_ms: request.time_limit_ms,
            name: request.name,
            begin_unix_ms: request.begin_unix_ms,
            array_parallel: request.array_parallel,
            labels: request.labels.into_iter().collect(),
            pins: None,
            is_privileged: !caller.only_own(),
        };
        let selected = self.select(request.job, &caller).await?;
        let detail =
            update.time_limit_ms.map(|ms| format!("time limit {} s", ms / 1_000)).unwrap_or_default();
        let act = self.act_on(&selected, caller.act("update", "", detail)).await?;
        self.answered(selected.event(|job| Event::Update { job, update: Box::new(update.clone()) }), act)
            .await?;
        let jobs = selected.jobs().to_vec();
        for (node, order) in self.actor.query(move |view| signals::time_left_orders(view.core, &jobs)).await?
        {
            self.actor.send(Command::Order(node, order)).await?;
        }
        self.shown(selected, &caller).await
    }

    async fn get_step_access(
        &self,
        request: Request<wire::GetJobRequest>,
    ) -> Result<Response<wire::StepAccess>, Status> {
        let (caller, secret) = (Caller::of(&request)?, self.gate.secret().clone());
        let (wanted, act) = (request.into_inner().job, caller.act("access steps", "", ""));
        let access =
            self.actor.query(move |view| relay::access(view.core, &wanted, &caller, &secret)).await??;
        let act = self.act_on(&Selection::One(JobId(access.job_id)), act).await?;
        self.actor.send(Command::Note(act)).await?;
        Ok(Response::new(access))
    }

    type RelayStepsStream = Flow<wire::RelayData>;

    async fn relay_steps(
        &self,
        request: Request<Streaming<wire::RelayData>>,
    ) -> Result<Response<Self::RelayStepsStream>, Status> {
        let (actor, caller) = (self.actor.clone(), Caller::of(&request)?);
        Ok(self.relay(caller.clone(), |replies| async move {
            relay::run(&actor, &caller, request.into_inner(), replies).await
        }))
    }

    type EnterJobStream = Flow<wire::RelayData>;

    async fn enter_job(
        &self,
        request: Request<Streaming<wire::EnterJobData>>,
    ) -> Result<Response<Self::EnterJobStream>, Status> {
        let (caller, mut requests) = (Caller::of(&request)?, request.into_inner());
        let first = requests.message().await?.unwrap_or_default();
        let agent = self.tunnels.open(&self.actor, &caller, first).await?;
        Ok(self.relay(caller, |replies| async move {
            agent.join(requests, &replies).await;
            Ok(())
        }))
    }

    async fn get_caller(
        &self,
        request: Request<wire::GetCallerRequest>,
    ) -> Result<Response<wire::GetCallerReply>, Status> {
        let caller = Caller::of(&request)?;
        let mut cluster = self.cluster.clone();
        if let (Some(cluster), Ok(keys)) = (&mut cluster, self.gate.keys()) {
            keys.describe_files(cluster);
        }
        let (token_id, expires_unix_ms) =
            caller.token.map_or((0, 0), |token| (token.id, token.expires_unix_ms));
        Ok(Response::new(wire::GetCallerReply { user: caller.user, cluster, expires_unix_ms, token_id }))
    }

    async fn list_jobs(
        &self,
        request: Request<wire::ListJobsRequest>,
    ) -> Result<Response<wire::ListJobsReply>, Status> {
        let caller = Caller::of(&request)?;
        listing::list(&self.actor, &self.forecasts, request.into_inner(), caller).await.map(Response::new)
    }

    async fn get_job(&self, request: Request<wire::GetJobRequest>) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let selected = self.select_for_status(request.into_inner().job, &caller).await?;
        self.shown(selected, &caller).await
    }

    type WatchJobStream = Flow<wire::Job>;

    async fn watch_job(
        &self,
        request: Request<wire::WatchJobRequest>,
    ) -> Result<Response<Self::WatchJobStream>, Status> {
        let caller = Caller::of(&request)?;
        let wire::WatchJobRequest { job, known_version } = request.into_inner();
        // By id from here on: a newer job of the name must not take its place.
        let selected = self.select_for_status(job, &caller).await?;
        let gate = self.gate.clone();
        let (flow, stream) = mpsc::channel(4);
        let (actor, stop) = (self.actor.clone(), self.stop.clone());
        tokio::spawn(async move {
            let mut changed = actor.changed.clone();
            let mut known = known_version;
            let watch = async {
                loop {
                    changed.mark_unchanged();
                    let (wanted, caller) = (selected.clone(), caller.clone());
                    let look = move |view: View<'_>| {
                        let jobs = || wanted.jobs().iter().filter_map(|id| view.core.job(*id));
                        let version = jobs().fold(0, |sum: u64, j| sum.wrapping_add(j.version));
                        let job = (version != known)
                            .then(|| selected_to(&wanted, view, Detail::Ranks, &mut Reasons::default()))
                            .flatten()
                            .map(|job| redact(job, &caller, view.core));
                        (jobs().all(|j| j.state.is_final()), job)
                    };
                    match actor.query(look).await {
                        Ok((over, job)) => {
                            if let Some(job) = job {
                                known = job.version;
                                if flow.send(Ok(job)).await.is_err() {
                                    return;
                                }
                            }
                            if over {
                                return;
                            }
                        }
                        Err(status) => {
                            let _ = flow.send(Err(status)).await;
                            return;
                        }
                    }
                    if let Selection::Of { jobs, .. } = &selected {
                        tokio::time::sleep(arrays::poll_interval(jobs.len())).await;
                    }
                    if changed.changed().await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = stop.cancelled() => {}
                () = flow.closed() => {}
                ended = gate.ended(&caller) => {
                    // As below.
                    let _ = flow.send(Err(ended)).await;
                }
                () = watch => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn stop_job(&self, request: Request<wire::StopJobRequest>) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let wire::StopJobRequest { job, reason } = request.into_inner();
        self.change(job, &caller, caller.act("stop", "", &reason), |job| Event::Stop {
            job,
            reason: caller.reason_or_name("stopped", &reason),
        })
        .await
    }

    async fn signal_job(
        &self,
        request: Request<wire::SignalJobRequest>,
    ) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.into_inner();
        let selected = self.select(request.job.clone(), &caller).await?;
        let act = self.act_on(&selected, caller.act("signal", "", request.signal)).await?;
        let jobs = selected.clone();
        let orders = self.actor.query(move |view| signals::orders(view.core, &jobs, &request)).await??;
        self.actor.send(Command::Note(act)).await?;
        for (node, order) in orders {
            self.actor.send(Command::Order(node, order)).await?;
        }
        self.shown(selected, &caller).await
    }

    async fn suspend_job(
        &self,
        request: Request<wire::HoldJobRequest>,
    ) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let wire::HoldJobRequest { job, reason } = request.into_inner();
        self.change(job, &caller, caller.act("suspend", "", &reason), |job| Event::Suspend {
            job,
            reason: caller.reason_or_name("suspended", &reason),
        })
        .await
    }

    async fn hold_job(&self, request: Request<wire::HoldJobRequest>) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let wire::HoldJobRequest { job, reason } = request.into_inner();
        self.change(job, &caller, caller.act("hold", "", &reason), |job| Event::Hold {
            job,
            reason: caller.reason_or_name("held", &reason),
        })
        .await
    }

    async fn resume_job(&self, request: Request<wire::GetJobRequest>) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let act = caller.act("resume", "", "");
        self.change(request.into_inner().job, &caller, act, |job| Event::Resume { job }).await
    }

    async fn reorder_job(
        &self,
        request: Request<wire::ReorderJobRequest>,
    ) -> Result<Response<wire::Job>, Status> {
        let caller = Caller::of(&request)?;
        let wire::ReorderJobRequest { job, priority, user_rank, reason } = request.into_inner();
        let selected = self.select(job, &caller).await?;
        if priority.is_none() && user_rank.is_none() {
            let what = "specify a priority, or a position among the user's own jobs";
            return Err(convert::status(ErrorKind::InvalidArgument, what));
        }
        let detail =
            |value: i32| if reason.is_empty() { value.to_string() } else { format!("{value}: {reason}") };
        if let Some(priority) = priority {
            let asker = caller.clone();
            self.actor.query(move |view| check_priority(priority, &asker, view.core.policy())).await??;
            let act = self.act_on(&selected, caller.act("priority", "", detail(priority))).await?;
            self.answered(selected.event(|job| Event::SetPriority { job, priority }), act).await?;
        }
        if let Some(rank) = user_rank {
            let act = self.act_on(&selected, caller.act("place among own jobs", "", detail(rank))).await?;
            self.answered(selected.event(|job| Event::SetUserRank { job, rank }), act).await?;
        }
        self.shown(selected, &caller).await
    }

    async fn why_job(
        &self,
        request: Request<wire::GetJobRequest>,
    ) -> Result<Response<wire::WhyReply>, Status> {
        let caller = Caller::of(&request)?;
        let wanted = request.into_inner().job;
        let look = move |view: View<'_>| {
            Selection::find_for_status(view.core, &wanted, &caller).map(|selected| {
                let (id, explanation) = arrays::explain(&selected, view)?;
                let mut reply = convert::why_to(explanation);
                reply.lines.extend(view.core.job(id).and_then(|job| view.diagnoses.obstacle(job)));
                // An incident quotes an exception, so it is as private as the log.
                if caller.reaches(id, view.core) {
                    reply.lines.extend(view.diagnoses.explain(id, view.now));
                    reply.incidents = view.diagnoses.incidents(id).to_vec();
                } else {
                    reply.lines.extend(view.diagnoses.stall_lines(id, view.now));
                }
                Some((reply, forecast::if_pending(view, id)))
            })
        };
        let (mut reply, queued) = self.actor.query(look).await??.unwrap_or_default();
        if let Some(id) = queued {
            reply.lines.extend(self.forecasts.explain(id).await?.map(|(line, _)| line));
        }
        Ok(Response::new(reply))
    }

    type LogsStream = Flow<wire::LogChunk>;

    async fn logs(&self, request: Request<wire::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.into_inner();
        let wanted = request.job.clone();
        let asks = caller.clone();
        let find = move |view: View<'_>| follow::sources(view.core, &wanted, &asks);
        let jobs = self.actor.query(find).await??;
        let (flow, stream) = mpsc::channel(256);
        let mut follow = Follow::new(self.actor.clone(), &self.logs, jobs, request, flow.clone())?;
        let (stop, gate) = (self.stop.clone(), self.gate.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = flow.closed() => {}
                ended = gate.ended(&caller) => {
                    // As below.
                    let _ = flow.send(Err(ended)).await;
                }
                result = follow.run() => {
                    if let Err(status) = result {
                        // Nobody listens any more if this fails.
                        let _ = flow.send(Err(status)).await;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    type StacksStream = Flow<wire::RankStacks>;

    async fn stacks(
        &self,
        request: Request<wire::StacksRequest>,
    ) -> Result<Response<Self::StacksStream>, Status> {
        let caller = Caller::of(&request)?;
        stacks_call::serve(&self.actor, &self.stacks, caller, request.into_inner()).await.map(Response::new)
    }

    async fn losses(
        &self,
        request: Request<wire::LossesRequest>,
    ) -> Result<Response<wire::LossesReply>, Status> {
        let caller = Caller::of(&request)?;
        let mut request = request.into_inner();
        restrict_to_own_usage(&caller, &mut request.user)?;
        let losses = self.actor.query(move |view| view.goodput.losses(&request)).await?;
        Ok(Response::new(wire::LossesReply { losses }))
    }

    type TraceStream = Flow<wire::RankTrace>;

    async fn trace(
        &self,
        request: Request<wire::TraceRequest>,
    ) -> Result<Response<Self::TraceStream>, Status> {
        let (flow, stream) = mpsc::channel(4);
        let caller = Caller::of(&request)?;
        let (actor, traces, stop) = (self.actor.clone(), self.traces.clone(), self.stop.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = flow.closed() => {}
                result = traces.ask(&actor, request.into_inner(), caller, flow.clone()) => {
                    if let Err(status) = result {
                        // Nobody listens any more if this fails.
                        let _ = flow.send(Err(status)).await;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    type InputStream = Flow<wire::InputTaken>;

    async fn input(
        &self,
        request: Request<Streaming<wire::InputChunk>>,
    ) -> Result<Response<Self::InputStream>, Status> {
        let (flow, stream) = mpsc::channel(16);
        let caller = Caller::of(&request)?;
        let (actor, inputs) = (self.actor.clone(), self.inputs.clone());
        let feed =
            Feed { actor, inputs, logs: self.logs.clone(), caller: caller.clone(), flow: flow.clone() };
        let (stop, gate) = (self.stop.clone(), self.gate.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                ended = gate.ended(&caller) => {
                    // As below.
                    let _ = flow.send(Err(ended)).await;
                }
                result = feed.run(request.into_inner()) => {
                    if let Err(status) = result {
                        // Nobody listens any more if this fails.
                        let _ = flow.send(Err(status)).await;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn close(
        &self,
        request: Request<wire::CloseRequest>,
    ) -> Result<Response<wire::CloseReply>, Status> {
        let caller = Caller::of(&request)?;
        let wire::CloseRequest { reason, requeue } = request.into_inner();
        let act = caller.act("take the site down", "site", &reason);
        self.answered(Event::Close { reason, requeue }, act).await?;
        let look = move |view: View<'_>| {
            let mut reasons = Reasons::default();
            let mut of = |states: &[JobState]| -> Vec<wire::Job> {
                let jobs = view.core.jobs().filter(|j| states.contains(&j.state));
                jobs.map(|j| redact(listed_to(j, view, Detail::Brief, &mut reasons), &caller, view.core))
                    .collect()
            };
            let (ended, mut saved) =
                (of(&[JobState::Stopping]), of(&[JobState::Starting, JobState::Suspending]));
            if requeue {
                saved.extend(of(&[JobState::Running]));
            }
            let waits = |j: &&Job| matches!(j.state, JobState::Pending | JobState::Held);
            let waiting = u32::try_from(view.core.jobs().filter(waits).count()).unwrap_or(u32::MAX);
            wire::CloseReply { ended, saved, waiting }
        };
        Ok(Response::new(self.actor.query(look).await?))
    }

    async fn list_nodes(
        &self,
        request: Request<wire::ListNodesRequest>,
    ) -> Result<Response<wire::ListNodesReply>, Status> {
        let caller = Caller::of(&request)?;
        let look = move |view: View<'_>| {
            let mut nodes = nodes_to(view);
            if caller.only_own() && view.core.policy().private_queue {
                let sees =
                    |id: &u64| view.core.job(JobId(*id)).is_some_and(|job| caller.sees(&job.spec.user));
                nodes.iter_mut().for_each(|node| node.jobs.retain(sees));
            }
            nodes
        };
        let nodes = self.actor.query(look).await?;
        Ok(Response::new(wire::ListNodesReply { nodes }))
    }

    async fn cordon_node(
        &self,
        request: Request<wire::CordonNodeRequest>,
    ) -> Result<Response<wire::Node>, Status> {
        let caller = Caller::of(&request)?;
        let wire::CordonNodeRequest { node_id, cordon, reason, drain, validated } = request.into_inner();
        let reason: String = reason.chars().take(200).collect();
        let node = NodeId(node_id);
        let did = match (drain, cordon) {
            _ if validated => "validate",
            (true, _) => "drain",
            (false, true) => "cordon",
            (false, false) => "uncordon",
        };
        let act = caller.act(did, node, &reason);
        if validated {
            let fails = |check: &&wire::Check| check.state == "critical" && !check.is_past;
            let look = move |view: View<'_>| {
                let checks = view.checks.get(&node).into_iter().flatten();
                (view.now.unix_ms, checks.filter(fails).map(|check| check.name.clone()).collect())
            };
            let (now, still) = self.actor.query(look).await?;
            let event = match cordon {
                true => Event::Checked { node, check: "validation".into(), failed: Some((reason, now)) },
                false => Event::Validated { node, still },
            };
            self.answered(event, act).await?;
        } else if drain {
            // A maintenance window without an end: jobs that can give way go on elsewhere.
            let from_unix_ms = self.actor.query(|view| view.now.unix_ms).await?;
            let until_unix_ms = from_unix_ms + DRAIN_MS;
            let nodes = BTreeSet::from([node]);
            let window =
                Maintenance { id: 0, nodes, from_unix_ms, until_unix_ms, reason, team: String::new() };
            self.maintain(window, act).await?;
        } else {
            self.answered(Event::Cordon { node, cordon, reason }, act).await?;
        }
        if !cordon && !validated {
            self.end_drains(node).await?;
        }
        let nodes = self.actor.query(nodes_to).await?;
        let node = nodes.into_iter().find(|n| n.node_id == node_id);
        node.map(Response::new)
            .ok_or_else(|| convert::status(ErrorKind::NotFound, format!("no node n{node_id}")))
    }

    async fn remove_node(
        &self,
        request: Request<wire::RemoveNodeRequest>,
    ) -> Result<Response<wire::ListNodesReply>, Status> {
        let caller = Caller::of(&request)?;
        let node = NodeId(request.into_inner().node_id);
        self.answered(Event::RemoveNode { node }, caller.act("remove", node, "")).await?;
        self.end_drains(node).await?;
        let nodes = self.actor.query(nodes_to).await?;
        Ok(Response::new(wire::ListNodesReply { nodes }))
    }

    async fn declare_node_off(
        &self,
        request: Request<wire::DeclareNodeOffRequest>,
    ) -> Result<Response<wire::ListNodesReply>, Status> {
        let caller = Caller::of(&request)?;
        let node = NodeId(request.into_inner().node_id);
        if self.actor.query(move |view| view.core.node(node).is_some_and(|node| node.responds())).await? {
            let message = format!(
                "cannot declare {node} off: it still sends heartbeats; power it off and try again in a few seconds, \
                 or use `ff node drain {node}`"
            );
            return Err(convert::status(ErrorKind::InvalidArgument, message));
        }
        self.answered(Event::Fenced { node, by: "an operator".into() }, caller.act("off", node, "")).await?;
        Ok(Response::new(wire::ListNodesReply { nodes: self.actor.query(nodes_to).await? }))
    }

    async fn list_maintenance(
        &self,
        _: Request<wire::ListMaintenanceRequest>,
    ) -> Result<Response<wire::ListMaintenanceReply>, Status> {
        self.windows().await
    }

    async fn maintain(
        &self,
        request: Request<wire::Maintenance>,
    ) -> Result<Response<wire::Maintenance>, Status> {
        let caller = Caller::of(&request)?;
        let wire::Maintenance { node_ids, from_unix_ms, until_unix_ms, reason, team, .. } =
            request.into_inner();
        if node_ids.is_empty() {
            return Err(convert::status(
                ErrorKind::InvalidArgument,
                "a maintenance window needs at least one node",
            ));
        }
        let nodes: BTreeSet<NodeId> = node_ids.into_iter().map(NodeId).collect();
        let reason: String = reason.chars().take(200).collect();
        let action = if team.is_empty() { "plan maintenance" } else { "reserve" };
        let window = Maintenance { id: 0, nodes, from_unix_ms, until_unix_ms, reason, team };
        let act = caller.act(action, described(&window), &window.reason);
        Service::maintain(self, window, act).await.map(|w| Response::new(window_to(&w)))
    }

    async fn reserve_nodes(
        &self,
        request: Request<wire::Maintenance>,
    ) -> Result<Response<wire::Maintenance>, Status> {
        Scheduler::maintain(self, request).await
    }

    async fn cancel_maintenance(
        &self,
        request: Request<wire::CancelMaintenanceRequest>,
    ) -> Result<Response<wire::ListMaintenanceReply>, Status> {
        let caller = Caller::of(&request)?;
        let id = request.into_inner().id;
        let found = self.actor.query(move |view| view.core.maintenance().find(|w| w.id == id).map(described));
        let act = caller.act("drop maintenance", found.await?.unwrap_or(format!("window {id}")), "");
        self.answered(Event::CancelMaintenance { id }, act).await?;
        self.windows().await
    }

    async fn accounts(
        &self,
        request: Request<wire::AccountsRequest>,
    ) -> Result<Response<wire::AccountsReply>, Status> {
        let caller = Caller::of(&request)?;
        let mut request = request.into_inner();
        restrict_to_own_usage(&caller, &mut request.user)?;
        let look = move |view: View<'_>| {
            let only = match request.job.as_str() {
                "" => None,
                wanted => Some(Selection::find_for_status(view.core, wanted, &caller)?),
            };
            Ok::<_, Status>(crate::accounting::report(&request, only.as_ref().map(Selection::jobs), view))
        };
        Ok(Response::new(self.actor.query(look).await??))
    }

    async fn policy(
        &self,
        request: Request<wire::PolicyRequest>,
    ) -> Result<Response<wire::PolicyReply>, Status> {
        let caller = Caller::of(&request)?;
        let file = self.policy_file.clone();
        if request.into_inner().reload {
            let path = file.clone().ok_or_else(|| {
                let what = "cannot reload the policy: this scheduler was started without a \
                     configuration file";
                convert::status(ErrorKind::Unsupported, what)
            })?;
            let (over, check_file) = (self.policy_over.clone(), self.check_file);
            let load =
                move || check_file(&path).and_then(|()| crate::config::load_policy(&path, over.as_deref()));
            let read = tokio::task::spawn_blocking(load).await;
            let policy =
                read.map_err(|e| convert::status(ErrorKind::Internal, e.to_string()))?.map_err(|e| {
                    convert::status(
                        ErrorKind::InvalidArgument,
                        format!("{e}; the current policy is unchanged"),
                    )
                })?;
            let act = caller.act("read the policy again", "site", "");
            self.answered(Event::Configure(Box::new(policy)), act).await?;
            tracing::info!("reloaded the policy");
        }
        let policy = self.actor.query(|view| serde_json::to_string(view.core.policy())).await?;
        let policy = policy.map_err(|e| convert::status(ErrorKind::Internal, e.to_string()))?;
        let mut file = file.map(|f| f.display().to_string()).unwrap_or_default();
        if let Some(over) = self.policy_over.as_ref().filter(|over| over.exists()) {
            file += &format!(", overridden by {}", over.display());
        }
        Ok(Response::new(wire::PolicyReply { policy, file }))
    }

    async fn create_token(
        &self,
        request: Request<wire::CreateTokenRequest>,
    ) -> Result<Response<wire::CreateTokenReply>, Status> {
        let caller = Caller::of(&request)?;
        let request = request.into_inner();
        let role = Role::from_wire(request.role()).ok_or_else(|| {
            convert::status(ErrorKind::InvalidArgument, "cannot create a token without a role")
        })?;
        let secret = fresh();
        let act = caller.act("create", "", format!("for {}, {}", request.user, role.name()));
        let wish = TokenRequest::Create(New {
            kind: Kind::Person,
            user: request.user,
            role,
            runs_as: request.runs_as.map(|who| (who.uid, who.gid)),
            hash: self.gate.hash(&secret),
            made_by: caller.user,
            lasts: Duration::from_millis(request.lasts_ms),
            opened_by: 0,
        });
        let token = self.actor.people(wish, act).await?;
        self.accounts.record(&token).await;
        Ok(Response::new(wire::CreateTokenReply {
            token: Some(token.to_wire()),
            secret: self.gate.hand_out(&secret),
        }))
    }

    async fn list_tokens(
        &self,
        request: Request<wire::ListTokensRequest>,
    ) -> Result<Response<wire::ListTokensReply>, Status> {
        let all = request.into_inner().all;
        let now = self.actor.query(|view| view.now.unix_ms).await?;
        let people = self.gate.people();
        let shown = people.tokens().filter(|t| all || (t.kind == Kind::Person && t.is_alive(now)));
        Ok(Response::new(wire::ListTokensReply { tokens: shown.map(|token| token.to_wire()).collect() }))
    }

    async fn revoke_token(
        &self,
        request: Request<wire::RevokeTokenRequest>,
    ) -> Result<Response<wire::Token>, Status> {
        let caller = Caller::of(&request)?;
        let id = request.into_inner().id;
        let token = self.actor.people(TokenRequest::Revoke(id), caller.act("revoke", "", "")).await?;
        Ok(Response::new(token.to_wire()))
    }

    async fn renew_token(
        &self,
        request: Request<wire::RenewTokenRequest>,
    ) -> Result<Response<wire::Token>, Status> {
        let caller = Caller::of(&request)?;
        let wire::RenewTokenRequest { id, lasts_ms } = request.into_inner();
        let act = caller.act("renew", "", "");
        let renewal =
            TokenRequest::Renew { id, lasts: Duration::from_millis(lasts_ms), caller: caller.token };
        Ok(Response::new(self.actor.people(renewal, act).await?.to_wire()))
    }

    async fn user_access(
        &self,
        request: Request<wire::UserAccessRequest>,
    ) -> Result<Response<wire::UserAccessReply>, Status> {
        use wire::user_access_request::Change;
        let caller = Caller::of(&request)?;
        if let Some(change) = request.into_inner().change {
            let act = match &change {
                Change::UnixAuth(is_on) => {
                    caller.act(if *is_on { "enable" } else { "disable" }, "unix-auth", "")
                }
                Change::Revoke(user) => caller.act("revoke", user, ""),
                Change::Restore(user) => caller.act("restore", user, ""),
            };
            self.actor.change_access(change, act).await?;
        }
        Ok(Response::new(self.gate.people().access.to_wire()))
    }

    async fn get_health(
        &self,
        _: Request<wire::GetHealthRequest>,
    ) -> Result<Response<wire::GetHealthReply>, Status> {
        let health = health::current(self.health.as_ref()).await?;
        Ok(Response::new(wire::GetHealthReply { damaged_files: Vec::new(), ..health }))
    }

    async fn audit(
        &self,
        request: Request<wire::AuditRequest>,
    ) -> Result<Response<wire::AuditReply>, Status> {
        let caller = Caller::of(&request)?;
        let wire::AuditRequest { about, before, most } = request.into_inner();
        let most = if most == 0 { 100 } else { most.min(MOST_ACTS) };
        let look = move |view: View<'_>| {
            let acts = view.audit.newest(&about, before, |act| caller.sees_act(act));
            acts.take(most as usize).map(|act| act.to_wire()).collect()
        };
        Ok(Response::new(wire::AuditReply { acts: self.actor.query(look).await? }))
    }

    async fn get_file_key(
        &self,
        request: Request<wire::GetFileKeyRequest>,
    ) -> Result<Response<wire::GetFileKeyReply>, Status> {
        let token = Caller::of(&request)?.token.ok_or_else(|| {
            convert::status(ErrorKind::InvalidArgument, "the cluster secret needs no key: use it directly")
        })?;
        let key = self.gate.keys()?.for_token(&token, self.accounts.groups(&token).await).await?;
        // A revocation in the meantime may have missed the new key.
        self.gate.people().revalidate(&token, crate::actor::now().unix_ms)?;
        Ok(Response::new(wire::GetFileKeyReply { key }))
    }

    async fn open_page(
        &self,
        request: Request<wire::OpenPageRequest>,
    ) -> Result<Response<wire::OpenPageReply>, Status> {
        let caller = Caller::of(&request)?;
        let page = self.page.as_ref();
        let address = page.map(|page| page.address()).unwrap_or_default();
        let fingerprint = page.map(|page| page.fingerprint()).unwrap_or_default();
        if address.is_empty() || !request.into_inner().enter {
            return Ok(Response::new(wire::OpenPageReply { address, entry: String::new(), fingerprint }));
        }
        let entry = fresh();
        let wish = caller.entry(self.gate.hash(&entry));
        self.actor.people(wish, caller.act("open the page", "page", "")).await?;
        Ok(Response::new(wire::OpenPageReply { address, entry: format!("/#{entry}"), fingerprint }))
    }
}

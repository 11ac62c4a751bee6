//! The one task that owns the core.

use crate::auth::{AccountUpdate, Audit, AuditEntry, JobTokens, Refused, Token, TokenRequest, Tokens};
use crate::convert::{self, Said, SaidPhase};
use crate::diagnoses::{Diagnoses, Task};
use crate::events::EventLog;
use crate::goodput::Goodput;
use crate::journal::{Checkpoint, Fact, Journal};
use crate::logs::JobLogs;
use crate::metrics::Counts;
use crate::notify::Notifier;
use crate::refused_copies::RefusedCopies;
use crate::shares::wait_for_turn;
use crate::signals;
use crate::stacks::Stacks;
use crate::usage::LiveUsage;
use firefly_proto::scheduler as wire;
use firefly_types::{AttemptEpoch, JobId};
use firefly_types::{ClusterSecret, NodeId, clock};
use scheduler_core::{Answer, Core, Decision, Event, NodeInfo, Now, RankReport, Record, Reported, Stage};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Events that share one commit. Whoever asks waits for one of these: with fewer, submits wait for the disk instead.
const BATCH: usize = 32;
/// Looks that wait at most, before whoever asks has to.
const LOOKS: usize = 1024;
/// Queries yield to commands after this time, so that they cannot delay the heartbeats of nodes.
const MAX_QUERY_TIME: Duration = Duration::from_millis(100);
/// An event about more jobs takes long enough to delay others.
const MIN_BULK_JOBS: usize = 100;
/// Time passes for the core this often.
const TICK: Duration = Duration::from_millis(250);

/// What each node's checks have found last. Its agent tells it again.
pub(crate) type Checks = HashMap<NodeId, Vec<wire::Check>>;

/// The features that each node lacks, with the cause. They are not stored, because each registration repeats them.
pub(crate) type Unavailable = HashMap<NodeId, Vec<(String, String)>>;

/// Orders on their way to one node.
pub(crate) type Orders = mpsc::Sender<Result<wire::AgentOrder, tonic::Status>>;

/// The state, for a look at it.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) core: &'a Core,
    /// Where jobs last saved.
    pub(crate) checkpoints: &'a HashMap<JobId, Checkpoint>,
    /// The latest attempt of each job that has used `$FIREFLY_CONTROL`. Agents report it again after a restart.
    pub(crate) control_users: &'a HashMap<JobId, AttemptEpoch>,
    pub(crate) diagnoses: &'a Diagnoses,
    pub(crate) goodput: &'a Goodput,
    pub(crate) uses: &'a LiveUsage,
    pub(crate) checks: &'a Checks,
    pub(crate) unavailable: &'a Unavailable,
    pub(crate) refused_copies: &'a RefusedCopies,
    pub(crate) audit: &'a Audit,
    pub(crate) now: Now,
}

/// A look at the state.
pub(crate) type Look = Box<dyn FnOnce(View<'_>) + Send>;

/// What the actor is asked.
#[allow(clippy::large_enum_variant, reason = "as events are")]
pub(crate) enum Command {
    /// A person's event, and what is to be remembered of it if it is not refused.
    Event(Event, Option<AuditEntry>, oneshot::Sender<Answer>),
    /// A change of the tokens.
    Tokens(TokenRequest, AuditEntry, oneshot::Sender<Result<Arc<Token>, Refused>>),
    /// A change of the users' access.
    Access(wire::user_access_request::Change, AuditEntry, oneshot::Sender<Result<(), Refused>>),
    /// Changes that lookups of Unix accounts have found.
    Accounts(Vec<AccountUpdate>, oneshot::Sender<Result<(), Refused>>),
    /// A node has connected.
    Attach {
        session: Session,
        info: NodeInfo,
        inventory: Vec<(RankReport, Said)>,
        /// The newest job that it remembers.
        last: JobId,
        orders: Orders,
    },
    /// A node's stream has ended.
    Detach(Session),
    /// News from a node.
    Report(Session, RankReport, Said),
    /// What a rank uses now.
    Used(wire::RankReport),
    /// The samples of a node's ranks.
    Activities(Session, wire::Activities),
    /// The features that a node lacks.
    Unavailable(NodeId, Vec<(String, String)>),
    /// Why an agent is refused under a node's ID; `None` once it is accepted.
    RefusedCopy(NodeId, Option<String>),
    /// What the checks of a node have found, and the request that they answer.
    Checks(Session, Vec<wire::Check>, u64),
    /// Something for a node, if it is connected.
    Order(NodeId, wire::AgentOrder),
    /// Something that a person did, and that is no event of the core.
    Note(AuditEntry),
    /// A sign of life, to be answered.
    Ping(Session, u64),
}

/// One stream of one node.
#[derive(Clone, Debug)]
pub(crate) struct Session {
    pub(crate) node: NodeId,
    pub(crate) number: u64,
    /// Ends the stream.
    pub(crate) close: CancellationToken,
}

/// Access to the actor.
#[derive(Clone)]
pub(crate) struct Handle {
    commands: mpsc::Sender<Command>,
    looks: mpsc::Sender<Look>,
    /// Held during an event about many jobs. One at a time, so that the heartbeats of nodes pass between them.
    bulk_turn: Arc<tokio::sync::Mutex<()>>,
    /// Grows with every batch that may have changed something.
    pub(crate) changed: watch::Receiver<u64>,
}

impl Handle {
    pub(crate) async fn send(&self, command: Command) -> Result<(), tonic::Status> {
        self.commands.send(command).await.map_err(|_| gone())
    }

    /// `act`: what this is to whoever wants to know who did it.
    pub(crate) async fn event(&self, event: Event, act: Option<AuditEntry>) -> Result<Answer, tonic::Status> {
        let is_bulk = match &event {
            Event::Each(events) => events.len() > MIN_BULK_JOBS,
            Event::Submit { spec, .. } => {
                spec.array as usize > MIN_BULK_JOBS || !spec.array_numbers.is_empty()
            }
            _ => false,
        };
        let _share = wait_for_turn().await;
        let _turn = if is_bulk { Some(self.bulk_turn.lock().await) } else { None };
        let (reply, answer) = oneshot::channel();
        self.send(Command::Event(event, act, reply)).await?;
        answer.await.map_err(|_| gone())
    }

    /// Changes the tokens; returns the one that it was about.
    pub(crate) async fn people(
        &self,
        wish: TokenRequest,
        act: AuditEntry,
    ) -> Result<Arc<Token>, tonic::Status> {
        let (reply, answer) = oneshot::channel();
        self.send(Command::Tokens(wish, act, reply)).await?;
        Ok(answer.await.map_err(|_| gone())??)
    }

    pub(crate) async fn change_access(
        &self,
        change: wire::user_access_request::Change,
        act: AuditEntry,
    ) -> Result<(), tonic::Status> {
        let (reply, answer) = oneshot::channel();
        self.send(Command::Access(change, act, reply)).await?;
        Ok(answer.await.map_err(|_| gone())??)
    }

    pub(crate) async fn update_accounts(&self, updates: Vec<AccountUpdate>) -> Result<(), tonic::Status> {
        let (reply, answer) = oneshot::channel();
        self.send(Command::Accounts(updates, reply)).await?;
        Ok(answer.await.map_err(|_| gone())??)
    }

    /// A look at the state as it is durable, with everything that anybody has been told. It goes before all that waits to be
    /// done: who asks is not to wait for a crowd that submits.
    pub(crate) async fn query<T: Send + 'static>(
        &self,
        look: impl FnOnce(View<'_>) -> T + Send + 'static,
    ) -> Result<T, tonic::Status> {
        let _share = wait_for_turn().await;
        let (reply, answer) = oneshot::channel();
        let look = move |view: View<'_>| {
            // Whoever asked may have gone.
            let _ = reply.send(look(view));
        };
        self.looks.send(Box::new(look)).await.map_err(|_| gone())?;
        answer.await.map_err(|_| gone())
    }
}

fn gone() -> tonic::Status {
    convert::status(firefly_types::ErrorKind::Unavailable, "the scheduler is shutting down: try again")
}

/// Now, on both clocks.
pub(crate) fn now() -> Now {
    Now { mono: clock::boottime(), unix_ms: clock::unix_ms() }
}

/// What the actor drives.
pub(crate) struct State {
    pub(crate) core: Core,
    pub(crate) journal: Journal,
    pub(crate) checkpoints: HashMap<JobId, Checkpoint>,
    pub(crate) stacks: Stacks,
    pub(crate) control_users: HashMap<JobId, AttemptEpoch>,
    pub(crate) diagnoses: Diagnoses,
    pub(crate) goodput: Goodput,
    pub(crate) uses: LiveUsage,
    pub(crate) checks: Checks,
    pub(crate) unavailable: Unavailable,
    pub(crate) refused_copies: RefusedCopies,
    pub(crate) events: EventLog,
    pub(crate) logs: Arc<JobLogs>,
    pub(crate) secret: ClusterSecret,
    pub(crate) audit: Audit,
    pub(crate) counts: Arc<Counts>,
    pub(crate) job_tokens: JobTokens,
    pub(crate) notifier: Notifier,
    /// The tokens as they are durable.
    pub(crate) people: watch::Sender<Arc<Tokens>>,
}

struct Actor {
    state: State,
    /// The tokens with what is being made durable.
    people: Arc<Tokens>,
    sessions: HashMap<NodeId, (Session, Orders)>,
    /// The last event was a report after which others were to follow.
    undecided: bool,
}

/// Effects of a batch, in order, held back until its records are durable.
enum Effect {
    Decision(Decision),
    Answer(oneshot::Sender<Answer>, Answer),
    Tokens(Arc<Tokens>, oneshot::Sender<Result<Arc<Token>, Refused>>, Arc<Token>),
    Access(Arc<Tokens>, oneshot::Sender<Result<(), Refused>>),
    Pong(Session, u64),
    /// A job that requests notifications has changed.
    Notify(JobId),
    Incident(JobId, wire::Incident),
}

/// Starts the actor. It ends when `stop` fires, and fires it itself when the journal fails.
pub(crate) fn spawn(state: State, stop: CancellationToken) -> (Handle, tokio::task::JoinHandle<()>) {
    let (commands, mut inbox) = mpsc::channel(4096);
    let (looks, mut asked) = mpsc::channel::<Look>(LOOKS);
    let (changes, changed) = watch::channel(0);
    let people = state.people.borrow().clone();
    let mut actor = Actor { state, people, sessions: HashMap::new(), undecided: false };
    let task = tokio::spawn(without_blocking_the_runtime(async move {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut batch = Vec::with_capacity(BATCH);
        loop {
            // Between two batches all that is in memory is durable. Those who ask meanwhile have their turn after the next:
            // however many they are, others get something done.
            let deadline = Instant::now() + MAX_QUERY_TIME;
            for _ in (0..asked.len()).take_while(|_| Instant::now() < deadline) {
                if let Ok(look) = asked.try_recv() {
                    look(actor.view());
                }
            }
            let (mut facts, mut effects) = (Vec::new(), Vec::new());
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                _ = tick.tick() => {
                    let tasks = actor.state.diagnoses.tick(&actor.state.core, now());
                    actor.diagnosed(tasks, &mut facts, &mut effects);
                    actor.step(Event::Tick, &mut facts, &mut effects);
                }
                n = inbox.recv_many(&mut batch, BATCH) => {
                    if n == 0 {
                        break;
                    }
                    let mut left = batch.len();
                    for command in batch.drain(..) {
                        left -= 1;
                        actor.take(command, left > 0, &mut facts, &mut effects);
                    }
                    if std::mem::take(&mut actor.undecided) {
                        actor.step(Event::Tick, &mut facts, &mut effects);
                    }
                }
                // Nothing else is to be done.
                Some(look) = asked.recv() => {
                    look(actor.view());
                    continue;
                }
            }
            facts.extend(actor.state.goodput.take_updates(now().unix_ms).into_iter().map(Fact::Goodput));
            actor.state.events.turn(&actor.state.core, now());
            // The default of a new cluster is stored with its first record, so an unused store stays empty.
            if !facts.is_empty() && actor.state.journal.is_empty() {
                facts.push(Fact::Access(actor.people.access.clone()));
            }
            if !facts.is_empty()
                && let Err(error) = actor.state.journal.commit(facts).await
            {
                // What is in memory is ahead of what is durable: going on would break promises,
                // starting again will not.
                tracing::error!(%error, "the scheduler is stopping because it cannot write its journal");
                stop.cancel();
                break;
            }
            for effect in effects {
                actor.effect(effect);
            }
            changes.send_modify(|n| *n += 1);
        }
        for (session, _) in actor.sessions.into_values() {
            session.close.cancel();
        }
    }));
    (Handle { commands, looks, bulk_turn: Arc::default(), changed }, task)
}

/// One step can compute for seconds, as for a large array. A worker thread that is busy with it may be the one that polls the
/// sockets, and then keep-alive pings go unanswered.
async fn without_blocking_the_runtime(actor: impl Future<Output = ()>) {
    if tokio::runtime::Handle::current().runtime_flavor() != tokio::runtime::RuntimeFlavor::MultiThread {
        return actor.await;
    }
    let mut actor = std::pin::pin!(actor);
    std::future::poll_fn(|context| tokio::task::block_in_place(|| actor.as_mut().poll(context))).await;
}

impl Actor {
    fn step(&mut self, event: Event, facts: &mut Vec<Fact>, effects: &mut Vec<Effect>) -> Option<Answer> {
        let now = now();
        self.undecided = matches!(event, Event::Rank { more: true, .. });
        let noted = self.state.events.note(&event);
        let is_fence = matches!(event, Event::Fenced { .. } | Event::AttemptFenced { .. });
        let decisions = self.state.core.step(event, now);
        if is_fence {
            // Only a new registration shows which of the released ranks still run.
            let is_released = |node: &NodeId| self.state.core.node(*node).is_some_and(|node| !node.connected);
            self.sessions
                .extract_if(|node, _| is_released(node))
                .for_each(|(_, (session, _))| session.close.cancel());
        }
        if let Some(event) = noted {
            self.state.events.entry(now, event, &decisions);
        }
        self.check(&decisions);
        let mut answer = None;
        for decision in decisions {
            match decision {
                Decision::Persist(record) => {
                    self.state.counts.note(&record);
                    if let Record::Job(job) = &record {
                        self.state.job_tokens.update(job);
                        let tasks = self.state.diagnoses.job_changed(job, self.state.core.policy(), now);
                        self.diagnosed(tasks, facts, effects);
                        effects.extend((!job.spec.notify.is_empty()).then_some(Effect::Notify(job.id)));
                        self.state.goodput.job_changed(job, self.state.diagnoses.incidents(job.id));
                    }
                    if let Record::RemoveJob(id) = record {
                        self.state.goodput.job_removed(id);
                        effects.push(Effect::Decision(Decision::Persist(record.clone())));
                    }
                    facts.push(Fact::Core(record));
                }
                Decision::Answer(a) => answer = Some(a),
                other => effects.push(Effect::Decision(other)),
            }
        }
        answer
    }

    fn diagnosed(&mut self, tasks: Vec<Task>, facts: &mut Vec<Fact>, effects: &mut Vec<Effect>) {
        for task in tasks {
            match task {
                Task::Store(job, record) => facts.push(Fact::Diagnosis(job, record)),
                Task::Log(job, epoch, text) => {
                    effects.push(Effect::Decision(Decision::Note { job, epoch, text }))
                }
                Task::Notify(job, incident) => effects.push(Effect::Incident(job, incident)),
                Task::Event(event) => _ = self.step(event, facts, effects),
            }
        }
    }

    /// The cheap invariants, of the jobs that have changed. A bug of ours that shows here may be harmless, and
    /// a cluster without a scheduler is not: it is told, and the work goes on.
    fn check(&self, decisions: &[Decision]) {
        for decision in decisions {
            if let Decision::Persist(Record::Job(job)) = decision
                && let Err(bug) = self.state.core.check_job(job.id)
            {
                tracing::error!(%bug, "scheduler invariant violated; this is a bug, please report this line");
                debug_assert!(false, "{bug}");
            }
        }
    }

    /// `more`: other commands of the same batch follow.
    fn take(&mut self, command: Command, more: bool, facts: &mut Vec<Fact>, effects: &mut Vec<Effect>) {
        match command {
            Command::Event(event, act, reply) => {
                if let Err(refusal) = self.state.core.admit(&event) {
                    effects.push(Effect::Answer(reply, Answer::Refused(refusal)));
                } else if let Some(answer) = self.step(event, facts, effects) {
                    if let Some(act) = act {
                        self.note(act, &answer, facts);
                    }
                    effects.push(Effect::Answer(reply, answer));
                }
            }
            Command::Access(change, act, reply) => {
                match Arc::make_mut(&mut self.people).change_access(&change, now().unix_ms) {
                    Ok(ended) => {
                        facts.extend(ended.into_iter().filter_map(|(_, token)| token).map(Fact::Token));
                        facts.push(Fact::Access(self.people.access.clone()));
                        self.note(act, &Answer::Site, facts);
                        effects.push(Effect::Access(self.people.clone(), reply));
                    }
                    Err(refused) => _ = reply.send(Err(refused)),
                }
            }
            Command::Accounts(updates, reply) => {
                for update in updates {
                    let people = Arc::make_mut(&mut self.people);
                    let Some(ended) = people.update_account(&update, now().unix_ms) else { continue };
                    facts.extend(ended.into_iter().filter_map(|(_, token)| token).map(Fact::Token));
                    let (to, uid) = update.id;
                    tracing::info!(user = to, uid, "the account was deleted, so its credentials are revoked");
                    let (did, detail) = ("revoke".into(), format!("the account with UID {uid} was deleted"));
                    let act =
                        AuditEntry { user: "scheduler".into(), did, to, detail, ..AuditEntry::default() };
                    self.note(act, &Answer::Site, facts);
                }
                facts.push(Fact::Access(self.people.access.clone()));
                effects.push(Effect::Access(self.people.clone(), reply));
            }
            Command::Tokens(wish, act, reply) => {
                let mut people = (*self.people).clone();
                match people.step(wish, now().unix_ms) {
                    Ok((token, changes)) => {
                        let fact =
                            |(id, token): (u32, Option<_>)| token.map_or(Fact::RemoveToken(id), Fact::Token);
                        facts.extend(changes.into_iter().map(fact));
                        let to =
                            if act.to.is_empty() { format!("token {}", token.id) } else { act.to.clone() };
                        self.note(AuditEntry { to, ..act }, &Answer::Site, facts);
                        self.people = Arc::new(people);
                        effects.push(Effect::Tokens(self.people.clone(), reply, token));
                    }
                    // Whoever asked may have gone.
                    Err(refused) => _ = reply.send(Err(refused)),
                }
            }
            Command::Attach { session, info, inventory, last, orders } => {
                let node = session.node;
                if !self.state.core.has_numbered(last) {
                    self.step(Event::Remembered { last }, facts, effects);
                }
                if let Some((old, _)) = self.sessions.insert(node, (session, orders)) {
                    old.close.cancel();
                }
                // The node may have missed a change of a time limit.
                for (report, _) in &inventory {
                    let job = self.state.core.job(report.key.job);
                    if let Some(order) = job.and_then(|job| signals::time_left_order(job, report.key.rank)) {
                        self.send(node, order);
                    }
                }
                let mut reports = Vec::with_capacity(inventory.len());
                for (report, said) in inventory {
                    self.progress(&report, &said, facts, effects);
                    reports.extend(self.acknowledgement(node, &report, &said));
                    reports.push(report);
                }
                self.step(Event::Hello { node, info, inventory: reports }, facts, effects);
            }
            Command::Detach(session) => {
                if self.is_current(&session) {
                    self.sessions.remove(&session.node);
                    self.step(Event::Gone { node: session.node }, facts, effects);
                }
            }
            Command::Report(session, report, said) => {
                if self.is_current(&session) {
                    let node = session.node;
                    self.progress(&report, &said, facts, effects);
                    // Before the report: of an exit it says what kind it was.
                    if let Some(report) = self.acknowledgement(node, &report, &said) {
                        self.step(Event::Rank { node, report, more: true }, facts, effects);
                    }
                    self.step(Event::Rank { node, report, more }, facts, effects);
                }
            }
            Command::Used(report) => {
                if self.state.core.job(JobId(report.job_id)).is_some() {
                    self.state.uses.set(report);
                }
            }
            Command::Activities(session, activities) => self.activities(&session, &activities),
            Command::Unavailable(node, features) => _ = self.state.unavailable.insert(node, features),
            Command::RefusedCopy(node, problem) => self.state.refused_copies.set(node, problem, now().mono),
            Command::Checks(session, checks, request) => {
                if self.is_current(&session) {
                    self.checked(session.node, &checks, facts, effects);
                    self.state.checks.insert(session.node, checks);
                    let node = session.node;
                    if self.check_request(node) == Some(request) {
                        let check = scheduler_core::REQUESTED_CHECKS.into();
                        self.step(Event::Checked { node, check, failed: None }, facts, effects);
                    }
                }
            }
            Command::Order(node, order) => self.send(node, order),
            Command::Note(act) => self.note(act, &Answer::Site, facts),
            Command::Ping(session, sequence) => {
                if self.is_current(&session) {
                    self.step(Event::Beat { node: session.node }, facts, effects);
                    if let Some(request) = self.check_request(session.node) {
                        let order = Some(wire::agent_order::Order::RunChecks(wire::RunChecks { request }));
                        self.send(session.node, wire::AgentOrder { order });
                    }
                    effects.push(Effect::Pong(session, sequence));
                }
            }
        }
    }

    /// Passes on the samples of the ranks that the node has in their job's newest attempt.
    fn activities(&mut self, session: &Session, activities: &wire::Activities) {
        if !self.is_current(session) {
            return;
        }
        let now = now();
        for activity in &activities.ranks {
            let Some(job) = self.state.core.job(JobId(activity.job_id)) else { continue };
            let attempt = job.attempts.last().filter(|attempt| attempt.epoch.0 == activity.epoch);
            let slot = attempt.and_then(|attempt| attempt.ranks.get(activity.rank as usize));
            if slot.is_none_or(|slot| slot.node != session.node) {
                continue;
            }
            self.state.uses.progress.observe(activity);
            self.state.diagnoses.activity(activity, now);
            let incidents = self.state.diagnoses.incidents(job.id);
            if let Some(line) = self.state.goodput.observe(job, activity, incidents, now.unix_ms) {
                self.state.logs.note(job.id, job.epoch(), &line);
            }
        }
    }

    /// Remembers who did something, in the same commit as what came of it. What was refused did not happen.
    fn note(&mut self, mut act: AuditEntry, answer: &Answer, facts: &mut Vec<Fact>) {
        match answer {
            Answer::Refused(_) => return,
            // Before a submit nobody knew the job's number.
            Answer::Job(id) if act.to.is_empty() => act.to = id.to_string(),
            _ => {}
        }
        let (act, dropped) = self.state.audit.note(act, now().unix_ms);
        facts.push(Fact::Act(act));
        facts.extend(dropped.map(Fact::RemoveAct));
    }

    /// Passes on which checks of a node have failed or passed, as far as it is news.
    fn checked(
        &mut self,
        node: NodeId,
        checks: &[wire::Check],
        facts: &mut Vec<Fact>,
        effects: &mut Vec<Effect>,
    ) {
        for check in checks.iter().filter(|check| check.state != "unknown") {
            let failed = (check.state == "critical").then(|| (check.evidence.clone(), check.since_unix_ms));
            let since = failed.as_ref().map(|(_, since)| *since);
            if self.state.core.node(node).is_some_and(|node| node.heeds(&check.name, since)) {
                self.step(Event::Checked { node, check: check.name.clone(), failed }, facts, effects);
            }
        }
    }

    /// Passes on what user code has said of its steps, as far as it is news.
    fn progress(
        &mut self,
        report: &RankReport,
        said: &Said,
        facts: &mut Vec<Fact>,
        effects: &mut Vec<Effect>,
    ) {
        let (id, epoch) = (report.key.job, report.key.epoch);
        let Some(job) = self.state.core.job(id).filter(|j| j.epoch() == epoch) else { return };
        if said.uses_control {
            self.state.control_users.insert(id, epoch);
        }
        let known = job.attempt().map_or(0, |a| a.step);
        if !said.code_digests.is_empty() {
            let first = || Checkpoint::new(id, job.saved_step, String::new());
            let saved = self.state.checkpoints.entry(id).or_insert_with(first);
            if saved.code_digests != said.code_digests {
                saved.code_digests.clone_from(&said.code_digests);
                facts.push(Fact::Saved(saved.clone()));
            }
        }
        let policy = self.state.core.policy();
        self.state.diagnoses.set_obstacle(id, report.key.rank.0, said.obstacle.clone());
        if let Some(event) = self.state.diagnoses.rank_changed(job, report, said.stall.clone(), policy) {
            self.step(event, facts, effects);
        }
        if let Some((step, path)) = &said.saved {
            let code_digests =
                self.state.checkpoints.get(&id).map(|s| s.code_digests.clone()).unwrap_or_default();
            let saved = Checkpoint { job: id, step: *step, path: path.clone(), code_digests };
            if self.state.checkpoints.get(&id) != Some(&saved) {
                self.state.checkpoints.insert(id, saved.clone());
                facts.push(Fact::Saved(saved));
                self.step(Event::Progress { job: id, epoch, step: *step, saved: true }, facts, effects);
            }
        }
        if said.step > known {
            self.step(Event::Progress { job: id, epoch, step: said.step, saved: false }, facts, effects);
        }
    }

    /// The report by which a rank answers the request to give way, if that is news and the rank is
    /// not known to be over: then the core would take it for another one.
    fn acknowledgement(&self, node: NodeId, report: &RankReport, said: &Said) -> Option<RankReport> {
        let attempt = self.state.core.job(report.key.job)?.attempt()?;
        let suspend = attempt.suspend.as_ref().filter(|_| attempt.epoch == report.key.epoch)?;
        let slot = attempt.ranks.get(report.key.rank.0 as usize)?;
        if slot.node != node || !slot.state.is_live() {
            return None;
        }
        let state = match (said.phase, &said.saved) {
            // What it has saved has been told before.
            _ if said.leaves && attempt.stage == Stage::Suspending => Reported::Leaves,
            (SaidPhase::Saved, Some((step, _))) if suspend.saved.is_none() => Reported::Saved(*step),
            (SaidPhase::Saved | SaidPhase::Received, _) if !suspend.received => Reported::SuspendReceived,
            _ => return None,
        };
        Some(RankReport { state, ..report.clone() })
    }

    fn check_request(&self, node: NodeId) -> Option<u64> {
        self.state.core.node(node)?.check_request
    }

    fn is_current(&self, session: &Session) -> bool {
        self.sessions.get(&session.node).is_some_and(|(s, _)| s.number == session.number)
    }

    fn effect(&mut self, effect: Effect) {
        match effect {
            // Stopping a large array would create a log file for each of its jobs, only to repeat the job's reason.
            Effect::Decision(Decision::Note { job, .. })
                if self
                    .state
                    .core
                    .job(job)
                    .is_none_or(|job| job.attempts.is_empty() && job.spec.array as usize > MIN_BULK_JOBS) => {
            }
            Effect::Decision(Decision::Note { job, epoch, text }) => {
                self.state.logs.note(job, epoch, &text);
            }
            Effect::Decision(Decision::Order { node, order }) => {
                if let Some(order) = convert::order_to(order, self.view(), &self.state.secret) {
                    self.send(node, order);
                }
            }
            Effect::Decision(Decision::Persist(record)) => {
                if let Record::RemoveJob(id) = record {
                    self.state.checkpoints.remove(&id);
                    self.state.control_users.remove(&id);
                    self.state.diagnoses.remove(id);
                    self.state.uses.remove(id);
                    self.state.stacks.remove(id);
                    self.state.logs.remove(id);
                    self.state.notifier.remove(id);
                }
            }
            Effect::Notify(job) => self.state.notifier.observe(&self.state.core, job, &self.state.diagnoses),
            Effect::Incident(job, incident) => self.state.notifier.incident(&self.state.core, job, &incident),
            // Taken out in `step`.
            Effect::Decision(Decision::Answer(_)) => {}
            Effect::Answer(reply, answer) => {
                // Whoever asked may have gone.
                let _ = reply.send(answer);
            }
            Effect::Tokens(people, reply, token) => {
                self.state.people.send_replace(people);
                // As above.
                let _ = reply.send(Ok(token));
            }
            Effect::Access(people, reply) => {
                self.state.people.send_replace(people);
                let _ = reply.send(Ok(()));
            }
            Effect::Pong(session, sequence) => {
                if self.is_current(&session) {
                    let pong =
                        wire::agent_order::Order::Pong(wire::Pong { sequence, unix_ns: clock::unix_ns() });
                    self.send(session.node, wire::AgentOrder { order: Some(pong) });
                }
            }
        }
    }

    fn view(&self) -> View<'_> {
        View {
            core: &self.state.core,
            checkpoints: &self.state.checkpoints,
            control_users: &self.state.control_users,
            diagnoses: &self.state.diagnoses,
            goodput: &self.state.goodput,
            uses: &self.state.uses,
            checks: &self.state.checks,
            unavailable: &self.state.unavailable,
            refused_copies: &self.state.refused_copies,
            audit: &self.state.audit,
            now: now(),
        }
    }

    /// A node that does not take its orders loses its stream: its next hello brings all again.
    fn send(&mut self, node: NodeId, order: wire::AgentOrder) {
        if let Some((session, orders)) = self.sessions.get(&node)
            && orders.try_send(Ok(order)).is_err()
        {
            session.close.cancel();
        }
    }
}

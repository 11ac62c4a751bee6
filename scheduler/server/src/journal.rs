//! The core's records in the store, and what the daemon keeps beside them.
//!
//! ```text
//! scheduler/v1/job/     <id u64 BE> <part u16 BE>   JSON of the job, cut into parts
//! scheduler/v1/spec/    <id u64 BE> <part u16 BE>   JSON of the specification of an array's jobs
//! scheduler/v1/node/    <id u32 BE> <part u16 BE>   JSON of the node
//! scheduler/v1/account/ <day u32 BE> <user> 0 <group> <part u16 BE>
//!                                                   JSON of what removed jobs used
//! scheduler/v1/window/  <id u32 BE> <part u16 BE>   JSON of the maintenance window
//! scheduler/v1/saved/   <id u64 BE> <part u16 BE>   JSON of the job's last checkpoint
//! scheduler/v1/goodput/ <id u64 BE> <part u16 BE>   JSON of the job's goodput
//! scheduler/v1/goodput-day/ <day u32 BE> <user> 0 <group> <part u16 BE>
//!                                                   JSON of the goodput of removed jobs
//! scheduler/v1/diagnosis/<id u64 BE> <part u16 BE>  Protocol Buffers of the job's incidents and learnt times
//! scheduler/v1/number/  <part u16 BE>               JSON of the greatest number that a job had
//! scheduler/v1/token/   <id u32 BE> <part u16 BE>   JSON of what is kept of a person's token
//! scheduler/v1/users/   <part u16 BE>               JSON of the setting for Unix authentication, and the revoked users
//! scheduler/v1/act/     <number u64 BE> <part u16 BE>
//!                                                   JSON of something that somebody did
//! ```
//!
//! Jobs with thousands of ranks are larger than one value may be, hence the parts.

mod migrate;
mod shared_specs;
#[cfg(test)]
mod size_tests;

use self::shared_specs::{SharedRecord, SharedSpecs};
use crate::auth::{Access, AuditEntry, Kind, Token};
use crate::error::SchedulerError;
use crate::goodput::{GoodputUpdate, StoredGoodput};
use firefly_store::{Kv, StoreError, Txn};
use firefly_types::JobId;
use prost::Message;
use scheduler_core::{Job, Record, SKIPPED, SharedSpec};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

const JOB: &[u8] = b"scheduler/v1/job/";
const SPEC: &[u8] = b"scheduler/v1/spec/";
const NODE: &[u8] = b"scheduler/v1/node/";
const ACCOUNT: &[u8] = b"scheduler/v1/account/";
const WINDOW: &[u8] = b"scheduler/v1/window/";
const SAVED: &[u8] = b"scheduler/v1/saved/";
const GOODPUT: &[u8] = b"scheduler/v1/goodput/";
const GOODPUT_DAY: &[u8] = b"scheduler/v1/goodput-day/";
const DIAGNOSIS: &[u8] = b"scheduler/v1/diagnosis/";
const NUMBER: &[u8] = b"scheduler/v1/number/";
const TOKEN: &[u8] = b"scheduler/v1/token/";
const USERS: &[u8] = b"scheduler/v1/users/";
const ACT: &[u8] = b"scheduler/v1/act/";
/// Bytes of one part: half of what a value may have.
const PART_BYTES: usize = firefly_store::MAX_VALUE_BYTES / 2;
/// Bytes of one transaction: three quarters of what it may have.
const TXN_BYTES: usize = firefly_store::MAX_TXN_BYTES / 4 * 3;
/// Pairs read at a time while loading.
const PAGE: usize = 256;

/// Where a job last saved: the next attempt is told. The core only needs the step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checkpoint {
    pub(crate) job: JobId,
    pub(crate) step: u64,
    /// As the job said it; may be empty.
    pub(crate) path: String,
    /// The code that the job has run so far, as in `RankReport`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) code_digests: Vec<u32>,
}

impl Checkpoint {
    pub(crate) fn new(job: JobId, step: u64, path: String) -> Self {
        Self { job, step, path, code_digests: Vec::new() }
    }
}

/// One durable fact.
#[allow(clippy::large_enum_variant, reason = "they last for one commit")]
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Fact {
    Core(Record),
    Saved(Checkpoint),
    RemoveSaved(JobId),
    Goodput(GoodputUpdate),
    /// An empty record removes the stored one.
    Diagnosis(JobId, scheduler_diagnosis::Record),
    Token(Arc<Token>),
    RemoveToken(u32),
    Access(Access),
    Act(Arc<AuditEntry>),
    RemoveAct(u64),
}

/// What the journal held.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Loaded {
    pub(crate) records: Vec<Record>,
    pub(crate) checkpoints: HashMap<JobId, Checkpoint>,
    pub(crate) goodput: StoredGoodput,
    pub(crate) diagnoses: Vec<(JobId, scheduler_diagnosis::Record)>,
    pub(crate) tokens: Vec<Token>,
    pub(crate) access: Access,
    pub(crate) acts: Vec<AuditEntry>,
}

/// The records' store.
pub(crate) struct Journal {
    kv: Arc<dyn Kv>,
    /// Parts that each key has now, so that a shorter record removes what it no longer covers.
    parts: HashMap<Vec<u8>, usize>,
    specs: SharedSpecs,
}

/// The transaction that a commit is filling.
struct Batch {
    txn: Txn,
    bytes: usize,
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, StoreError> {
    serde_json::to_vec(value).map_err(|e| StoreError::Failed(format!("cannot encode a record: {e}")))
}

fn account_id(day: u32, user: &str, group: &str) -> Vec<u8> {
    [&day.to_be_bytes(), user.as_bytes(), b"\0", group.as_bytes()].concat()
}

fn spec_key(id: u64) -> Vec<u8> {
    [SPEC, &id.to_be_bytes()].concat()
}

impl Journal {
    /// Opens the journal and reads everything in it.
    pub(crate) fn load(kv: Arc<dyn Kv>) -> Result<(Self, Loaded), SchedulerError> {
        let (parts, specs) = Default::default();
        let (mut journal, mut loaded) = (Self { kv, parts, specs }, Loaded::default());
        // Specifications come before the jobs that refer to them.
        for prefix in [
            SPEC,
            ACCOUNT,
            ACT,
            DIAGNOSIS,
            GOODPUT,
            GOODPUT_DAY,
            JOB,
            NODE,
            NUMBER,
            SAVED,
            TOKEN,
            USERS,
            WINDOW,
        ] {
            let end = successor(prefix);
            let mut from = prefix.to_vec();
            // One record at a time, so that equal specifications are shared before the next one is read.
            let (mut record, mut bytes) = (Vec::new(), Vec::new());
            loop {
                // A new snapshot per page is sound: nobody else writes here.
                let page = journal.kv.begin().snapshot_range(&from, &end, PAGE)?;
                let Some((last, _)) = page.last() else { break };
                from.clone_from(last);
                from.push(0);
                for (key, value) in page {
                    let key = &key[..key.len().saturating_sub(2)];
                    if key != record {
                        journal.decode(&record, &std::mem::take(&mut bytes), &mut loaded)?;
                        record = key.to_vec();
                    }
                    bytes.extend(value);
                    *journal.parts.entry(record.clone()).or_default() += 1;
                }
            }
            journal.decode(&record, &bytes, &mut loaded)?;
        }
        migrate::jobs(&mut loaded.records, &loaded.tokens);
        Ok((journal, loaded))
    }

    /// Whether no scheduler has stored anything yet.
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Adds a stored record to `loaded`. An empty key stands for none.
    fn decode(&mut self, key: &[u8], value: &[u8], loaded: &mut Loaded) -> Result<(), SchedulerError> {
        let damaged = |cause: &dyn ToString| {
            SchedulerError::Damaged(format!("{}: {}", key.escape_ascii(), cause.to_string()))
        };
        let invalid = |error: serde_json::Error| damaged(&error);
        if let Some(id) = key.strip_prefix(SPEC) {
            let id = id.try_into().map_err(|error| damaged(&error))?;
            self.specs.insert(u64::from_be_bytes(id), serde_json::from_slice(value).map_err(invalid)?);
        } else if key.starts_with(SAVED) {
            let saved: Checkpoint = serde_json::from_slice(value).map_err(invalid)?;
            loaded.checkpoints.insert(saved.job, saved);
        } else if key.starts_with(GOODPUT) {
            loaded.goodput.jobs.push(serde_json::from_slice(value).map_err(invalid)?);
        } else if key.starts_with(GOODPUT_DAY) {
            loaded.goodput.archive.push(serde_json::from_slice(value).map_err(invalid)?);
        } else if let Some(id) = key.strip_prefix(DIAGNOSIS) {
            let id = JobId(u64::from_be_bytes(id.try_into().map_err(|error| damaged(&error))?));
            loaded.diagnoses.push((id, Message::decode(value).map_err(|error| damaged(&error))?));
        } else if key.starts_with(TOKEN) {
            loaded.tokens.push(serde_json::from_slice(value).map_err(invalid)?);
        } else if key == USERS {
            loaded.access = serde_json::from_slice(value).map_err(invalid)?;
        } else if key.starts_with(ACT) {
            loaded.acts.push(serde_json::from_slice(value).map_err(invalid)?);
        } else if value.starts_with(SharedRecord::PREFIX) {
            let SharedRecord::ArrayJob { spec, mut job } = serde_json::from_slice(value).map_err(invalid)?;
            job.spec =
                self.specs.link(job.id, spec).ok_or_else(|| damaged(&"its specification is missing"))?;
            loaded.records.push(Record::Job(job));
        } else if !key.is_empty() {
            let mut record = serde_json::from_slice(value).map_err(invalid)?;
            match (&mut record, loaded.records.last()) {
                (Record::Job(job), _) if job.spec.is_omitted() => {
                    return Err(damaged(&"it has no specification"));
                }
                (Record::Job(job), Some(Record::Job(last))) if job.spec == last.spec => {
                    job.spec = last.spec.clone()
                }
                _ => {}
            }
            loaded.records.push(record);
        }
        Ok(())
    }

    /// Makes the facts durable, all or none. Later ones of one key replace earlier ones.
    ///
    /// Only what no transaction can hold (thousands of jobs that are submitted or stopped at once) is cut into several.
    /// If the power fails between two of them, some of these jobs are as they were before; what runs is settled with the
    /// nodes, as after every restart.
    pub(crate) async fn commit(&mut self, facts: Vec<Fact>) -> Result<(), StoreError> {
        let mut latest: BTreeMap<Vec<u8>, Option<Fact>> = BTreeMap::new();
        for fact in facts {
            let (prefix, id) = match &fact {
                Fact::Core(Record::Job(job)) => (JOB, job.id.0.to_be_bytes().to_vec()),
                Fact::Core(Record::RemoveJob(id)) => {
                    latest.insert([SAVED, &id.0.to_be_bytes()].concat(), None);
                    latest.insert([DIAGNOSIS, &id.0.to_be_bytes()].concat(), None);
                    self.specs.unlink(*id);
                    (JOB, id.0.to_be_bytes().to_vec())
                }
                Fact::Core(Record::Node(node)) => (NODE, node.id.0.to_be_bytes().to_vec()),
                Fact::Core(Record::RemoveNode(id)) => (NODE, id.0.to_be_bytes().to_vec()),
                Fact::Core(Record::Account(a)) => (ACCOUNT, account_id(a.day, &a.user, &a.group)),
                Fact::Core(Record::Maintenance(window)) => (WINDOW, window.id.to_be_bytes().to_vec()),
                Fact::Core(Record::RemoveMaintenance(id)) => (WINDOW, id.to_be_bytes().to_vec()),
                Fact::Core(Record::Numbered(_)) => (NUMBER, Vec::new()),
                Fact::Saved(saved) => (SAVED, saved.job.0.to_be_bytes().to_vec()),
                Fact::RemoveSaved(id) => (SAVED, id.0.to_be_bytes().to_vec()),
                Fact::Goodput(GoodputUpdate::Job(record)) => (GOODPUT, record.job.0.to_be_bytes().to_vec()),
                Fact::Goodput(GoodputUpdate::RemoveJob(id)) => (GOODPUT, id.0.to_be_bytes().to_vec()),
                Fact::Goodput(GoodputUpdate::Archive(a)) => {
                    (GOODPUT_DAY, account_id(a.day, &a.user, &a.group))
                }
                Fact::Diagnosis(job, _) => (DIAGNOSIS, job.0.to_be_bytes().to_vec()),
                Fact::Token(token) => (TOKEN, token.id.to_be_bytes().to_vec()),
                Fact::RemoveToken(id) => (TOKEN, id.to_be_bytes().to_vec()),
                Fact::Access(_) => (USERS, Vec::new()),
                Fact::Act(act) => (ACT, act.number.to_be_bytes().to_vec()),
                Fact::RemoveAct(number) => (ACT, number.to_be_bytes().to_vec()),
            };
            let removes = matches!(
                fact,
                Fact::Core(Record::RemoveJob(_) | Record::RemoveNode(_) | Record::RemoveMaintenance(_))
                    | Fact::Goodput(GoodputUpdate::RemoveJob(_))
                    | Fact::RemoveSaved(_)
                    | Fact::RemoveToken(_)
                    | Fact::RemoveAct(_)
            );
            latest.insert([prefix, &id].concat(), (!removes).then_some(fact));
        }
        let mut batch = Batch { txn: self.kv.begin(), bytes: 0 };
        for (key, fact) in latest {
            let bytes = match fact {
                Some(Fact::Core(Record::Job(job))) => self.encode_job(job, &mut batch).await?,
                Some(Fact::Core(record)) => encode(&record)?,
                Some(Fact::Saved(saved)) => encode(&saved)?,
                Some(Fact::Goodput(GoodputUpdate::Job(record))) => encode(&record)?,
                Some(Fact::Goodput(GoodputUpdate::Archive(record))) => encode(&record)?,
                Some(Fact::Goodput(GoodputUpdate::RemoveJob(_))) => Vec::new(),
                Some(Fact::Diagnosis(_, record)) => record.encode_to_vec(),
                Some(Fact::Token(token)) => encode(&*token)?,
                Some(Fact::Access(access)) => encode(&access)?,
                Some(Fact::Act(act)) => encode(&*act)?,
                // What is removed has come as `None`.
                Some(Fact::RemoveSaved(_) | Fact::RemoveToken(_) | Fact::RemoveAct(_)) | None => Vec::new(),
            };
            self.put(key, &bytes, &mut batch).await?;
        }
        // Last, so that no stored job lacks its specification after a crash between two transactions.
        for id in self.specs.take_unused() {
            self.put(spec_key(id), &[], &mut batch).await?;
        }
        batch.txn.commit().await.map(|_| ())
    }

    /// A job's record. If it refers to a new specification, this writes that first.
    async fn encode_job(&mut self, mut job: Box<Job>, batch: &mut Batch) -> Result<Vec<u8>, StoreError> {
        if job.array.is_none() {
            self.specs.unlink(job.id);
            return encode(&Record::Job(job));
        }
        let spec = std::mem::replace(&mut job.spec, SharedSpec::omitted());
        let (id, is_new) = self.specs.id_of(&spec);
        if is_new {
            self.put(spec_key(id), &encode(&spec)?, batch).await?;
        }
        self.specs.link(job.id, id);
        encode(&SharedRecord::ArrayJob { spec: id, job })
    }

    /// Replaces a record, or removes it if `bytes` is empty. Commits the batch first if that is full.
    async fn put(&mut self, key: Vec<u8>, bytes: &[u8], batch: &mut Batch) -> Result<(), StoreError> {
        let part_key =
            |part: usize| [key.as_slice(), &u16::try_from(part).unwrap_or(u16::MAX).to_be_bytes()].concat();
        if batch.bytes > 0 && batch.bytes + bytes.len() > TXN_BYTES {
            std::mem::replace(batch, Batch { txn: self.kv.begin(), bytes: 0 }).txn.commit().await?;
        }
        // Keys and lengths take room as well.
        batch.bytes += bytes.len() + 2 * key.len() + 64;
        let mut count = 0;
        for part in bytes.chunks(PART_BYTES) {
            batch.txn.put(&part_key(count), part);
            count += 1;
        }
        for stale in count..self.parts.get(&key).copied().unwrap_or(0) {
            batch.txn.delete(&part_key(stale));
        }
        if count == 0 {
            self.parts.remove(&key);
        } else {
            self.parts.insert(key, count);
        }
        Ok(())
    }
}

/// Leaves numbers of jobs out: a store that has lost its newest changes may have given them, and agents know the jobs.
///
/// # Errors
/// If the store cannot be read or written.
pub async fn skip_numbers(kv: Arc<dyn Kv>) -> Result<(), SchedulerError> {
    let (mut journal, Loaded { records, .. }) = Journal::load(kv)?;
    let number = |record: &Record| match record {
        Record::Job(job) => Some(job.id),
        Record::Numbered(last) => Some(*last),
        _ => None,
    };
    let last = records.iter().filter_map(number).max().unwrap_or(JobId(0));
    journal.commit(vec![Fact::Core(Record::Numbered(JobId(last.0 + SKIPPED)))]).await?;
    Ok(())
}

/// The ID and the user of each user token in a store that is valid at this time.
///
/// # Errors
/// If the store cannot be read.
pub fn valid_tokens(kv: Arc<dyn Kv>, unix_ms: u64) -> Result<Vec<(u32, String)>, SchedulerError> {
    let tokens = Journal::load(kv)?.1.tokens.into_iter();
    let valid = tokens.filter(|token| token.kind == Kind::Person && token.is_alive(unix_ms));
    Ok(valid.map(|token| (token.id, token.user)).collect())
}

/// The first key after all that begin with `prefix`.
fn successor(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    // The prefixes end in '/', which has a successor.
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_store::MemKv;
    use firefly_types::{JobId, Nanos};
    use scheduler_core::{Answer, Core, Decision, Event, JobSpec, Now, Policy};

    fn submitted(nodes: u32, name: &str) -> Core {
        let mut core = Core::new(Policy::default());
        let spec = JobSpec {
            name: name.into(),
            command: vec!["x".into()],
            nodes,
            ranks_per_node: 1,
            env: [("A".to_owned(), "\u{1}".repeat(60_000))].into(),
            origin: Some(Default::default()),
            ..JobSpec::default()
        };
        let now = Now { mono: Nanos(1), unix_ms: 1 };
        let decisions = core.step(Event::Submit { spec, key: "k".into() }, now);
        assert!(matches!(decisions.last(), Some(Decision::Answer(Answer::Job(JobId(1))))));
        core
    }

    /// The durable part: what a restart makes anew (points on the monotonic clock) is left out.
    fn durable(records: &[Record]) -> Vec<Record> {
        serde_json::from_str(&serde_json::to_string(records).unwrap()).unwrap()
    }

    fn facts(records: Vec<Record>) -> Vec<Fact> {
        records.into_iter().map(Fact::Core).collect()
    }

    #[tokio::test]
    async fn records_come_back_whole_whatever_their_size() {
        let kv: Arc<dyn Kv> = Arc::new(MemKv::new());
        let (mut journal, loaded) = Journal::load(kv.clone()).unwrap();
        assert_eq!(loaded, Loaded::default());
        let core = submitted(1, "a");
        let saved = Checkpoint { code_digests: vec![5], ..Checkpoint::new(JobId(1), 7, "/ckpt/7".into()) };
        let mut first = facts(core.records());
        first.push(Fact::Saved(saved.clone()));
        let mut diagnosis = scheduler_diagnosis::Record::default();
        diagnosis.incidents.push(Default::default());
        first.push(Fact::Diagnosis(JobId(1), diagnosis.clone()));
        journal.commit(first).await.unwrap();
        let (_, back) = Journal::load(kv.clone()).unwrap();
        assert_eq!(back.records, durable(&core.records()));
        assert_eq!(back.checkpoints[&JobId(1)], saved);
        assert_eq!(back.diagnoses, [(JobId(1), diagnosis)]);
        // A record of several parts, then a short one in its place, then none.
        let mut large = core.records();
        if let Record::Job(job) = &mut large[0] {
            job.key = "k".repeat(3 * PART_BYTES);
        }
        journal.commit(facts(large.clone())).await.unwrap();
        assert_eq!(Journal::load(kv.clone()).unwrap().1.records, durable(&large));
        journal.commit(facts(core.records())).await.unwrap();
        assert_eq!(Journal::load(kv.clone()).unwrap().1.records, durable(&core.records()));
        journal.commit(vec![Fact::Core(Record::RemoveJob(JobId(1)))]).await.unwrap();
        assert_eq!(Journal::load(kv).unwrap().1, Loaded::default(), "its checkpoint goes with the job");
    }

    #[tokio::test]
    async fn tokens_and_acts_come_back_with_their_names_on_disk() {
        let kv: Arc<dyn Kv> = Arc::new(MemKv::new());
        let (mut journal, _) = Journal::load(kv.clone()).unwrap();
        // As releases write them: a name that changes makes what is stored unreadable.
        let token = r#"{"id":1,"kind":"person","user":"ann","role":"operator","runs_as":[7,8],"hash":"ab","made_unix_ms":1,"made_by":"root","expires_unix_ms":2,"revoked_unix_ms":0,"opened_by":0}"#;
        let act = r#"{"number":9,"unix_ms":1,"user":"ann","token":1,"from":"::1","did":"stop","to":"j1","owner":"bob","detail":"x"}"#;
        let token: Arc<Token> = Arc::new(serde_json::from_str(token).unwrap());
        let act: Arc<AuditEntry> = Arc::new(serde_json::from_str(act).unwrap());
        journal.commit(vec![Fact::Token(token.clone()), Fact::Act(act.clone())]).await.unwrap();
        let (_, back) = Journal::load(kv.clone()).unwrap();
        assert_eq!((&back.tokens[0], &back.acts[0]), (&*token, &*act));
        journal.commit(vec![Fact::RemoveToken(1), Fact::RemoveAct(9)]).await.unwrap();
        assert_eq!(Journal::load(kv).unwrap().1, Loaded::default());
    }

    #[tokio::test]
    async fn numbers_that_may_have_been_given_are_left_out() {
        let kv: Arc<dyn Kv> = Arc::new(MemKv::new());
        let (mut journal, _) = Journal::load(kv.clone()).unwrap();
        journal.commit(facts(submitted(1, "a").records())).await.unwrap();
        skip_numbers(kv.clone()).await.unwrap();
        let now = Now { mono: Nanos(1), unix_ms: 1 };
        let mut core = Core::restore(Policy::default(), Journal::load(kv).unwrap().1.records, now);
        let spec = JobSpec {
            name: "b".into(),
            command: vec!["x".into()],
            nodes: 1,
            ranks_per_node: 1,
            ..JobSpec::default()
        };
        let decisions = core.step(Event::Submit { spec, key: String::new() }, now);
        assert!(matches!(decisions.last(), Some(Decision::Answer(Answer::Job(JobId(1002))))));
    }

    #[tokio::test]
    async fn jobs_that_no_transaction_can_hold_are_all_kept() {
        let kv: Arc<dyn Kv> = Arc::new(MemKv::new());
        let mut core = Core::new(Policy::default());
        let env = [("A".to_owned(), "x".repeat(20_000))].into();
        let spec =
            JobSpec { command: vec!["x".into()], nodes: 1, ranks_per_node: 1, env, ..JobSpec::default() };
        for _ in 0..500 {
            core.step(
                Event::Submit { spec: spec.clone(), key: String::new() },
                Now { mono: Nanos(1), unix_ms: 1 },
            );
        }
        let (mut journal, _) = Journal::load(kv.clone()).unwrap();
        journal.commit(facts(core.records())).await.unwrap();
        assert_eq!(Journal::load(kv).unwrap().1.records.len(), 500);
    }
}

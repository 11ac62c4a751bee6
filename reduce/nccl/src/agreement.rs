//! How a communicator's ranks agree on their routes and form their ffreduce group, through NCCL's all-gather.
//!
//! This needs an offer (`offer.rs`), and follows the first collective, in which NCCL also blocks to connect. Once that has
//! ended, every rank is here, so a rank that stays silent lacks the library.

use crate::communicator::{Communicator, Group, drop_in_background};
use crate::log::log_once;
use crate::nccl::{self, IN_PROGRESS, NcclResult, SUCCESS};
use crate::policy::{Call, Kind, Mode, Route, Thresholds, UINT8, measured_results, setting};
use firefly_reduce::stream::acceptance::Accepted;
use firefly_reduce::stream::cuda::Gpu;
use firefly_reduce::stream::{Stream, Streams};
use firefly_reduce::{Config, MemoryStore, ReduceError, Store, StoreError};
use firefly_types::{ByteSize, ClusterSecret};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

/// The size of each rank's message.
const MESSAGE_BYTES: usize = 4096;
/// Changes with the messages, or with the route of any call.
const PROTOCOL: &str = concat!("ffnccl ", env!("CARGO_PKG_VERSION"));
const DEFAULT_TIMEOUT_SECONDS: u64 = 60;
const DEFAULT_FORCED_MIN_BYTES: u64 = 1 << 20;
const VERIFIED_CALLS: u32 = 20;
/// NCCL has no timeouts: the trainer's own apply.
const NO_TIMEOUT: Duration = Duration::from_hours(365 * 24);

/// Tells the processes of a communicator apart. Process ids repeat between containers.
static PROCESS: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(std::process::id()));

fn invalid(detail: String) -> ReduceError {
    ReduceError::Invalid { detail }
}

/// The route of a collective before the agreement. [`Route::FirstCall`] asks for the agreement.
pub(crate) fn first_route(communicator: &Communicator, stream: Stream) -> Route {
    let route = if communicator.size == 1 {
        Route::OneRank
    } else if let Err(route) = crate::offer::of(communicator.comm) {
        route
    } else {
        match Gpu::open(communicator.device) {
            Ok(gpu) => return if gpu.is_capturing(stream) { Route::Captured } else { Route::FirstCall },
            Err(error) => {
                log_once(format!("NCCL gets all calls: {error}"));
                Route::Unavailable
            }
        }
    };
    communicator.decide(Err(route));
    route
}

/// Runs the agreements of a batch's new communicators. `result` is that of the batch.
pub(crate) fn agree_all(new: &[(Arc<Communicator>, Stream)], result: NcclResult) -> Result<(), NcclResult> {
    // One thread that drives several ranks would wait for itself.
    let several_gpus = new.windows(2).any(|pair| pair[0].0.device != pair[1].0.device);
    for (communicator, stream) in new.iter().filter(|(communicator, _)| communicator.group.get().is_none()) {
        communicator.decide(if result == IN_PROGRESS {
            // The program relies on calls that never block, and NCCL enqueues their kernels later.
            Err(Route::NonBlocking)
        } else if several_gpus {
            Err(Route::SeveralGpus)
        } else {
            agree(communicator, *stream).map_err(|error| communicator.fail(&error))?
        });
    }
    Ok(())
}

/// Waits until NCCL has launched its calls and the stream is idle.
pub(crate) fn await_stream(
    communicator: &Communicator,
    gpu: &Gpu,
    stream: Stream,
    timeout: Option<Duration>,
) -> Result<(), ReduceError> {
    let start = Instant::now();
    let detail = loop {
        if communicator.is_closed() || communicator.failure().is_some() {
            return Err(ReduceError::Aborted { detail: "the communicator has failed or was aborted".into() });
        }
        match communicator.comm.state() {
            SUCCESS if gpu.is_idle(stream)? => return Ok(()),
            SUCCESS | IN_PROGRESS => {}
            code => break format!("NCCL has failed with error {code}"),
        }
        if let Some(timeout) = timeout.filter(|&timeout| start.elapsed() > timeout) {
            break format!("no answer within {timeout:?}");
        }
        std::thread::sleep((start.elapsed() / 8).min(Duration::from_millis(10)));
    };
    Err(ReduceError::System { detail })
}

#[derive(Serialize, Deserialize)]
struct Introduction {
    protocol: String,
    mode: Mode,
    node: String,
    process: u64,
}

#[derive(Serialize, Deserialize)]
struct Plan {
    thresholds: Thresholds,
    /// The transports with which the thresholds were measured.
    transport: Option<String>,
    /// Tells a job's communicators apart in errors and hang reports.
    name: String,
    secret: String,
}

/// Rank 0's decision. An error is the reason why NCCL gets all calls.
type Decision = Result<Plan, (Route, String)>;

struct Exchange<'a> {
    communicator: &'a Communicator,
    gpu: Gpu,
    stream: Stream,
    timeout: Duration,
    /// The connection details of all ranks, once this one has sent its own.
    cards: OnceCell<Result<MemoryStore, ReduceError>>,
}

impl Exchange<'_> {
    /// The messages of all ranks.
    fn all_gather<T: Serialize + DeserializeOwned>(&self, own: &T) -> Result<Vec<T>, ReduceError> {
        let text = serde_json::to_vec(own).expect("plain data");
        if text.len() > MESSAGE_BYTES {
            return Err(invalid(format!(
                "cannot send {} bytes of settings; shorten FIREFLY_REDUCE_TUNING",
                text.len()
            )));
        }
        let parse =
            |text: &[u8]| serde_json::from_slice(text).map_err(|_| "a rank sent other data".to_owned());
        let all = self.all_gather_bytes(text).map_err(|error| error.to_string());
        all.and_then(|all| all.chunks(MESSAGE_BYTES).map(parse).collect()).map_err(|cause| {
            invalid(format!(
                "rank {} cannot agree on routes with the other ranks: {cause}. Every rank needs the same \
                 libffnccl.so in LD_PRELOAD, or none",
                self.communicator.rank
            ))
        })
    }

    fn all_gather_bytes(&self, mut own: Vec<u8>) -> Result<Vec<u8>, ReduceError> {
        let Self { communicator, gpu, stream, timeout, .. } = *self;
        own.resize(MESSAGE_BYTES, b' ');
        let mut all = vec![0; MESSAGE_BYTES * communicator.size as usize];
        let buffer = gpu.allocate(all.len(), stream)?;
        let block = buffer.as_ptr().wrapping_add(MESSAGE_BYTES * communicator.rank as usize);
        // SAFETY: the block is inside the buffer.
        unsafe { gpu.copy(block, own.as_ptr(), MESSAGE_BYTES, stream) }?;
        let (input, output, comm) = (block.cast_const().cast(), buffer.as_ptr().cast(), communicator.comm);
        let call = Call {
            kind: Kind::AllGather,
            input,
            output,
            count: MESSAGE_BYTES,
            datatype: UINT8,
            op: None,
            comm,
            stream,
        };
        let code = call.forward();
        if !nccl::is_success(code) {
            return Err(ReduceError::System { detail: format!("ncclAllGather failed with error {code}") });
        }
        // Another rank may spend one timeout on a connection before it answers.
        await_stream(communicator, &gpu, stream, Some(2 * timeout))?;
        // SAFETY: both have this size.
        unsafe { gpu.copy(all.as_mut_ptr(), buffer.as_ptr(), all.len(), stream) }?;
        Ok(all)
    }

    /// Sends this rank's connection details, unless it has done so.
    fn cards(&self, key: &str, card: &str) -> Result<&MemoryStore, ReduceError> {
        let exchange = || {
            let store = MemoryStore::default();
            for (key, card) in self.all_gather(&(key.to_owned(), card.to_owned()))? {
                store.set(&key, card.as_bytes()).map_err(|error| invalid(error.to_string()))?;
            }
            Ok(store)
        };
        self.cards.get_or_init(exchange).as_ref().map_err(Clone::clone)
    }
}

/// With a secret, forming a group sets only one key.
impl Store for Exchange<'_> {
    fn set(&self, key: &str, value: &[u8]) -> Result<(), StoreError> {
        let cards = self.cards(key, &String::from_utf8_lossy(value));
        cards.map(drop).map_err(|error| StoreError::Failed(error.to_string()))
    }

    fn get(&self, key: &str, _: Duration) -> Result<Vec<u8>, StoreError> {
        self.cards("", "").map_err(|error| StoreError::Failed(error.to_string()))?.get(key, Duration::ZERO)
    }

    fn is_at_hand(&self) -> bool {
        true
    }
}

fn decide(ranks: &[Introduction], gpu: &Gpu, forced_min_bytes: u64) -> Decision {
    let first = &ranks[0];
    let mut processes: Vec<u64> = ranks.iter().map(|rank| rank.process).collect();
    processes.sort_unstable();
    if processes.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err((Route::SeveralGpus, "a process has several ranks".into()));
    }
    if let Some(rank) =
        ranks.iter().position(|rank| (rank.mode, &rank.protocol) != (first.mode, &first.protocol))
    {
        return Err((
            Route::Unavailable,
            format!("ranks 0 and {rank} differ in FIREFLY_NCCL or in Firefly's version"),
        ));
    }
    let (thresholds, transport) = if first.mode == Mode::Auto {
        let result = measured(ranks, &gpu.name())?;
        (Thresholds { min_bytes: result.min_bytes(), max_bytes: result.max_bytes }, Some(result.transport))
    } else if first.mode == Mode::Nccl {
        return Err((Route::Forced, "FIREFLY_NCCL is nccl".into()));
    } else {
        (Thresholds { min_bytes: [Some(forced_min_bytes); 3], max_bytes: u64::MAX }, None)
    };
    let name = format!("nccl-{:08x}", RandomState::new().hash_one(()) as u32);
    Ok(Plan { thresholds, transport, name, secret: ClusterSecret::generate().to_hex() })
}

/// The acceptance test's result for ranks that are placed like these, on at least as many nodes.
fn measured(ranks: &[Introduction], gpu: &str) -> Result<Accepted, (Route, String)> {
    let local = ranks.iter().filter(|rank| rank.node == ranks[0].node).count() as u64;
    let nodes = BTreeSet::from_iter(ranks.iter().map(|rank| &rank.node)).len() as u64;
    let applies = |result: &Accepted| {
        (&*result.gpu, result.ranks_per_node, result.multi_node) == (gpu, local, nodes > 1)
            && nodes <= result.nodes
    };
    let place = if nodes > 1 { format!("each of {nodes} nodes") } else { "one node".into() };
    Ok(measured_results(applies, &format!("{local} x {gpu} on {place}"))?.swap_remove(0))
}

fn form(
    exchange: &Exchange<'_>,
    plan: &Plan,
) -> Result<(firefly_reduce::Communicator, Streams), ReduceError> {
    let Exchange { communicator, gpu, timeout, .. } = *exchange;
    let mut config = Config::new(communicator.rank, communicator.size);
    config.group.clone_from(&plan.name);
    (config.timeout, config.form_timeout) = (NO_TIMEOUT, Some(timeout));
    config.secret = firefly_reduce::secret_from_env()?.or_else(|| ClusterSecret::from_hex(&plan.secret));
    config.bind_address = firefly_reduce::bind_address_from_env()?;
    config.node_key = firefly_reduce::node_key_from_env(communicator.rank);
    // An empty name resolves to nothing, which selects the interface that NCCL would take.
    config.master_address = Some(std::env::var("MASTER_ADDR").unwrap_or_default());
    config.device = Some(gpu.pci_address());
    let members = firefly_reduce::Communicator::create(&config, exchange)?;
    let used = members.transports();
    if let Some(measured) = plan.transport.as_ref().filter(|&measured| *measured != used) {
        return Err(invalid(format!(
            "it would use {used}, but the thresholds were measured with {measured}; check NCCL's network settings"
        )));
    }
    let streams = Streams::new(&members, gpu.driver()?)?;
    streams.hold_after_failure();
    Ok((members, streams))
}

/// The communicator's group, or the reason why it has none.
fn agree(communicator: &Communicator, stream: Stream) -> Result<Result<Group, Route>, ReduceError> {
    firefly_reduce::log::install();
    let mode = Mode::from_env()?;
    let parse_size = |text: &str| ByteSize::parse_or_bytes(text).ok().map(|size| size.0);
    let forced_min_bytes =
        setting("FIREFLY_NCCL_MIN_BYTES", DEFAULT_FORCED_MIN_BYTES, "a size such as 4MiB", parse_size)?;
    let seconds =
        setting("FIREFLY_NCCL_TIMEOUT", DEFAULT_TIMEOUT_SECONDS, "whole seconds", |text| text.parse().ok())?;
    let timeout = Duration::from_secs(seconds).min(NO_TIMEOUT);
    let gpu = Gpu::open(communicator.device)?;
    await_stream(communicator, &gpu, stream, None)?;

    let exchange = Exchange { communicator, gpu, stream, timeout, cards: OnceCell::new() };
    let node = firefly_reduce::default_node_key();
    let ranks =
        exchange.all_gather(&Introduction { protocol: PROTOCOL.into(), mode, node, process: *PROCESS })?;
    let own_decision = (communicator.rank == 0).then(|| decide(&ranks, &gpu, forced_min_bytes));
    let fall_back = |route, cause: &str| {
        if communicator.rank == 0 {
            log_once(format!("NCCL gets all calls of a communicator: {cause}"));
        }
        Ok(Err(route))
    };
    let decision = exchange.all_gather(&own_decision)?.swap_remove(0);
    let plan = match decision.ok_or_else(|| invalid("rank 0 sent no decision".into()))? {
        Ok(plan) => plan,
        Err((route, cause)) => return fall_back(route, &cause),
    };

    let formed = form(&exchange, &plan);
    // A rank that failed early must still take part in the exchange of connection details.
    let sent_card = exchange.cards.get().is_some();
    exchange.cards("", "")?;
    let error = formed
        .as_ref()
        .err()
        .map(|error| (sent_card, error.to_string().chars().take(500).collect::<String>()));
    // The others fail because of a rank that sent no details, so its error comes first.
    let errors = exchange.all_gather(&error)?.into_iter().enumerate();
    if let Some((rank, (_, error))) =
        errors.filter_map(|(rank, error)| Some((rank, error?))).min_by_key(|(_, error)| error.0)
    {
        drop_in_background(formed);
        return fall_back(Route::Unavailable, &format!("ffreduce cannot start on rank {rank}: {error}"));
    }
    let (members, streams) = formed?;
    let verifications = if mode == Mode::Verify { VERIFIED_CALLS } else { 0 }.into();
    Ok(Ok(Group {
        streams,
        members: Mutex::new(Some(Arc::new(members))),
        gpu,
        thresholds: plan.thresholds,
        verifications,
    }))
}

//! One life of the connection to the scheduler.

use crate::config::AgentConfig;
use crate::features::Feature;
use crate::heartbeat::{Event, Heartbeat, SEND_TIMEOUT, send};
use crate::rank::Ranks;
use crate::{logs, sys, tunnel};
use firefly_control::Link;
use firefly_proto::scheduler as wire;
use firefly_proto::scheduler::agent_order::Order;
use firefly_proto::scheduler::agent_report::Report;
use firefly_types::machine::MachineIdentity;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// Ranks are looked at this often even if no shim rings.
const LOOK: Duration = Duration::from_millis(200);

/// Who we are and what we have.
pub(crate) struct Host {
    pub(crate) name: String,
    pub(crate) cores: u32,
    pub(crate) incarnation: u64,
    machine: String,
}

impl Host {
    pub(crate) fn find_out(config: &AgentConfig) -> Self {
        let simulated =
            config.simulation.as_ref().map(|node| node.name.clone()).filter(|name| !name.is_empty());
        let name = simulated.or_else(firefly_types::procfs::host_name).unwrap_or_default();
        let cores = std::thread::available_parallelism().map_or(1, |n| u32::try_from(n.get()).unwrap_or(1));
        let incarnation = u64::try_from(sys::boottime().as_nanos()).unwrap_or(0);
        // A single-machine cluster moves with its state directory.
        let is_local = config.address.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
        let machine = (!is_local).then(|| MachineIdentity::for_directory(&config.state_dir).to_string());
        Self { name, cores, incarnation, machine: machine.unwrap_or_default() }
    }
}

/// Connects and serves until the connection breaks (the error says why) or `stop` fires.
pub(crate) async fn attach(
    config: &AgentConfig,
    scheduler: &Link,
    host: &Host,
    ranks: &mut Ranks,
    wake: &mut Receiver,
    stop: &CancellationToken,
    connected: &mut bool,
) -> Result<(), String> {
    // The connection before has ended, or its scheduler was silent.
    scheduler.reconnect();
    let mut client = scheduler.gateway();
    let (up, reports) = mpsc::channel::<wire::AgentReport>(64);
    ranks.new_stream();
    let gpus = ranks.refresh_gpus();
    let no_containers = crate::container::unsupported_reason();
    let can_run_images = no_containers.is_none();
    let unwritable = can_run_images.then(crate::container::unwritable_reason).flatten();
    ranks.pulse.unavailable.set(Feature::Containers, no_containers);
    ranks.pulse.unavailable.set(Feature::WritableImages, unwritable);
    let unavailable = ranks.pulse.unavailable.by_name();
    let hello = wire::AgentHello {
        node_id: config.node_id.0,
        host: host.name.clone(),
        address: config.address.clone(),
        cores: host.cores,
        memory_bytes: ranks.enforcer.memory_bytes(),
        gpus: gpus.count,
        gpu_type: gpus.model.clone(),
        gpu_memory_bytes: u64::from(gpus.memory_gib) << 30,
        labels: config.labels.clone(),
        incarnation: host.incarnation,
        running: ranks.inventory(),
        slots: config.slots.unwrap_or(host.cores),
        group: config.group.clone(),
        zone: config.place.zone.clone(),
        spine: config.place.spine.clone(),
        leaf: config.place.leaf.clone(),
        can_run_images,
        has_fencing: crate::fencing::is_supported(&config.mount_source),
        has_check_requests: true,
        has_roles: true,
        unavailable: unavailable.clone().into_iter().collect(),
        tmp_bytes: ranks.tmp.capacity(),
        last_job_id: ranks.last_job(),
        machine: host.machine.clone(),
        ..crate::previous_release::hello()
    };
    send(&up, Report::Hello(hello)).await?;
    let call = tokio::time::timeout(SEND_TIMEOUT, client.attach(ReceiverStream::new(reports)));
    let orders = call
        .await
        .map_err(|_| "the scheduler did not reply to the agent's registration")?
        .map_err(|e| e.message().to_owned())?
        .into_inner();

    let orders = orders.map(|order| order.map_err(|status| status.message().to_owned()));
    let mut heartbeat = Heartbeat::start(orders, up.clone(), ranks.lease.clone());
    let mut look = tokio::time::interval(LOOK);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut rung = [0; 4096];
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            event = heartbeat.next() => match event {
                Event::Order(order) => {
                    if let Some(report) = execute(*order, config, scheduler, ranks, &up) {
                        send(&up, report).await?;
                    }
                    // An acknowledgement opens the window for more lines.
                    pump(&up, ranks).await?;
                }
                Event::Pong { sent, received, unix_ns } => {
                    *connected = true;
                    ranks.pulse.is_connected.store(true, Ordering::Relaxed);
                    ranks.ordered_after = sent;
                    ranks.clock.observe(sent, received, unix_ns);
                }
                Event::Closed(reason) => return Err(reason),
            },
            read = wake.read(&mut rung) => {
                read.map_err(|e| format!("cannot read the wake FIFO: {e}"))?;
                look_around(&up, ranks).await?;
            }
            _ = look.tick() => {
                if ranks.refresh_gpus() != gpus {
                    return Err("the node's GPUs have changed, so the agent registers again".into());
                }
                if ranks.pulse.unavailable.by_name() != unavailable {
                    return Err("the node's features have changed, so the agent registers again".into());
                }
                look_around(&up, ranks).await?;
            }
        }
    }
}

/// Carries out an order. Returns the reply, if one is due at once.
fn execute(
    order: Order,
    config: &AgentConfig,
    scheduler: &Link,
    ranks: &mut Ranks,
    up: &mpsc::Sender<wire::AgentReport>,
) -> Option<Report> {
    match order {
        Order::Prepare(o) => return ranks.prepare(o, &scheduler.addresses()).map(Report::Rank),
        Order::Stop(o) => return ranks.stop(&o).map(Report::Rank),
        Order::Suspend(o) => return ranks.suspend(&o).map(Report::Rank),
        Order::Input(o) => return ranks.input(&o).map(Report::Input),
        Order::Start(o) => ranks.start(&o),
        Order::Signal(o) => ranks.signal(o),
        Order::TimeLeft(o) => ranks.set_time_left(&o),
        Order::Tunnel(o) => tunnel::open(config, o.tunnel, ranks.control_dir(&o)),
        Order::RunChecks(o) => {
            ranks.pulse.check_request.store(o.request, Ordering::Relaxed);
            ranks.pulse.check_requested.notify_one();
        }
        Order::Forget(o) => ranks.forget(&o),
        Order::LogAck(o) => ranks.log_ack(&o),
        Order::Trace(o) => {
            let (up, runtime) = (up.downgrade(), tokio::runtime::Handle::current());
            ranks.trace(o, move |trace| {
                // Without a connection, the request times out in the scheduler.
                let _ = up.upgrade().map(|up| runtime.block_on(send(&up, Report::Trace(trace))));
            });
        }
        Order::Stacks(o) => {
            let (up, runtime) = (up.downgrade(), tokio::runtime::Handle::current());
            // A refusal is sent from the main loop, which must not wait.
            ranks.stacks(o, move |stacks| {
                runtime.spawn(async move { send(&up.upgrade()?, Report::Stacks(stacks)).await.ok() });
            });
        }
        // The heartbeat task takes these.
        Order::Pong(_) => {}
    }
    None
}

async fn look_around(up: &mpsc::Sender<wire::AgentReport>, ranks: &mut Ranks) -> Result<(), String> {
    ranks.refresh();
    let (activities, changes) = (ranks.activities(), ranks.changes());
    // Lines first: whoever sees the end of a rank has seen what it said.
    pump(up, ranks).await?;
    for report in activities {
        send(up, Report::Activities(report)).await?;
    }
    for report in changes {
        send(up, Report::Rank(report)).await?;
    }
    for report in ranks.used() {
        send(up, Report::Used(report)).await?;
    }
    if let Some(checks) = ranks.checks.next_report(&ranks.pulse, &ranks.clock) {
        send(up, Report::Checks(checks)).await?;
    }
    for taken in ranks.input_room() {
        send(up, Report::Input(taken)).await?;
    }
    Ok(())
}

async fn pump(up: &mpsc::Sender<wire::AgentReport>, ranks: &mut Ranks) -> Result<(), String> {
    // Bounded, so that orders and pings get their turn.
    for _ in 0..4 {
        let messages = logs::next(ranks);
        if messages.is_empty() {
            break;
        }
        for message in messages {
            send(up, Report::Log(message)).await?;
        }
    }
    Ok(())
}

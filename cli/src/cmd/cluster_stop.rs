//! `ff cluster stop`: the ordered stop of all jobs, mounts and servers.

use anyhow::{Context as _, Result, bail, ensure};
use firefly_cluster::Report;
use firefly_context::Context;
use firefly_control::times::REQUEST_TIMEOUT;
use firefly_doctor::Machine;
use firefly_doctor::stop::{self, Activity, Order, Reply};
use firefly_local::{Closed, close_scheduler};
use firefly_proto::scheduler::CloseRequest;
use futures::future::{join_all, try_join_all};
use scheduler_client::label;

/// Sends an order to all machines at once.
async fn order_all(context: &Context, machines: &[Machine], order: Order) -> Result<Vec<Reply>> {
    let replies = machines.iter().map(async |machine| {
        let reply = stop::send(&context.secret, &machine.host, order).await.ok();
        reply.with_context(|| format!("{} no longer responds", machine.label()))
    });
    join_all(replies).await.into_iter().collect()
}

/// The machines that take orders. Fails if another one is in service, because its jobs and mounts would lose the servers.
async fn running_machines(context: &Context, known: Vec<Machine>) -> Result<Vec<Machine>> {
    let checks = known.into_iter().map(async |machine| {
        if stop::send(&context.secret, &machine.host, Order::Query).await.is_ok() {
            return Ok(Some(machine));
        }
        ensure!(
            !machine.is_alive,
            "cannot stop the cluster: {} takes no orders on port {}, or is older than 0.5.0; run `ff doctor`",
            machine.label(),
            firefly_doctor::PORT
        );
        eprintln!("ff: skipping {}, which is down", machine.label());
        Ok(None)
    });
    Ok(try_join_all(checks).await?.into_iter().flatten().collect())
}

/// Returns the effect on the jobs, and the failures of mounts.
async fn stop_in_order(
    context: &Context,
    machines: &[Machine],
    has_scheduler: bool,
) -> Result<(Closed, Vec<String>)> {
    let mut jobs = Closed::default();
    if has_scheduler {
        eprintln!("ff: waiting for jobs to save");
        let request = CloseRequest { reason: "the cluster was stopped".into(), requeue: true };
        jobs = close_scheduler(context, request).await?;
    }
    // The scheduler may be down, or a new leader may have started jobs.
    let replies = order_all(context, machines, Order::Query).await?;
    if let Some(busy) = replies.iter().position(|reply| reply.activity != Activity::Idle) {
        bail!("the scheduler has not stopped the ranks on {}; see `ff status`", machines[busy].label());
    }
    let mut errors = Vec::new();
    for (machine, reply) in machines.iter().zip(order_all(context, machines, Order::StopClients).await?) {
        errors.extend(reply.errors.iter().map(|error| format!("{}: {error}", machine.label())));
    }
    order_all(context, machines, Order::StopServers).await?;
    // Of several `ff serve` processes on one machine, only one takes orders.
    for machine in machines {
        for port in &machine.known_ports {
            let connection = tokio::net::TcpStream::connect((machine.host.as_str(), port.number));
            let is_open = matches!(tokio::time::timeout(REQUEST_TIMEOUT, connection).await, Ok(Ok(_)));
            errors.extend(
                is_open
                    .then(|| format!("{}: its {} still runs; stop its service", machine.label(), port.role)),
            );
        }
    }
    Ok((jobs, errors))
}

pub(super) async fn run(context: &Context) -> Result<Report> {
    context.require_secret()?;
    ensure!(
        context.secret.grant().is_none(),
        "cannot stop the cluster with a key: use a machine that has the cluster secret"
    );
    ensure!(!context.state.join("conf").exists(), "this cluster is from `ff up`: stop it with `ff down`");
    let facts = firefly_node::health::facts(context).await;
    if facts.is_partial() {
        eprintln!("ff: warning: the control plane is down, so machines that it alone knows keep running");
    }
    let machines = running_machines(context, facts.machines()).await?;
    ensure!(
        !machines.is_empty(),
        "cannot stop the cluster: no machine responds; if it is running, see `ff doctor`"
    );
    let (jobs, errors) = stop_in_order(context, &machines, facts.scheduler.up().is_some())
        .await
        .context("the cluster is partly stopped, so repeat this command")?;
    let mut report = Report::default();
    let lists: [(&str, &str, Vec<String>); 3] = [
        ("requeued", "Jobs that resume at the next start", jobs.saved.iter().map(label).collect()),
        (
            "ended",
            "Jobs that have ended, because they cannot be requeued",
            jobs.ended.iter().map(label).collect(),
        ),
        ("stopped", "Stopped", machines.iter().map(Machine::label).collect()),
    ];
    for (field, heading, names) in lists {
        report.lines.extend((!names.is_empty()).then(|| format!("{heading}: {}", names.join(", "))));
        report.fields.insert(field.into(), names.into());
    }
    ensure!(
        errors.is_empty(),
        "the cluster has stopped with errors:\n{}",
        [errors, report.lines].concat().join("\n")
    );
    report.lines.push(format!("The cluster starts {} on each machine.", firefly_cluster::start_advice()));
    Ok(report)
}

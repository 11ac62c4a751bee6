//! `scontrol show` and `scontrol write batch_script`.

use super::{Scontrol, job_name, records, unsupported};
use crate::slurm::clusters::CLUSTER;
use crate::slurm::hosts::{self, Hosts, Names, all_nodes};
use crate::slurm::jobs::{Filter, JobRow, group_pending, partition, report_unknown_job};
use crate::slurm::{json, steps, times};
use anyhow::{Context as _, Result, bail};
use firefly_context::{Global, Usage, sentence};
use firefly_proto::scheduler::{GetJobRequest, Node};
use firefly_types::text::visible;
use scheduler_job::BatchCommand;
use std::collections::BTreeMap;
use std::process::ExitCode;

/// The settings that clients read, with the values that describe Firefly's behaviour.
const CONFIG: [(&str, &str); 10] = [
    ("AccountingStorageEnforce", "none"),
    ("AccountingStorageType", "accounting_storage/slurmdbd"),
    ("ClusterName", CLUSTER),
    ("JobRequeue", "1"),
    ("KillWait", "10 sec"),
    ("MaxArraySize", "10000"),
    ("MinJobAge", "3600 sec"),
    ("ProctrackType", "proctrack/cgroup"),
    ("SelectType", "select/cons_tres"),
    ("SelectTypeParameters", "CR_CPU_MEMORY"),
];

pub(super) async fn show(words: &[&str], args: &Scontrol, global: &Global) -> Result<ExitCode> {
    let (entity, name) = match words {
        [word] => word.split_once('=').map_or((*word, None), |(entity, name)| (entity, Some(name))),
        [entity, name] => (*entity, Some(*name)),
        _ => return Err(unsupported(&[&["show"], words].concat())),
    };
    let entity = entity.to_ascii_lowercase();
    let is = |full: &str, shortest: usize| entity.len() >= shortest && full.starts_with(&entity);
    if args.json && !(is("jobs", 1) || is("jobid", 1) || is("nodes", 1) || is("nodename", 1)) {
        return Err(Usage("--json is supported only for `show job` and `show node`".into()).into());
    }
    let print = |lines: Vec<String>| {
        let lines: Vec<_> = lines.iter().map(|line| visible(line)).collect();
        if args.oneliner { println!("{}", lines.join(" ")) } else { println!("{}\n", lines.join("\n   ")) }
    };
    if is("hostnames", 5) {
        let own = std::env::var("SLURM_JOB_NODELIST").unwrap_or_default();
        name.unwrap_or(&own).parse::<Hosts>().map_err(Usage)?.0.iter().for_each(|host| println!("{host}"));
    } else if is("hostlistsorted", 5) {
        let mut all = name.unwrap_or_default().parse::<Hosts>().map_err(Usage)?.0;
        if entity.len() > "hostlist".len() {
            all.sort_by_cached_key(|host| {
                (host.trim_end_matches(|c: char| c.is_ascii_digit()).to_owned(), host.len(), host.clone())
            });
        }
        println!("{}", hosts::list(all.iter().map(String::as_str)));
    } else if is("configuration", 1) {
        println!("Configuration data as of {}", times::date(scheduler_client::now_ms()).unwrap_or_default());
        CONFIG.iter().for_each(|(key, value)| println!("{key:23} = {value}"));
    } else if is("jobs", 1) || is("jobid", 1) {
        let Some(jobs) = jobs(name, global).await?.map(group_pending) else {
            return Ok(report_unknown_job());
        };
        if args.json {
            json::print("jobs", jobs.iter().map(json::queued_job));
        } else if jobs.is_empty() {
            println!("No jobs in the system");
        } else {
            jobs.iter().map(records::job).for_each(print);
        }
    } else if is("steps", 2) {
        let Some(jobs) = jobs(name, global).await? else { return Ok(report_unknown_job()) };
        let steps = steps::running(&global.open()?, &jobs).await;
        let wanted = name.and_then(|name| name.find('.').map(|at| &name[at..])).unwrap_or_default();
        steps.iter().filter(|step| step.id.ends_with(wanted)).map(records::step).for_each(print);
    } else if is("nodes", 1) || is("nodename", 1) {
        let nodes = all_nodes(&mut global.open()?.scheduler().await?).await?;
        let names = Names::new(&nodes);
        let nodes = match name {
            // A job calls its first node on a shared host by the host's name.
            Some(host) if nodes.iter().any(|node| node.host == host) => {
                nodes.iter().filter(|node| node.host == host).collect()
            }
            Some(list) => named_nodes(list, &nodes, &names)?,
            None => nodes.iter().collect(),
        };
        if args.json {
            json::print("nodes", nodes.iter().map(|node| json::node(node, &names)));
        } else {
            nodes.iter().map(|node| records::node(node, &names)).for_each(print);
        }
    } else if is("partitions", 1) || is("partitionname", 1) {
        let nodes = all_nodes(&mut global.open()?.scheduler().await?).await?;
        let mut partitions = BTreeMap::<&str, Vec<&Node>>::new();
        for node in nodes.iter().filter(|node| name.is_none_or(|name| name == partition(&node.group))) {
            partitions.entry(&node.group).or_default().push(node);
        }
        if let Some(name) = name.filter(|_| partitions.is_empty()) {
            bail!("Partition {name} not found; `sinfo` lists the partitions");
        }
        let names = Names::new(&nodes);
        partitions.values().map(|nodes| records::partition_of(nodes, &names)).for_each(print);
    } else {
        return Err(unsupported(&[&["show"], words].concat()));
    }
    Ok(ExitCode::SUCCESS)
}

/// The named job, or all that have not finished. `None` if the named job is unknown.
async fn jobs(id: Option<&str>, global: &Global) -> Result<Option<Vec<JobRow>>> {
    let ids = id.map(|id| job_name(id).parse().map_err(Usage)).transpose()?;
    let filter = Filter { ended: ids.is_some(), ids: ids.into_iter().collect(), ..Filter::default() };
    let jobs = filter.list(&mut global.open()?.scheduler().await?).await?;
    Ok(Some(jobs).filter(|jobs| id.is_none() || !jobs.is_empty()))
}

pub(super) fn named_nodes<'a>(list: &str, nodes: &'a [Node], names: &Names) -> Result<Vec<&'a Node>> {
    let by_name =
        nodes.iter().flat_map(|node| [(names.of(node.node_id), node), (format!("n{}", node.node_id), node)]);
    let by_name: BTreeMap<String, &Node> = by_name.collect();
    let find = |name: &String| {
        by_name
            .get(name)
            .copied()
            .with_context(|| format!("Node {name} not found; `sinfo -N` lists the nodes"))
    };
    list.parse::<Hosts>().map_err(Usage)?.0.iter().map(find).collect()
}

pub(super) async fn batch_script(words: &[&str], global: &Global) -> Result<()> {
    let id = words.first().ok_or_else(|| Usage("`scontrol write batch_script` needs a job ID".into()))?;
    let reply = global.open()?.scheduler().await?.get_job(GetJobRequest { job: (*id).to_owned() }).await;
    let spec = reply.map_err(|s| sentence(&s))?.into_inner().spec.unwrap_or_default();
    let script = BatchCommand::from_command(&spec.command)
        .with_context(|| format!("job {id} has no batch script that you may read"))?;
    match words.get(1).map_or_else(|| format!("slurm-{id}.sh"), |path| (*path).to_owned()).as_str() {
        "-" => print!("{}", script.text),
        path => {
            std::fs::write(path, &script.text).with_context(|| format!("cannot write {path}"))?;
            println!("batch script for job {id} written to {path}");
        }
    }
    Ok(())
}

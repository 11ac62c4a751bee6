//! The environment of a task started by `srun`. This module does no I/O.
//! A task inherits the script's current environment, except for per-rank variables. The rank
//! numbers and counts of torchrun and Slurm refer to the step.

use super::wire::{Granted, Run};
use crate::network_defaults::{self, RENDEZVOUS_OPTIONS};
use crate::tasks::{RENDEZVOUS_VARIABLES, per_node_list, select_torch_variables};
use crate::variables::{
    CODE_CHECK, CODE_COPY, DEFAULTS, DEVICE_ORDER, GPU_NUMA_NODES, HOSTS, JOB_SECRET, REDUCE_SECRET, ROLE,
    SETTINGS, STEP_ID, STEPS, VISIBLE_DEVICES,
};
use std::collections::BTreeMap;

/// Variables that each rank keeps from its own environment.
const PER_RANK: [&str; 16] = [
    CODE_CHECK,
    CODE_COPY,
    GPU_NUMA_NODES,
    "FIREFLY_NODE_ID",
    "FIREFLY_STATUS",
    "FIREFLY_CONTROL",
    firefly_types::trace::DIR_VARIABLE,
    JOB_SECRET,
    REDUCE_SECRET,
    "FIREFLY_EPOCH",
    firefly_types::attempts::ID_VARIABLE,
    "TORCHELASTIC_ERROR_FILE",
    "SLURM_GPUS_ON_NODE",
    "SLURM_CPUS_ON_NODE",
    "SLURMD_NODENAME",
    STEPS,
];
/// Variables that the launcher sets and that a script may override for all tasks.
pub fn overridable() -> impl Iterator<Item = &'static str> {
    RENDEZVOUS_VARIABLES.into_iter().chain([VISIBLE_DEVICES, firefly_types::STATE])
}

/// Placeholder in a transmitted `PATH` for the rank's directory of Slurm commands.
const COMMANDS: &str = "@COMMANDS@";

/// The directory of Slurm commands, given the rank's `FIREFLY_STATUS`.
pub fn commands(status: &str) -> String {
    format!("{status}/bin")
}

fn in_path(env: &mut BTreeMap<String, String>, from: &str, to: &str) {
    if let Some(path) = env.get_mut("PATH") {
        *path = path.split(':').map(|dir| if dir == from { to } else { dir }).collect::<Vec<_>>().join(":");
    }
}

/// The part of its environment that `srun` sends to tasks.
pub(super) fn sent(
    mut env: BTreeMap<String, String>,
    launcher_env: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    if let Some(status) = env.get("FIREFLY_STATUS").cloned() {
        in_path(&mut env, &commands(&status), COMMANDS);
    }
    network_defaults::remove(&mut env);
    // In a nested step, the defaults are those of the enclosing task.
    let enclosing: Option<BTreeMap<String, String>> =
        env.remove(DEFAULTS).and_then(|text| serde_json::from_str(&text).ok());
    let launcher_env = enclosing.as_ref().unwrap_or(launcher_env);
    env.retain(|name, value| {
        let is_unchanged = launcher_env.get(name) == Some(&*value);
        !PER_RANK.contains(&name.as_str()) && !is_unchanged
    });
    env
}

/// The environment of a task, given the environment of the rank that runs it.
pub fn of_task(run: &Run, own: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let Granted { step, ranks, ranks_per_node, address, port, .. } = &run.step;
    let mut env = run.env.clone();
    // The script may belong to another component of a heterogeneous job.
    let of_component = [HOSTS, SETTINGS, ROLE, "ROLE_NAME", "FIREFLY_JOB_ID"];
    for name in PER_RANK.into_iter().chain(of_component.into_iter().filter(|_| own.contains_key(ROLE))) {
        env.extend(own.get(name).map(|value| (name.to_owned(), value.clone())));
    }
    // Workflow managers unset Slurm's variables before they call `srun`.
    let is_inherited = |name: &str| match run.inherits_job_env {
        true => overridable().all(|other| other != name),
        false => name.starts_with("SLURM_") && !name.starts_with("SLURM_GPU"),
    };
    let mut inherited = own.clone();
    network_defaults::remove(&mut inherited);
    for (name, value) in inherited.into_iter().filter(|(name, _)| is_inherited(name)) {
        env.entry(name).or_insert(value);
    }
    let applies = |(name, _): &(&str, &str)| *name != RENDEZVOUS_OPTIONS || run.task == 0;
    network_defaults::add(&mut env, network_defaults::listed(own).filter(applies));
    if let Some(status) = own.get("FIREFLY_STATUS") {
        in_path(&mut env, COMMANDS, &commands(status));
    }
    let node = |rank: u32| rank / (*ranks_per_node).max(1);
    let mine = ranks.get(run.task as usize).copied().unwrap_or(0);
    let mut nodes: Vec<(u32, u32)> = Vec::new();
    for rank in ranks {
        match nodes.last_mut() {
            Some((last, count)) if *last == node(*rank) => *count += 1,
            _ => nodes.push((node(*rank), 1)),
        }
    }
    let node_rank = nodes.iter().position(|(n, _)| *n == node(mine)).unwrap_or(0);
    let here = nodes.get(node_rank).map_or(1, |(_, count)| *count);
    let local = ranks.iter().take(run.task as usize).filter(|r| node(**r) == node(mine)).count();
    let per_node = per_node_list(nodes.iter().map(|(_, count)| *count));
    let max_per_node = nodes.iter().map(|(_, count)| *count).max().unwrap_or(1).to_string();
    let first_here = run.task as usize - local;
    let tasks_here: Vec<String> =
        (first_here..first_here + here as usize).map(|task| task.to_string()).collect();
    if !run.step.hosts.is_empty() {
        env.extend(
            ["SLURM_JOB_NODELIST", "SLURM_NODELIST"].map(|name| (name.into(), run.step.hosts.join(","))),
        );
        env.insert("SLURM_JOB_NUM_NODES".into(), run.step.hosts.len().to_string());
    }
    let hosts: Vec<&str> = match &run.step.hosts[..] {
        [] => own.get("SLURM_JOB_NODELIST").map(|list| list.split(',').collect()).unwrap_or_default(),
        all => all.iter().map(String::as_str).collect(),
    };
    let hosts: Vec<&str> = nodes.iter().filter_map(|(node, _)| hosts.get(*node as usize).copied()).collect();
    let (rank, size, nodes) = (run.task.to_string(), ranks.len().to_string(), nodes.len().to_string());
    let (local, here, node_rank) = (local.to_string(), here.to_string(), node_rank.to_string());
    for (names, value) in [
        (&["RANK", "ROLE_RANK", "SLURM_PROCID"][..], &rank),
        (&["WORLD_SIZE", "ROLE_WORLD_SIZE", "SLURM_NTASKS", "SLURM_NPROCS", "SLURM_STEP_NUM_TASKS"], &size),
        (&["LOCAL_RANK", "SLURM_LOCALID"], &local),
        (&["LOCAL_WORLD_SIZE"], &here),
        (&["GROUP_RANK", "SLURM_NODEID"], &node_rank),
        (&["GROUP_WORLD_SIZE", "SLURM_NNODES", "SLURM_STEP_NUM_NODES"], &nodes),
        (&["SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"], &per_node),
        (&["SLURM_NTASKS_PER_NODE"], &max_per_node),
        (&["SLURM_GTIDS"], &tasks_here.join(",")),
        (&["SLURM_STEP_NODELIST"], &hosts.join(",")),
        (&[STEP_ID, "SLURM_STEPID"], &step.to_string()),
    ] {
        let is_exported = |name: &&str| RENDEZVOUS_VARIABLES.contains(name) && run.env.contains_key(*name);
        env.extend(
            names.iter().filter(|name| !is_exported(name)).map(|name| ((*name).to_owned(), value.clone())),
        );
    }
    // Defaults for variables that the script has not overridden.
    for (name, value) in [
        ("MASTER_ADDR", Some(address.clone())),
        ("MASTER_PORT", Some(port.to_string())),
        (VISIBLE_DEVICES, own.get(VISIBLE_DEVICES).cloned()),
        (DEVICE_ORDER, own.get(DEVICE_ORDER).cloned()),
        (firefly_types::STATE, own.get(firefly_types::STATE).cloned()),
    ] {
        if let (false, Some(value)) = (env.contains_key(name), value) {
            env.insert(name.to_owned(), value);
        }
    }
    select_torch_variables(&mut env, |name| run.env.contains_key(name));
    env
}

/// The variable that tells a script's `srun` which values are the launcher's. The hub of another component cannot.
pub fn defaults_variable(launcher_env: &BTreeMap<String, String>) -> (&'static str, String) {
    (DEFAULTS, serde_json::to_string(launcher_env).unwrap_or_default())
}

/// Records which values a task has got by default, so that an `srun` in it does not pass them on as the user's.
pub fn record_defaults(run: &Run, env: &mut BTreeMap<String, String>) {
    let names = overridable().filter(|name| !run.env.contains_key(*name));
    let defaults: BTreeMap<&str, &String> = names.filter_map(|name| Some((name, env.get(name)?))).collect();
    env.insert(DEFAULTS.into(), serde_json::to_string(&defaults).unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(items: &[(&str, &str)]) -> BTreeMap<String, String> {
        items.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_task_inherits_the_script_environment_except_per_rank_variables() {
        let launcher_env = map(&[
            ("MASTER_ADDR", "a"),
            ("MASTER_PORT", "1"),
            ("CUDA_VISIBLE_DEVICES", "0,1"),
            ("RANK", "0"),
        ]);
        let mut script = launcher_env.clone();
        script.extend(map(&[
            ("LR", "3"),
            ("RANK", "0"),
            ("FIREFLY_CONTROL", "/r0"),
            ("FIREFLY_STATUS", "/r0/status"),
            ("PATH", "/mine:/r0/status/bin:/bin"),
            ("MASTER_PORT", "29500"),
            ("WORLD_SIZE", "16"),
        ]));
        let step = Granted {
            step: 4,
            ranks: vec![1, 2, 3],
            gpus: Vec::new(),
            ranks_per_node: 2,
            address: "b".into(),
            port: 7,
            launcher_env: launcher_env.clone(),
            ..Granted::default()
        };
        let run = Run { env: sent(script, &launcher_env), step, task: 2, ..Run::default() };
        let own = map(&[
            ("FIREFLY_CONTROL", "/r3"),
            ("FIREFLY_STATUS", "/r3/status"),
            ("CUDA_VISIBLE_DEVICES", "2,3"),
            ("RANK", "3"),
            ("SLURM_JOB_NODELIST", "a,b,c"),
            ("X", "not sent"),
        ]);
        let env = of_task(&run, &own);
        for (name, value) in [
            ("LR", "3"),
            ("RANK", "2"),
            ("WORLD_SIZE", "16"),
            ("SLURM_NTASKS", "3"),
            ("LOCAL_RANK", "1"),
            ("LOCAL_WORLD_SIZE", "2"),
            ("GROUP_RANK", "1"),
            ("SLURM_PROCID", "2"),
            ("SLURM_TASKS_PER_NODE", "1,2"),
            ("SLURM_STEP_ID", "4"),
            ("SLURM_STEP_NODELIST", "a,b"),
            ("FIREFLY_CONTROL", "/r3"),
            ("PATH", "/mine:/r3/status/bin:/bin"),
            ("MASTER_ADDR", "b"),
            ("MASTER_PORT", "29500"),
            ("CUDA_VISIBLE_DEVICES", "2,3"),
        ] {
            assert_eq!(env.get(name).map(String::as_str), Some(value), "{name}");
        }
        assert!(!env.contains_key("X"));

        let mut env = env;
        record_defaults(&run, &mut env);
        let nested = sent(env, &launcher_env);
        assert_eq!(
            ["RANK", "MASTER_ADDR", "MASTER_PORT"].map(|name| nested.contains_key(name)),
            [false, false, true]
        );
    }
}

//! The environment of a process that `srun` has started. Pure.
//!
//! It is the script's, as it is at that moment. What differs between processes is each process's own, and the numbers
//! that torchrun and Slurm count by are those of the step.

use super::wire::{Granted, Run};
use super::{STEP_ID, STEPS};
use std::collections::BTreeMap;

/// What each process of the job has for itself.
const OWN: [&str; 11] = [
    "FIREFLY_NODE_ID",
    "FIREFLY_STATUS",
    "FIREFLY_CONTROL",
    firefly_types::trace::FOLDER,
    "FIREFLY_JOB_SECRET",
    "FIREFLY_EPOCH",
    "TORCHELASTIC_ERROR_FILE",
    "SLURM_GPUS_ON_NODE",
    "SLURM_CPUS_ON_NODE",
    "SLURMD_NODENAME",
    STEPS,
];
/// What the launcher gives and a script may change for all.
pub(super) const CHANGEABLE: [&str; 4] =
    ["MASTER_ADDR", "MASTER_PORT", "CUDA_VISIBLE_DEVICES", firefly_types::STATE];

/// Stands in a path that is sent for the sender's folder of commands.
const COMMANDS: &str = "@COMMANDS@";

/// The folder of Slurm's commands, by the process's `FIREFLY_STATUS`.
pub(super) fn commands(status: &str) -> String {
    format!("{status}/bin")
}

fn in_path(env: &mut BTreeMap<String, String>, from: &str, to: &str) {
    if let Some(path) = env.get_mut("PATH") {
        *path = path
            .split(':')
            .map(|folder| if folder == from { to } else { folder })
            .collect::<Vec<_>>()
            .join(":");
    }
}

/// What `srun` sends along of its own environment.
pub(super) fn sent(
    mut env: BTreeMap<String, String>,
    given: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    if let Some(status) = env.get("FIREFLY_STATUS").cloned() {
        in_path(&mut env, &commands(&status), COMMANDS);
    }
    env.retain(|name, value| {
        let is_unchanged = CHANGEABLE.contains(&name.as_str()) && given.get(name) == Some(&*value);
        !OWN.contains(&name.as_str()) && !is_unchanged
    });
    env
}

/// The environment of the process that `own` is from.
pub(super) fn of_task(run: &Run, own: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let Granted { step, ranks, each, address, port, .. } = &run.step;
    let mut env = run.env.clone();
    for name in OWN {
        env.extend(own.get(name).map(|value| (name.to_owned(), value.clone())));
    }
    if let Some(status) = own.get("FIREFLY_STATUS") {
        in_path(&mut env, COMMANDS, &commands(status));
    }
    let node = |rank: u32| rank / (*each).max(1);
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
    let per_node: Vec<String> = nodes
        .chunk_by(|a, b| a.1 == b.1)
        .map(|same| match same {
            [(_, count)] => count.to_string(),
            _ => format!("{}(x{})", same[0].1, same.len()),
        })
        .collect();
    let hosts: Vec<&str> =
        own.get("SLURM_JOB_NODELIST").map(|list| list.split(',').collect()).unwrap_or_default();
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
        (&["SLURM_TASKS_PER_NODE", "SLURM_STEP_TASKS_PER_NODE"], &per_node.join(",")),
        (&["SLURM_STEP_NODELIST"], &hosts.join(",")),
        (&[STEP_ID, "SLURM_STEPID"], &step.to_string()),
    ] {
        env.extend(names.iter().map(|name| ((*name).to_owned(), value.clone())));
    }
    // What the script has not changed.
    for (name, value) in [
        ("MASTER_ADDR", Some(address.clone())),
        ("MASTER_PORT", Some(port.to_string())),
        ("CUDA_VISIBLE_DEVICES", own.get("CUDA_VISIBLE_DEVICES").cloned()),
        (firefly_types::STATE, own.get(firefly_types::STATE).cloned()),
    ] {
        if let (false, Some(value)) = (env.contains_key(name), value) {
            env.insert(name.to_owned(), value);
        }
    }
    env
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(items: &[(&str, &str)]) -> BTreeMap<String, String> {
        items.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn a_process_has_the_scripts_environment_and_its_own_place() {
        let given = map(&[("MASTER_ADDR", "a"), ("MASTER_PORT", "1"), ("CUDA_VISIBLE_DEVICES", "0,1")]);
        let mut script = given.clone();
        script.extend(map(&[
            ("LR", "3"),
            ("RANK", "0"),
            ("FIREFLY_CONTROL", "/r0"),
            ("FIREFLY_STATUS", "/r0/status"),
            ("PATH", "/mine:/r0/status/bin:/bin"),
            ("MASTER_PORT", "29500"),
        ]));
        let step = Granted {
            step: 4,
            ranks: vec![1, 2, 3],
            each: 2,
            address: "b".into(),
            port: 7,
            given: given.clone(),
        };
        let run = Run { env: sent(script, &given), step, task: 2, ..Run::default() };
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
            ("WORLD_SIZE", "3"),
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
    }
}

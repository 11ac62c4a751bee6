//! The role and the rank of each process, from the probe or else from its stack and environment.

use super::super::processes::Stat;
use super::super::trainers::Trainers;
use crate::signalling::{Kind, classify};
use firefly_proto::scheduler::{self as wire, ProcessRole};
use std::collections::{BTreeMap, HashMap};

const LOADER_FILE: &str = "torch/utils/data/_utils/worker.py";
const LAUNCHER_FILES: [&str; 4] = [
    "torch/distributed/run.py",
    "torch/distributed/launcher/",
    "deepspeed/launcher/",
    "accelerate/commands/",
];
/// A worker of `torch.multiprocessing.spawn` has frames in the same file, but does not wait there.
const SPAWNER: (&str, &str) = ("torch/multiprocessing/spawn.py", "join");
const SERVICE_FILES: [&str; 2] = ["multiprocessing/resource_tracker.py", "torch/_inductor/compile_worker/"];

/// `processes` are all of the rank's, each after its parent. The helper has set each rank from the environment.
pub(super) fn assign(
    processes: &[Stat],
    trainers: &Trainers,
    stacks: &mut BTreeMap<u32, wire::ProcessStacks>,
) {
    let has_probe = processes.iter().any(|process| trainers.state_of(process.pid).is_some());
    // For each process in or below a trainer: that trainer's rank, and the rank in its environment.
    let mut owners: HashMap<u32, (Option<u32>, Option<u32>)> = HashMap::new();
    for process in processes {
        let owner = owners.get(&process.parent).copied();
        owners.extend(owner.map(|owner| (process.pid, owner)));
        let Some(stacks) = stacks.get_mut(&process.pid) else { continue };
        let (state, variable) = (trainers.state_of(process.pid), stacks.process_rank);
        let has_children = processes.iter().any(|other| other.parent == process.pid);
        // Lightning's first rank starts the others, with other variables.
        let is_independent = owner.is_none_or(|(_, inherited)| inherited != variable);
        let role = match by_stack(stacks, has_children) {
            ProcessRole::LoaderWorker => ProcessRole::LoaderWorker,
            _ if state.is_some() => ProcessRole::Trainer,
            ProcessRole::Trainer if has_probe && owner.is_none() && has_children => ProcessRole::Launcher,
            ProcessRole::Trainer if !is_independent => ProcessRole::Unspecified,
            ProcessRole::Unspecified if owner.is_none() && has_children && !is_python(stacks) => {
                ProcessRole::Launcher
            }
            role => role,
        };
        stacks.set_role(role);
        stacks.process_rank = match role {
            ProcessRole::Trainer => state.and_then(|state| state.rank()).or(variable),
            ProcessRole::Launcher => None,
            _ => owner.map_or(variable, |(rank, _)| rank),
        };
        if role == ProcessRole::Trainer {
            owners.insert(process.pid, (stacks.process_rank, variable));
        }
    }
}

fn python_frames(process: &wire::ProcessStacks) -> impl Iterator<Item = &wire::Frame> {
    process.threads.iter().take(1).flat_map(|thread| &thread.frames).filter(|frame| !frame.is_native)
}

fn is_python(process: &wire::ProcessStacks) -> bool {
    python_frames(process).next().is_some() || process.program.starts_with("python")
}

/// Any Python program that is nothing else counts as a trainer here.
fn by_stack(process: &wire::ProcessStacks, has_children: bool) -> ProcessRole {
    let is_in = |files: &[&str]| {
        python_frames(process).any(|frame| files.iter().any(|file| frame.file.contains(file)))
    };
    let is_spawner =
        python_frames(process).any(|frame| frame.file.ends_with(SPAWNER.0) && frame.function == SPAWNER.1);
    let kind = classify(&process.program, "", false);
    if is_in(&[LOADER_FILE]) || kind == Kind::LoaderWorker {
        ProcessRole::LoaderWorker
    } else if is_in(&LAUNCHER_FILES)
        || is_spawner
        || (kind == Kind::Launcher && has_children)
        || process.program == "srun"
    {
        ProcessRole::Launcher
    } else if is_python(process) && !is_in(&SERVICE_FILES) {
        ProcessRole::Trainer
    } else {
        ProcessRole::Unspecified
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_follow_from_stacks_and_ancestry() {
        // No process has such IDs.
        const BASE: u32 = 1 << 30;
        let tree = [
            (0, "sh", None, ProcessRole::Launcher),
            (1, "pt_elastic", Some("/v/torch/distributed/run.py"), ProcessRole::Launcher),
            (2, "python", Some("train.py"), ProcessRole::Trainer),
            (3, "python", Some("/v/torch/utils/data/_utils/worker.py"), ProcessRole::LoaderWorker),
            (3, "python", Some("upload.py"), ProcessRole::Unspecified),
            (1, "tee", None, ProcessRole::Unspecified),
        ];
        let (mut processes, mut stacks) = (Vec::new(), BTreeMap::new());
        for (pid, (parent, program, file, _)) in (BASE + 1..).zip(tree) {
            processes.push(Stat { pid, parent: BASE + parent, ..Stat::default() });
            let frames =
                Vec::from_iter(file.map(|file| wire::Frame { file: file.into(), ..Default::default() }));
            let threads = vec![wire::ThreadStack { frames, ..Default::default() }];
            stacks
                .insert(pid, wire::ProcessStacks { program: program.into(), threads, ..Default::default() });
        }
        assign(&processes, &Trainers::default(), &mut stacks);
        assert!(stacks.values().map(wire::ProcessStacks::role).eq(tree.map(|(.., role)| role)), "{stacks:?}");
    }
}

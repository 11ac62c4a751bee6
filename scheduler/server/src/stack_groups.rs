//! The grouping of threads with equal stacks, for `ff job stacks` and the web UI.

use firefly_proto::scheduler::{Frame, ProcessRole, ProcessState, RankStacks, ThreadStack};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The properties that the threads of a group share.
#[derive(PartialEq, Eq, Hash)]
pub struct Key {
    pub role: ProcessRole,
    pub is_main: bool,
    /// Stopped, or in uninterruptible sleep. A thread that polls alternates between the other states.
    pub blocked: Option<ProcessState>,
    pub frames: Vec<Frame>,
    /// The program, for threads without frames.
    program: String,
}

/// One thread, without its frames.
pub struct Member {
    pub rank: u32,
    pub process_rank: Option<u32>,
    pub node: u32,
    pub pid: u32,
    pub program: String,
    pub thread: ThreadStack,
}

impl Member {
    /// The rank that the program knows. It differs from the job's below torchrun.
    pub fn shown_rank(&self) -> u32 {
        self.process_rank.unwrap_or(self.rank)
    }
}

pub struct Group<'a> {
    pub key: &'a Key,
    /// By rank.
    pub members: Vec<&'a Member>,
}

impl Group<'_> {
    /// Its part of the output. The main threads of trainers are the first.
    pub fn section(&self) -> u8 {
        match (self.key.role, self.key.is_main) {
            (ProcessRole::Trainer, true) => 0,
            (ProcessRole::LoaderWorker, true) => 1,
            (ProcessRole::Unspecified, true) => 2,
            (ProcessRole::Launcher, _) => 4,
            (_, false) => 3,
        }
    }
}

#[derive(Default)]
pub struct Grouping {
    threads: HashMap<Key, Vec<Member>>,
    /// Each error, with the ranks that it concerns.
    pub errors: BTreeMap<String, BTreeSet<u32>>,
    pub ranks: usize,
    pub epoch: u32,
    pub unix_ms: u64,
}

impl Grouping {
    pub fn add(&mut self, stacks: RankStacks) {
        (self.ranks, self.epoch, self.unix_ms) =
            (self.ranks + 1, stacks.epoch, self.unix_ms.max(stacks.unix_ms));
        let mut note = |error: String| self.errors.entry(error).or_default().insert(stacks.rank);
        if !stacks.error.is_empty() {
            note(format!("no stacks: {}", stacks.error));
        }
        if stacks.omitted_processes > 0 {
            note("some processes are omitted, because they have ended or exceed a limit".into());
        }
        for process in stacks.processes {
            let role = process.role();
            if !process.error.is_empty() {
                note(format!("{}: {}", process.program, process.error));
            }
            for mut thread in process.threads {
                let frames = std::mem::take(&mut thread.frames);
                let key = Key {
                    role,
                    is_main: thread.tid == process.pid,
                    blocked: Some(thread.state())
                        .filter(|state| matches!(state, ProcessState::Stopped | ProcessState::InKernel)),
                    program: if frames.is_empty() { process.program.clone() } else { String::new() },
                    frames,
                };
                self.threads.entry(key).or_default().push(Member {
                    rank: stacks.rank,
                    process_rank: process.process_rank,
                    node: stacks.node_id,
                    pid: process.pid,
                    program: process.program.clone(),
                    thread,
                });
            }
        }
    }

    /// By section. Within one, blocked threads come first, and then the smallest groups.
    pub fn groups(&self) -> Vec<Group<'_>> {
        let order = |member: &Member| (member.shown_rank(), member.node, member.pid, member.thread.tid);
        let mut groups: Vec<_> = self
            .threads
            .iter()
            .map(|(key, members)| Group { key, members: members.iter().collect() })
            .collect();
        groups.iter_mut().for_each(|group| group.members.sort_by_key(|member| order(member)));
        groups.sort_by_key(|group| {
            (group.section(), group.key.blocked.is_none(), group.members.len(), order(group.members[0]))
        });
        groups
    }
}

//! Grouped stacks as text.

use super::super::progress::state_name;
use crate::date::moment;
use firefly_console::plural;
use firefly_proto::scheduler::{Frame, ProcessRole};
use firefly_types::text::visible;
use scheduler_server::stack_groups::{Group, Grouping, Member};
use std::collections::{BTreeMap, BTreeSet};

/// The ranks of a healthy job are at many different lines.
const MAX_GROUPS_PER_SECTION: usize = 8;
const MAX_RANGES: usize = 12;
/// Larger groups are shown without their nodes and process IDs.
const MAX_LISTED_MEMBERS: usize = 4;
const MAX_WAITS: usize = 3;

/// `shows_all` lifts the limit on groups, and includes launchers.
pub(super) fn render(job: &str, grouping: &Grouping, groups: &[Group<'_>], shows_all: bool) -> String {
    let time = moment(grouping.unix_ms);
    let ranks = plural(grouping.ranks, "rank");
    let mut lines = vec![format!(
        "{job}, attempt {}, {ranks}, at {time} UTC; the innermost call is first",
        grouping.epoch
    )];
    let mut hidden = 0;
    for section in groups.chunk_by(|a, b| a.section() == b.section()) {
        for (index, group) in section.iter().enumerate() {
            let is_idle_launcher = group.key.role == ProcessRole::Launcher
                && group.key.blocked.is_none()
                && groups[0].key.role != ProcessRole::Launcher;
            // The largest group shows what is normal.
            let fits = index < MAX_GROUPS_PER_SECTION - 1 || index == section.len() - 1;
            if shows_all || (fits && !is_idle_launcher) {
                lines.extend([String::new(), heading(group)]);
                lines.extend(waits(&group.members).into_iter().map(|wait| format!("  {wait}")));
                lines.extend(group.key.frames.iter().map(frame));
            } else if !is_idle_launcher {
                hidden += 1;
            }
        }
    }
    if hidden > 0 {
        lines.extend([
            String::new(),
            format!("{hidden} more stacks are not shown; select ranks with --rank, or use --json"),
        ]);
    }
    lines.extend((!grouping.errors.is_empty()).then(String::new));
    lines.extend(grouping.errors.iter().map(|(error, ranks)| format!("{}: {error}", rank_list(ranks))));
    lines.iter().map(|line| format!("{}\n", visible(line))).collect()
}

fn heading(group: &Group<'_>) -> String {
    let Group { key, members } = group;
    let mut heading = rank_list(&members.iter().map(|member| member.shown_rank()).collect());
    match key.role {
        ProcessRole::Trainer => {}
        ProcessRole::LoaderWorker => heading += ", loader worker",
        ProcessRole::Launcher => heading += &format!(", launcher {}", members[0].program),
        ProcessRole::Unspecified => heading += &format!(", {}", members[0].program),
    }
    if !key.is_main {
        heading += &format!(", thread {}", members[0].thread.name);
    }
    let processes: BTreeSet<_> = members.iter().map(|member| (member.node, member.pid)).collect();
    let mut details: Vec<_> = match processes.len() {
        ..=MAX_LISTED_MEMBERS => processes.iter().map(|(node, pid)| format!("n{node} pid {pid}")).collect(),
        count => vec![format!("{count} processes")],
    };
    details.extend((members.len() > processes.len()).then(|| format!("{} threads", members.len())));
    format!("{heading} ({})", details.join(", "))
}

/// The states, system calls and files of a group's threads, the rarest first.
fn waits(members: &[&Member]) -> Vec<String> {
    let mut waits: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for member in members {
        let thread = &member.thread;
        let mut wait = state_name(thread.state()).to_owned();
        match (&*thread.system_call, &*thread.kernel_function) {
            ("", "") => {}
            ("", function) => wait += &format!(", kernel function {function}"),
            (call, _) => wait += &format!(", system call {call}"),
        }
        if !thread.file.is_empty() {
            wait += &format!(", file {}", thread.file);
        }
        waits.entry(wait).or_default().insert(member.shown_rank());
    }
    let mut waits = Vec::from_iter(waits);
    waits.sort_by_key(|(_, ranks)| ranks.len());
    let count = waits.len();
    let line = |(wait, ranks)| if count == 1 { wait } else { format!("{}: {wait}", rank_list(&ranks)) };
    let rest = (count > MAX_WAITS).then(|| format!("{} more in --json", count - MAX_WAITS));
    waits.into_iter().take(MAX_WAITS).map(line).chain(rest).filter(|line| !line.is_empty()).collect()
}

/// The user's own code is marked.
fn frame(frame: &Frame) -> String {
    let mark = if frame.is_library { ' ' } else { '>' };
    let Frame { function, file, line, .. } = frame;
    let place = if frame.is_native {
        file.rsplit('/').next().unwrap_or(file).to_owned()
    } else {
        format!("{}:{line}", file.rsplit_once("-packages/").map_or(file.as_str(), |(_, name)| name))
    };
    if place.is_empty() { format!("  {mark} {function}") } else { format!("  {mark} {function} ({place})") }
}

/// Such as `ranks 0-6, 8`.
fn rank_list(ranks: &BTreeSet<u32>) -> String {
    let ranks = Vec::from_iter(ranks.iter().copied());
    let range = |run: &[u32]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    let mut ranges: Vec<_> = ranks.chunk_by(|a, b| b - a == 1).take(MAX_RANGES + 1).map(range).collect();
    if let Some(last) = ranges.get_mut(MAX_RANGES) {
        *last = format!("... ({} in total)", ranks.len());
    }
    format!("{} {}", if ranks.len() == 1 { "rank" } else { "ranks" }, ranges.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::scheduler::{ProcessStacks, ProcessState, RankStacks, ThreadStack};

    fn text(ranks: u32, thread_of: impl Fn(u32) -> (u32, ProcessState)) -> String {
        let mut grouping = Grouping::default();
        for rank in (0..ranks).rev() {
            let (line, state) = thread_of(rank);
            let frames =
                vec![Frame { function: "main".into(), file: "train.py".into(), line, ..Frame::default() }];
            let threads =
                vec![ThreadStack { tid: 100 + rank, state: state.into(), frames, ..ThreadStack::default() }];
            let process = ProcessStacks {
                pid: 100 + rank,
                role: ProcessRole::Trainer.into(),
                threads,
                ..ProcessStacks::default()
            };
            grouping.add(RankStacks { rank, node_id: 1, processes: vec![process], ..RankStacks::default() });
        }
        render("j1", &grouping, &grouping.groups(), false).split_once("\n\n").unwrap().1.to_owned()
    }

    #[test]
    fn the_odd_ranks_among_a_thousand_come_first() {
        let text = text(1_000, |rank| match rank {
            17 => (5, ProcessState::Sleeping),
            800 => (9, ProcessState::Stopped),
            _ => (9, ProcessState::Sleeping),
        });
        let expected = "rank 800 (n1 pid 900)\n  stopped\n  > main (train.py:9)\n\n\
                        rank 17 (n1 pid 117)\n  sleeping\n  > main (train.py:5)\n\n\
                        ranks 0-16, 18-799, 801-999 (998 processes)\n  sleeping\n  > main (train.py:9)\n";
        assert_eq!(text, expected);
    }

    #[test]
    fn the_output_stays_short_if_all_ranks_differ() {
        let text = text(1_000, |rank| (if rank % 2 == 0 { 0 } else { rank }, ProcessState::Running));
        assert!(text.lines().count() < 40 && text.contains("20, 22, ... (500 in total)"), "{text}");
        assert!(text.contains("493 more stacks are not shown"), "{text}");
    }
}

//! The next change of a control plane group, and whether disks are ready, or can leave without a loss of data.

use crate::record::refuse;
use firefly_control::disks::{Disk, disks};
use firefly_proto::mgmtd::{PublicState, RoutingTable};
use firefly_proto::store::Member;
use firefly_types::{ByteSize, ErrorKind, WireError};
use std::collections::BTreeSet;

/// A change of a group's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Add(u64),
    Remove(u64),
    TransferLeadership(u64),
    /// The next change must wait for this member.
    Await(u64),
}

/// What the registry wants of one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct Goal {
    /// The members that should vote.
    pub(crate) wanted: Vec<u64>,
    /// The members of departing machines.
    pub(crate) retired: Vec<u64>,
    /// The members and standbys that respond.
    pub(crate) running: BTreeSet<u64>,
}

/// The next change towards `goal` of a group that its leader describes as `members`. `None` if it is reached.
pub(crate) fn next_change(members: &[Member], goal: &Goal) -> Option<Change> {
    let is_running = |id: &u64| goal.running.contains(id);
    let (retired, staying): (Vec<&Member>, Vec<&Member>) =
        members.iter().partition(|member| goal.retired.contains(&member.id));
    // A dead member goes first: with it, a larger group would need every other member for its quorum.
    if let Some(dead) = retired.iter().find(|member| !member.leads && !is_running(&member.id)) {
        return Some(Change::Remove(dead.id));
    }
    let voters: Vec<&Member> = staying.into_iter().filter(|member| member.votes).collect();
    let missing: Vec<u64> =
        goal.wanted.iter().copied().filter(|id| voters.iter().all(|voter| voter.id != *id)).collect();
    if let Some(id) = missing.iter().find(|id| is_running(id)) {
        return Some(Change::Add(*id));
    }
    if let Some(silent) = missing.first() {
        return Some(Change::Await(*silent));
    }
    let leaving = retired.first()?;
    let (up, down): (Vec<&Member>, Vec<&Member>) =
        voters.into_iter().partition(|voter| voter.answers == Some(true) || is_running(&voter.id));
    if up.len() <= down.len() {
        return Some(Change::Await(down.first().map_or(leaving.id, |voter| voter.id)));
    }
    Some(if leaving.leads { Change::TransferLeadership(up[0].id) } else { Change::Remove(leaving.id) })
}

/// Fails unless the other disks can take over all data of the disks `leaving`.
pub(crate) fn check_departure(table: &RoutingTable, name: &str, leaving: &[u32]) -> Result<(), WireError> {
    let (own, others): (Vec<Disk>, Vec<Disk>) =
        disks(table).into_iter().partition(|disk| leaving.contains(&disk.node));
    let targets: BTreeSet<u32> = table
        .targets
        .iter()
        .filter(|target| leaving.contains(&target.node_id))
        .map(|target| target.target_id)
        .collect();
    let chains: Vec<_> =
        table.chains.iter().filter(|chain| chain.targets.iter().any(|id| targets.contains(id))).collect();
    if chains.is_empty() {
        return Ok(());
    }
    let lose =
        |cause: String| refuse(ErrorKind::Conflict, format!("the data on {name} cannot be moved: {cause}"));
    let down = chains
        .iter()
        .filter(|chain| chain.coding.is_none() && chain.states().all(|state| state != PublicState::Serving));
    if let down @ 1.. = down.count() {
        return lose(format!(
            "{down} of its chains have no serving replica. Start the machines that `ff status` names, bring its disks \
             back with `ff cluster join --replace`, or see docs/recovery.md"
        ));
    }
    let others: Vec<Disk> = others.into_iter().filter(|disk| disk.state == "up").collect();
    let hosts = others.iter().map(|disk| &disk.host).collect::<BTreeSet<_>>().len();
    let replicas = table.replication;
    if hosts == 0 {
        return lose("no other machine has a working disk. Join one first".into());
    }
    if hosts < replicas as usize {
        return lose(format!(
            "{replicas} replicas need {replicas} machines with disks, and {hosts} would remain. Join another machine \
             first, or run `ff fs replication {hosts} --wait`"
        ));
    }
    let widths = chains
        .iter()
        .filter_map(|chain| chain.coding)
        .map(|coding| coding.data_chunks + coding.parity_chunks);
    if let Some(width) = widths.max().filter(|width| *width as usize > others.len()) {
        return lose(format!(
            "erasure coding needs {width} disks, and {} would remain. Add disks first",
            others.len()
        ));
    }
    let used: u64 = own.iter().map(|disk| disk.used_bytes).sum();
    if let Some(free) =
        others.iter().map(|disk| disk.free_bytes).sum::<Option<u64>>().filter(|free| *free < used)
    {
        let (used, free) = (ByteSize(used), ByteSize(free));
        return lose(format!(
            "it stores {used}, and the other disks have {free} free. Delete files or add disks first"
        ));
    }
    Ok(())
}

/// Whether a write would still wait for new chains on these disks.
pub(crate) fn awaits_chains(table: &RoutingTable, disks: &[u32]) -> bool {
    // More replicas may need machines that have yet to join.
    if table.chains.is_empty() {
        return !disks.is_empty() && table.replication <= 1;
    }
    let new: BTreeSet<u32> =
        table.chains.iter().filter(|chain| chain.version == 1).map(|chain| chain.chain_id).collect();
    table.targets.iter().any(|target| disks.contains(&target.node_id) && new.contains(&target.chain_id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_proto::mgmtd::{ChainCoding, ChainInfo, DiskSpace, Location, NodeInfo, NodeRole, TargetInfo};

    /// Applies changes until none is left or one must wait. The first of `voters` leads.
    fn changes(voters: &[u64], goal: &Goal) -> Vec<Change> {
        let voter = |id: u64| Member { id, votes: true, leads: id == voters[0], ..Member::default() };
        let (mut members, mut changes) = (voters.iter().copied().map(voter).collect::<Vec<_>>(), Vec::new());
        while let Some(change) = next_change(&members, goal) {
            changes.push(change);
            match change {
                Change::Add(id) => members.push(voter(id)),
                Change::Remove(id) => members.retain(|member| member.id != id),
                Change::TransferLeadership(id) => {
                    members.iter_mut().for_each(|member| member.leads = member.id == id)
                }
                Change::Await(_) => break,
            }
            let running = members.iter().filter(|member| goal.running.contains(&member.id)).count();
            assert!(running * 2 > members.len() && members.iter().any(|member| member.leads), "{changes:?}");
        }
        changes
    }

    fn goal(wanted: &[u64], retired: &[u64], running: &[u64]) -> Goal {
        let running = running.iter().copied().collect();
        Goal { wanted: wanted.to_vec(), retired: retired.to_vec(), running }
    }

    #[test]
    fn a_group_keeps_its_quorum_through_every_change() {
        use Change::*;
        assert_eq!(changes(&[1], &goal(&[1, 2, 3], &[], &[1, 2, 3])), [Add(2), Add(3)]);
        assert_eq!(changes(&[1], &goal(&[1, 2, 3], &[], &[1, 2])), [Add(2), Await(3)]);
        assert_eq!(changes(&[1], &goal(&[1, 2], &[], &[1, 2])), [Add(2)]);
        assert_eq!(changes(&[1], &goal(&[2], &[1], &[1, 2])), [Add(2), TransferLeadership(2), Remove(1)]);
        assert_eq!(changes(&[2, 1, 3], &goal(&[2, 3, 4], &[1], &[2, 3, 4])), [Remove(1), Add(4)]);
        assert_eq!(changes(&[1, 2, 3], &goal(&[1, 2], &[3], &[1, 3])), [Await(2)]);
        assert_eq!(changes(&[1], &goal(&[], &[1], &[1])), [Await(1)]);
        assert_eq!(
            changes(&[1, 2, 3, 9], &goal(&[1, 2, 3], &[], &[1, 2, 3])),
            [],
            "an operator added member 9"
        );
    }

    /// One disk on each of three hosts, and a chain on the first two.
    fn table() -> RoutingTable {
        let node = |node_id: u32| NodeInfo {
            node_id,
            role: NodeRole::Storage.into(),
            alive: true,
            location: Some(Location { host: format!("h{node_id}"), ..Location::default() }),
            space: Some(DiskSpace { free_bytes: 100, ..DiskSpace::default() }),
            ..NodeInfo::default()
        };
        let target =
            |id| TargetInfo { target_id: id, node_id: id, chain_id: 1, used_bytes: 50, ..Default::default() };
        let states = vec![PublicState::Serving.into(); 2];
        RoutingTable {
            nodes: [1, 2, 3].map(node).into(),
            targets: [1, 2].map(target).into(),
            chains: vec![ChainInfo { chain_id: 1, targets: vec![1, 2], states, ..ChainInfo::default() }],
            replication: 2,
            ..RoutingTable::default()
        }
    }

    #[test]
    fn a_machine_waits_only_for_its_own_new_chains() {
        let mut table = table();
        table.chains[0].states.fill(PublicState::Lastsrv.into());
        table.chains[0].version = 1;
        assert!(awaits_chains(&table, &[1]) && !awaits_chains(&table, &[3]));
        table.chains[0].version = 3;
        assert!(!awaits_chains(&table, &[1]), "a lost chain must not block a replacement");
        table.chains.clear();
        assert!(!awaits_chains(&table, &[1]));
        table.replication = 1;
        assert!(awaits_chains(&table, &[1]) && !awaits_chains(&table, &[]));
    }

    #[test]
    fn disks_leave_only_if_their_data_can_move() {
        check_departure(&table(), "a", &[1]).unwrap();
        type Fault = fn(&mut RoutingTable);
        let faults: [(Fault, &str); 5] = [
            (|table| table.nodes[2].draining = true, "ff fs replication 1"),
            (|table| table.nodes.iter_mut().for_each(|node| node.alive = false), "no other machine"),
            (|table| table.chains[0].states.fill(PublicState::Lastsrv.into()), "no serving replica"),
            (|table| table.targets[0].used_bytes = 201, "free"),
            (
                |table| {
                    table.chains[0].coding =
                        Some(ChainCoding { data_chunks: 2, parity_chunks: 1, ..Default::default() })
                },
                "needs 3 disks",
            ),
        ];
        for (fault, cause) in faults {
            let mut table = table();
            fault(&mut table);
            assert!(check_departure(&table, "a", &[1]).unwrap_err().message.contains(cause), "{cause}");
            check_departure(&table, "without data", &[3]).unwrap();
        }
    }
}

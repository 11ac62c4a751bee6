//! Operators' orders: what is checked, and what becomes durable. Workers do the rest.

use crate::event::{Order, Role, Write};
use crate::moves::Cause;
use crate::planner::Planner;
use crate::state::{ChainEntry, ManagerState, NodeEntry, Work};
use firefly_types::{ErrorKind, NodeId, TargetId, WireError};

/// Bytes that a scrub reads per second and node unless told otherwise: a few percent of an SSD.
const SCRUB_RATE: u64 = 64 << 20;
/// Storage nodes at most.
const MAX_NODES: usize = fs3_core::placement::MAX_NODES;

fn refuse<T>(kind: ErrorKind, why: String) -> Result<T, WireError> {
    Err(WireError::new(kind, why))
}

impl ManagerState {
    pub(crate) fn order(&mut self, order: Order, work: &mut Work) -> Result<String, WireError> {
        match order {
            Order::AddNode(id) => self.add_node(id, work),
            Order::RemoveNode(id) => self.remove_node(id, work),
            Order::DrainNode(id) => self.drain_node(id, true, work),
            Order::UndrainNode(id) => self.drain_node(id, false, work),
            Order::DrainTarget(target) => {
                let to = Planner::new(self)
                    .destination(target, false)
                    .map_err(|why| WireError::new(ErrorKind::Unavailable, why))?;
                let new = self.begin_move(target, to, Cause::Drain, work)?;
                Ok(format!("{new} on {to} is replacing {target}; `ff fs workers` shows the progress"))
            }
            Order::ReplaceTarget(target) => {
                let Some((node, id)) = self.owners.get(&target).copied() else {
                    return refuse(ErrorKind::NotFound, format!("there is no target {target}"));
                };
                if !self.nodes.get(&node).is_some_and(|n| n.alive) {
                    return refuse(
                        ErrorKind::Unavailable,
                        format!("{node}, which holds {target}, is down: start it first, or drain the target"),
                    );
                }
                let new = match self.chains.get(&id).is_some_and(ChainEntry::is_lost) {
                    true => self.replace_coded_target(id, node, work)?,
                    false => self.begin_move(target, node, Cause::Replace, work)?,
                };
                Ok(format!("{new} on {node} is replacing {target}; `ff fs workers` shows the progress"))
            }
            Order::Rebalance { start } => {
                work.writes.insert(Write::Tasks);
                if !start {
                    self.tasks.rebalancing = false;
                    self.end_growth(work);
                    return Ok("rebalancing is stopped; moves in progress will finish".into());
                }
                self.start_rebalance(work);
                self.planned_moves = Planner::new(self).rebalance(self.first_moved_target).len();
                Ok(format!("{} targets to move; `ff fs workers` shows the progress", self.planned_moves))
            }
            Order::LayGroups(scheme) => self.create_groups(scheme, work),
            Order::SetReplication(replicas) => self.set_replication(replicas, work),
            Order::ResumeDisk(id) => self.resume_disk(id, work),
            Order::FinishUpgrade => Ok("the upgrade is already finalised".into()),
            Order::AcceptDisk(id) => self.accept_disk(id, work),
            Order::Promote(target) => self.promote(target, work),
            Order::Adopt(target) => self.adopt_target(target, work),
            Order::Scrub { start, rate_bytes } => {
                work.writes.insert(Write::Tasks);
                work.publishes = true;
                if !start {
                    self.tasks.scrubbing = false;
                    let pass = self.tasks.scrub_pass;
                    return Ok(format!("scrub {pass} is stopping; the continuous scrub keeps running"));
                }
                self.tasks.scrub_rate = if rate_bytes == 0 { SCRUB_RATE } else { rate_bytes };
                if !self.tasks.scrubbing {
                    (self.tasks.scrubbing, self.tasks.scrub_pass) = (true, self.tasks.scrub_pass + 1);
                }
                Ok(format!(
                    "scrub {} is running at {}/s per node; `ff fs scrub status` shows the progress",
                    self.tasks.scrub_pass,
                    firefly_types::ByteSize(self.tasks.scrub_rate)
                ))
            }
        }
    }

    fn add_node(&mut self, id: NodeId, work: &mut Work) -> Result<String, WireError> {
        match self.nodes.get(&id) {
            Some(node) if node.role == Role::Storage => {
                return refuse(ErrorKind::AlreadyExists, format!("{id} is already a storage node"));
            }
            Some(_) => {
                return refuse(
                    ErrorKind::AlreadyExists,
                    format!("{id} is a metadata server: choose another id"),
                );
            }
            None => {}
        }
        if self.nodes.values().filter(|n| n.role == Role::Storage).count() >= MAX_NODES {
            return refuse(
                ErrorKind::Unavailable,
                format!("the cluster is limited to {MAX_NODES} storage nodes"),
            );
        }
        let is_joining = self.settings.grows();
        self.nodes.insert(id, NodeEntry { is_joining, ..NodeEntry::new(Role::Storage) });
        work.writes.insert(Write::Node(id));
        work.publishes = true;
        work.note(format!("{id} was added"));
        Ok(match is_joining && self.settings.auto_rebalance {
            true => format!("{id} can now join, and then gets its share of the data"),
            false => format!("{id} can now join; `ff fs rebalance` moves targets to it"),
        })
    }

    fn remove_node(&mut self, id: NodeId, work: &mut Work) -> Result<String, WireError> {
        self.storage_node(id)?;
        let held: Vec<String> =
            self.owners.iter().filter(|(_, (owner, _))| *owner == id).map(|(t, _)| t.to_string()).collect();
        if !held.is_empty() {
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "{id} still holds {} targets: move them first with `ff fs disk drain {id}`",
                    held.len()
                ),
            );
        }
        self.nodes.remove(&id);
        self.recheck_standbys();
        self.contacts.remove(&id);
        self.refused_disks.remove(&id);
        self.refused_copies.remove(&id);
        work.writes.insert(Write::Node(id));
        let left: Vec<TargetId> =
            self.graves.iter().filter(|(_, (n, _))| *n == id).map(|(t, _)| *t).collect();
        for target in left {
            self.graves.remove(&target);
            work.writes.insert(Write::Grave(target));
        }
        work.publishes = true;
        work.note(format!("{id} was removed"));
        Ok(format!(
            "{id} is no longer part of the cluster; you can stop its server and remove its data directory"
        ))
    }

    fn drain_node(&mut self, id: NodeId, draining: bool, work: &mut Work) -> Result<String, WireError> {
        self.storage_node(id)?;
        if draining {
            let others =
                |(other, n): &(&NodeId, &NodeEntry)| **other != id && n.role == Role::Storage && !n.draining;
            let left = self.nodes.iter().filter(others).count();
            if left < self.replication as usize {
                return refuse(
                    ErrorKind::InvalidArgument,
                    format!(
                        "only {left} storage nodes would remain for {} replicas: add one first with `ff fs \
                         node add`",
                        self.replication
                    ),
                );
            }
        }
        if let Some(node) = self.nodes.get_mut(&id) {
            node.draining = draining;
        }
        work.writes.insert(Write::Node(id));
        work.publishes = true;
        let held = self.owners.values().filter(|(owner, _)| *owner == id).count();
        Ok(match draining {
            true => format!("{held} targets to move off {id}; `ff fs workers` shows the progress"),
            false => format!("{id} is no longer draining; it holds {held} targets"),
        })
    }

    pub(crate) fn storage_node(&self, id: NodeId) -> Result<(), WireError> {
        match self.nodes.get(&id) {
            Some(node) if node.role == Role::Storage => Ok(()),
            _ => refuse(
                ErrorKind::NotFound,
                format!("there is no storage node {id}: `ff fs node ls` lists the nodes"),
            ),
        }
    }
}

//! The reference model of the trash.

use super::posix::{Node, Posix, Refusals, Sort, When, Who};
use firefly_types::ErrorKind::*;

/// The longest gap within one batch of deletions, in steps: a minute.
const PAUSE: u64 = 60_000;

/// A trash entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kept {
    pub dir: u64,
    pub name: Vec<u8>,
    pub id: u64,
    /// The step that deleted it, and the tick that the server reports.
    pub step: u64,
    pub tick: u64,
}

impl Posix {
    /// The trash of a directory, newest first.
    pub fn kept_of(&self, dir: u64) -> Vec<Kept> {
        let mut kept: Vec<Kept> = self.kept.iter().filter(|kept| kept.dir == dir).cloned().collect();
        kept.sort_by(|a, b| b.step.cmp(&a.step).then_with(|| a.name.cmp(&b.name)));
        kept
    }

    /// Records that `id` has lost this name.
    pub(super) fn lose(&mut self, dir: u64, name: &[u8], id: u64) {
        if !self.keeps {
            return self.sweep(id);
        }
        self.kept.push(Kept { dir, name: name.to_vec(), id, step: self.step, tick: 0 });
        if self.nodes[&id].sort == Sort::Dir {
            let node = self.nodes.remove(&id).unwrap();
            self.hidden.insert(id, node);
        }
    }

    fn forget(&mut self, kept: &Kept) {
        self.kept.retain(|other| other != kept);
    }

    pub fn purge(&mut self, kept: &Kept) {
        self.forget(kept);
        if self.hidden.remove(&kept.id).is_some() {
            self.purge_of(kept.id);
        } else {
            self.sweep(kept.id);
        }
    }

    /// Purges the trash of a permanently deleted directory.
    pub(super) fn purge_of(&mut self, dir: u64) {
        self.kept_of(dir).iter().for_each(|kept| self.purge(kept));
    }

    fn lost(&self, id: u64) -> &Node {
        self.hidden.get(&id).unwrap_or_else(|| &self.nodes[&id])
    }

    /// Whether this user may restore or purge the entry.
    pub fn is_for(&self, who: &Who, kept: &Kept) -> bool {
        let owners = [Some(self.lost(kept.id).uid), self.nodes.get(&kept.dir).map(|dir| dir.uid)];
        who.uid == 0 || owners.contains(&Some(who.uid))
    }

    pub fn restore(&mut self, who: &Who, kept: &Kept, parent: u64, name: &[u8]) -> Result<(), Refusals> {
        let dir = self.dir(parent).map_err(|e| vec![e])?;
        let mut no = vec![];
        if !self.is_for(who, kept) {
            no.push(PermissionDenied);
        }
        if dir.names.contains_key(name) {
            no.push(AlreadyExists);
        }
        self.change_rights(who, parent, &mut no);
        if !no.is_empty() {
            return Err(no);
        }
        self.gather(kept);
        self.put(kept, parent, name);
        self.touch(parent);
        Ok(())
    }

    fn put(&mut self, kept: &Kept, parent: u64, name: &[u8]) {
        self.forget(kept);
        if let Some(node) = self.hidden.remove(&kept.id) {
            self.nodes.insert(kept.id, node);
        }
        self.node(kept.id).ctime = When::Step(self.step);
        let dir = if self.hidden.contains_key(&parent) { &mut self.hidden } else { &mut self.nodes };
        dir.get_mut(&parent).unwrap().names.insert(name.to_vec(), kept.id);
    }

    /// Relinks the entries that were deleted in one batch with a directory. Returns the batch's first step.
    fn gather(&mut self, dir: &Kept) -> u64 {
        let mut since = dir.step;
        if !self.hidden.contains_key(&dir.id) {
            return since;
        }
        for kept in self.kept_of(dir.id) {
            if since - kept.step > PAUSE {
                break;
            }
            let mut began = kept.step;
            if !self.hidden[&dir.id].names.contains_key(&kept.name) {
                began = self.gather(&kept);
                self.put(&kept, dir.id, &kept.name);
            }
            since = since.min(began);
        }
        since
    }
}

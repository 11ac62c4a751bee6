//! The audit log, stored in the scheduler's journal.

use firefly_proto::scheduler as wire;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

/// Maximum number of entries. Beyond it, the user with the most entries loses the oldest, so nobody
/// can flush out other users' entries.
const MAX_ENTRIES: usize = 50_000;
/// Maximum characters per text field.
const MAX_TEXT_CHARS: usize = 200;

/// One entry of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AuditEntry {
    pub(crate) number: u64,
    pub(crate) unix_ms: u64,
    /// The token's user, or the name that a holder of the cluster secret gave.
    pub(crate) user: String,
    /// The id of the token used. 0 means the cluster secret.
    pub(crate) token: u32,
    /// The client's IP address.
    pub(crate) from: String,
    pub(crate) did: String,
    /// The target job, node or token.
    pub(crate) to: String,
    /// The owner of the target job.
    pub(crate) owner: String,
    pub(crate) detail: String,
}

impl AuditEntry {
    pub(crate) fn to_wire(&self) -> wire::Act {
        let Self { number, unix_ms, user, token, from, did, to, owner, detail } = self.clone();
        wire::Act { number, unix_ms, user, token, from, did, to, owner, detail }
    }

    /// Whether the entry matches a job, node or user.
    fn is_about(&self, what: &str) -> bool {
        // An action on an array also applies to its members.
        let array = |label: &str| label.split('[').next().map(str::to_owned);
        // A maintenance window names its nodes and its times.
        self.to == what
            || self.to.split(' ').any(|word| word == what)
            || self.user == what
            || self.owner == what
            || (!what.is_empty() && array(&self.to) == array(what))
    }
}

/// The retained entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Audit {
    entries: BTreeMap<u64, Arc<AuditEntry>>,
    by_user: HashMap<String, VecDeque<u64>>,
    next: u64,
}

impl Audit {
    pub(crate) fn of(entries: Vec<AuditEntry>) -> Self {
        let mut audit = Self::default();
        entries.into_iter().for_each(|entry| audit.put(Arc::new(entry)));
        audit
    }

    fn put(&mut self, entry: Arc<AuditEntry>) {
        self.next = self.next.max(entry.number + 1);
        self.by_user.entry(entry.user.clone()).or_default().push_back(entry.number);
        self.entries.insert(entry.number, entry);
    }

    /// Appends an entry. Returns it as stored, and the number of the evicted entry, if any.
    pub(crate) fn note(&mut self, mut entry: AuditEntry, unix_ms: u64) -> (Arc<AuditEntry>, Option<u64>) {
        for text in [&mut entry.user, &mut entry.to, &mut entry.owner, &mut entry.detail] {
            *text = firefly_types::text::visible(text).chars().take(MAX_TEXT_CHARS).collect();
        }
        let entry = Arc::new(AuditEntry { number: self.next.max(1), unix_ms, ..entry });
        self.put(entry.clone());
        (entry, (self.entries.len() > MAX_ENTRIES).then(|| self.drop_one()).flatten())
    }

    fn drop_one(&mut self) -> Option<u64> {
        let (user, entries) = self.by_user.iter_mut().max_by_key(|(_, entries)| entries.len())?;
        let oldest = entries.pop_front()?;
        if entries.is_empty() {
            let user = user.clone();
            self.by_user.remove(&user);
        }
        self.entries.remove(&oldest);
        Some(oldest)
    }

    /// The entries that `sees` accepts, newest first, starting below `before` (0 starts at the
    /// newest).
    pub(crate) fn newest<'a>(
        &'a self,
        about: &'a str,
        before: u64,
        sees: impl Fn(&AuditEntry) -> bool + 'a,
    ) -> impl Iterator<Item = &'a Arc<AuditEntry>> {
        let until = if before == 0 { u64::MAX } else { before };
        let entries = self.entries.range(..until).rev().map(|(_, entry)| entry);
        entries.filter(move |entry| (about.is_empty() || entry.is_about(about)) && sees(entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(user: &str, to: &str) -> AuditEntry {
        AuditEntry { user: user.into(), to: to.into(), ..AuditEntry::default() }
    }

    #[test]
    fn entries_are_found_by_target_and_user() {
        let mut audit = Audit::default();
        for (user, to) in [("ann", "j1"), ("bob", "j12[3]"), ("ann", "j12"), ("bob", "n1\n<b>")] {
            audit.note(entry(user, to), 5);
        }
        let found = |about: &str, before| -> Vec<u64> {
            audit.newest(about, before, |_| true).map(|entry| entry.number).collect()
        };
        assert_eq!(found("", 0), [4, 3, 2, 1]);
        assert_eq!(found("", 3), [2, 1]);
        assert_eq!((found("j12", 0), found("j1", 0), found("ann", 0)), (vec![3, 2], vec![1], vec![3, 1]));
        assert_eq!(audit.newest("", 0, |entry| entry.user == "bob").count(), 2);
        assert_eq!(audit.entries[&4].to, r"n1\n<b>", "one line");
        // Numbering continues after a restart.
        let mut again = Audit::of(audit.entries.values().map(|entry| (**entry).clone()).collect());
        assert_eq!(again.note(entry("ann", "j2"), 6).0.number, 5);
    }

    #[test]
    fn one_user_cannot_evict_the_entries_of_others() {
        let mut audit = Audit::default();
        audit.note(entry("ann", "n1"), 1);
        let dropped = (0..MAX_ENTRIES as u64 + 9)
            .filter_map(|_| audit.note(entry("bob", "j1"), 2).1)
            .collect::<Vec<_>>();
        assert_eq!(dropped, (2..12).collect::<Vec<_>>());
        assert_eq!(audit.entries.len(), MAX_ENTRIES);
        assert_eq!(audit.newest("ann", 0, |_| true).count(), 1);
    }
}

//! The rules by which access ends with a Unix account or a group membership. This module does no I/O.
//!
//! The C library reports a directory service that is down, such as LDAP, in the same way as a deleted account. A machine
//! may also lack an account that the others have. So an absence counts only on a machine that has seen the account, and
//! only if its source is known to answer.

use firefly_types::bugs::Injected;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a directory service must lack an entry while it has other accounts. Those may come from a cache, in which
/// nscd keeps them for 10 minutes.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(900);

/// A user's name and UID.
pub(crate) type AccountId = (String, u32);

/// An account as one machine has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sighting {
    /// Whether it is in `/etc/passwd`, as opposed to a directory service.
    pub(crate) is_local: bool,
    /// Each group, with whether the machine's own files grant it.
    pub(crate) groups: BTreeMap<u32, bool>,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Present(Sighting),
    /// The UID belongs to another name.
    Reassigned,
    /// The account does not exist, or the name service has failed.
    Missing,
}

/// The stored record of an account. The default is one that no scheduler's machine has had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Account {
    /// By machine.
    sightings: BTreeMap<String, Sighting>,
    pub(super) left_groups: BTreeSet<u32>,
    pub(crate) has_ended: bool,
}

impl Account {
    /// The groups that the account last had on this machine, or else on another one.
    pub(crate) fn groups(&self, machine: &str) -> Option<Vec<u32>> {
        let sighting = self.sightings.get(machine).or_else(|| self.sightings.values().next())?;
        Some(sighting.groups.keys().filter(|gid| !self.left_groups.contains(gid)).copied().collect())
    }

    /// The record after a lookup. With `trusts_directory`, what the directory service lacks is taken as deleted.
    fn after(&self, machine: &str, finding: &Finding, trusts_directory: bool) -> Self {
        let earlier = self.sightings.get(machine);
        let has_ended = match finding {
            Finding::Present(found) => {
                let (mut next, mut sighting) = (Self { has_ended: false, ..self.clone() }, found.clone());
                for (&gid, &is_local) in earlier.iter().flat_map(|earlier| &earlier.groups) {
                    if is_local || trusts_directory {
                        next.left_groups.insert(gid);
                    } else {
                        sighting.groups.entry(gid).or_insert(false);
                    }
                }
                next.left_groups.retain(|gid| !found.groups.contains_key(gid));
                next.sightings.insert(machine.to_owned(), sighting);
                return next;
            }
            Finding::Reassigned => !self.sightings.is_empty(),
            Finding::Missing => earlier.is_some_and(|earlier| earlier.is_local || trusts_directory),
        };
        if has_ended { Self { has_ended, ..Self::default() } } else { self.clone() }
    }
}

/// A change of a record. It applies only if the record is still `old`, because lookups can overtake each other.
#[derive(Clone, Debug)]
pub(crate) struct AccountUpdate {
    pub(crate) id: AccountId,
    pub(super) old: Account,
    pub(super) new: Account,
}

/// Injected bugs, for negative controls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Bug {
    TrustsSilentDirectory,
    TrustsCachedAccounts,
}

/// The accounts and memberships that a directory service lacks, each with the time since when.
#[derive(Debug, Default)]
pub(crate) struct Absences {
    since: BTreeMap<AccountId, Duration>,
    bug: Injected<Bug>,
}

impl Absences {
    /// Turns one round of lookups into changes. `now` is monotonic.
    pub(crate) fn review(
        &mut self,
        machine: &str,
        findings: Vec<(AccountId, Account, Finding)>,
        now: Duration,
    ) -> Vec<AccountUpdate> {
        let is_answering = self.bug.is(Bug::TrustsSilentDirectory)
            || findings.iter().any(|(.., finding)| matches!(finding, Finding::Present(it) if !it.is_local));
        let (earlier, mut updates) = (std::mem::take(&mut self.since), Vec::new());
        for (id, old, finding) in findings {
            let [mut new, probable] = [false, true].map(|trusts| old.after(machine, &finding, trusts));
            if is_answering && new != probable {
                let since = earlier.get(&id).copied().unwrap_or(now);
                self.since.insert(id.clone(), since);
                if now >= since + CONFIRMATION_DELAY || self.bug.is(Bug::TrustsCachedAccounts) {
                    new = probable;
                }
            }
            if new != old {
                updates.push(AccountUpdate { id, old, new });
            }
        }
        updates
    }
}

#[cfg(test)]
mod tests {
    use super::Finding::{Missing, Reassigned};
    use super::*;

    fn present(is_local: bool, groups: &[u32]) -> Finding {
        Finding::Present(Sighting { is_local, groups: groups.iter().map(|gid| (*gid, is_local)).collect() })
    }

    /// The first user's record after rounds with a machine, a minute, and the findings for two users.
    fn after(bug: Option<Bug>, rounds: &[(&str, u64, [Finding; 2])]) -> Account {
        let mut absences = Absences { bug: bug.into(), ..Absences::default() };
        let mut accounts = [Account::default(), Account::default()];
        for (machine, minute, findings) in rounds {
            let findings =
                [0, 1].map(|n| ((String::new(), n as u32), accounts[n].clone(), findings[n].clone()));
            for update in absences.review(machine, findings.into(), Duration::from_secs(minute * 60)) {
                accounts[update.id.1 as usize] = update.new;
            }
        }
        accounts[0].clone()
    }

    #[test]
    fn a_local_account_ends_at_once_but_only_where_it_was_seen() {
        let has_ended = |first: Finding, machine, second: Finding| {
            after(None, &[("a", 0, [first, Missing]), (machine, 0, [second, Missing])]).has_ended
        };
        assert!(has_ended(present(true, &[]), "a", Missing));
        assert!(!has_ended(present(true, &[]), "b", Missing), "a new leader's machine may lack it");
        assert!(has_ended(present(false, &[]), "b", Reassigned));
        assert!(!has_ended(Reassigned, "a", Reassigned), "a token with --uid has no account here");
    }

    #[test]
    fn a_failing_directory_service_ends_nothing() {
        let user = || present(false, &[7]);
        let outage = [
            ("a", 0, [user(), user()]),
            // The second user stays in a cache for a while.
            ("a", 1, [Missing, user()]),
            ("a", 11, [Missing, user()]),
            ("a", 12, [Missing, Missing]),
            ("a", 600, [Missing, Missing]),
        ];
        assert_eq!(after(None, &outage).groups("a"), Some(vec![7]));
        for bug in [Bug::TrustsSilentDirectory, Bug::TrustsCachedAccounts] {
            assert_eq!(after(Some(bug), &outage).has_ended, firefly_types::bugs::ENABLED, "{bug:?}");
        }
        let deletion = [("a", 601, [Missing, user()]), ("a", 616, [Missing, user()])];
        assert!(!after(None, &[&outage[..], &deletion[..1]].concat()).has_ended);
        assert!(after(None, &[&outage[..], &deletion[..]].concat()).has_ended);
    }

    #[test]
    fn a_group_is_left_only_on_the_machine_that_granted_it() {
        let left = |is_local, machine, minute| {
            let [member, other] = [&[7, 8][..], &[7]].map(|groups| [present(is_local, groups), Missing]);
            let rounds = [("a", 0, member), (machine, 1, other.clone()), (machine, minute, other)];
            Vec::from_iter(after(None, &rounds).left_groups)
        };
        assert_eq!([left(true, "a", 1), left(false, "a", 16)], [[8], [8]]);
        assert!(left(true, "b", 99).is_empty() && left(false, "a", 15).is_empty());
    }
}

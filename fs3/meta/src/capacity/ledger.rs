//! The ledger of quota reservations: how much each client may still use without asking. Pure bookkeeping.

use crate::schema::Usage;
use firefly_types::ClientId;
use std::collections::HashMap;

/// A grant includes a surplus of at most one part in this many of the available quota, so that the client rarely asks.
const SURPLUS_DIVISOR: u64 = 16;
/// Largest surplus. It keeps the totals far from overflow under a huge limit.
const MAX_SURPLUS: u64 = 4 << 30;

/// The unit of a limit.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Resource {
    Bytes,
    Files,
}

impl Resource {
    /// This resource's part of `usage`; 0 if that is negative.
    pub(crate) fn of(self, usage: Usage) -> u64 {
        let amount = match self {
            Self::Bytes => usage.bytes,
            Self::Files => usage.inodes,
        };
        u64::try_from(amount).unwrap_or(0)
    }
}

/// The inodes that a reservation is for: those with one directory quota (0: none) and one owner.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Scope {
    pub(crate) quota: u64,
    pub(crate) uid: u32,
    pub(crate) resource: Resource,
}

impl Scope {
    fn accounts(self) -> [(Account, Resource); 2] {
        [(Account::Directory(self.quota), self.resource), (Account::User(self.uid), self.resource)]
    }
}

/// A quota that reservations count against.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Account {
    /// A directory quota, by its number.
    Directory(u64),
    User(u32),
}

/// The state of one reservation. Both totals only grow, so a late or repeated message changes nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Totals {
    pub(crate) granted: u64,
    pub(crate) returned: u64,
}

impl Totals {
    fn reserved(self) -> u64 {
        self.granted.saturating_sub(self.returned)
    }
}

/// The reservations on one account.
#[derive(Clone, Copy, Default)]
struct Sum {
    reserved: u128,
    holders: u64,
}

#[derive(Default)]
pub(crate) struct Ledger {
    clients: HashMap<ClientId, HashMap<Scope, Totals>>,
    sums: HashMap<(Account, Resource), Sum>,
}

impl Ledger {
    pub(crate) fn reserved(&self, account: Account, resource: Resource) -> u64 {
        self.sums.get(&(account, resource)).map_or(0, |sum| sum.reserved.try_into().unwrap_or(u64::MAX))
    }

    /// Raises the totals of a reservation. This also restores one that an earlier server granted.
    pub(crate) fn merge(&mut self, client: ClientId, scope: Scope, reported: Totals) -> Totals {
        let totals = self.clients.entry(client).or_default().entry(scope).or_default();
        let before = totals.reserved();
        totals.granted = totals.granted.max(reported.granted);
        totals.returned = totals.returned.max(reported.returned).min(totals.granted);
        let totals = *totals;
        self.update_sums(scope, before, totals.reserved());
        totals
    }

    /// Raises the granted total to at least `wanted`. `None`: that takes more than is `available`.
    pub(crate) fn grant(
        &mut self,
        client: ClientId,
        scope: Scope,
        wanted: u64,
        available: u64,
    ) -> Option<Totals> {
        let totals = self.merge(client, scope, Totals::default());
        if wanted <= totals.granted {
            return Some(totals);
        }
        let spare = available.checked_sub(wanted - totals.granted)?;
        // Without the holders in the divisor, a hundred clients would reserve nearly all of a quota and force recalls.
        let holders = |key| self.sums.get(key).map_or(0, |sum| sum.holders);
        let holders = scope.accounts().iter().map(holders).max().unwrap_or(0);
        let surplus = (spare / (SURPLUS_DIVISOR + 2 * holders)).min(MAX_SURPLUS);
        Some(self.merge(client, scope, Totals { granted: wanted.saturating_add(surplus), ..totals }))
    }

    /// Ends all reservations of some clients.
    pub(crate) fn remove(&mut self, is_gone: impl Fn(ClientId) -> bool) {
        let gone: Vec<_> = self.clients.extract_if(|client, _| is_gone(*client)).collect();
        for (scope, totals) in gone.into_iter().flat_map(|(_, scopes)| scopes) {
            self.update_sums(scope, totals.reserved(), 0);
        }
    }

    fn update_sums(&mut self, scope: Scope, before: u64, after: u64) {
        for key in scope.accounts() {
            let sum = self.sums.entry(key).or_default();
            sum.reserved = sum.reserved + u128::from(after) - u128::from(before);
            sum.holders = sum.holders + u64::from(after > 0) - u64::from(before > 0);
            if sum.holders == 0 {
                self.sums.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SCOPE: Scope = Scope { quota: 7, uid: 1000, resource: Resource::Bytes };

    fn reserved(ledger: &Ledger) -> [u64; 2] {
        SCOPE.accounts().map(|(account, resource)| ledger.reserved(account, resource))
    }

    #[test]
    fn repeated_and_late_messages_change_nothing() {
        let (mut ledger, client) = (Ledger::default(), ClientId(1));
        let first = ledger.grant(client, SCOPE, 100, 1700).unwrap();
        assert_eq!((first.granted, reserved(&ledger)), (200, [200; 2]));
        assert_eq!(ledger.grant(client, SCOPE, 100, 1500), Some(first));
        ledger.merge(client, SCOPE, Totals { granted: 200, returned: 150 });
        ledger.merge(client, SCOPE, first);
        assert_eq!(reserved(&ledger), [50; 2]);
        assert_eq!(ledger.reserved(Account::User(1000), Resource::Files), 0);
        ledger.remove(|gone| gone == client);
        assert_eq!(reserved(&ledger), [0; 2]);
    }

    #[test]
    fn a_grant_never_exceeds_what_is_available() {
        let mut ledger = Ledger::default();
        assert_eq!(ledger.grant(ClientId(1), SCOPE, 101, 100), None);
        assert_eq!(ledger.grant(ClientId(1), SCOPE, 100, 100).map(|totals| totals.granted), Some(100));
        ledger.merge(ClientId(2), SCOPE, Totals { granted: u64::MAX, returned: 0 });
        assert_eq!(reserved(&ledger), [u64::MAX; 2]);
        ledger.merge(ClientId(2), SCOPE, Totals { granted: 0, returned: u64::MAX });
        assert_eq!(reserved(&ledger), [100; 2]);
    }

    #[test]
    fn a_thousand_clients_leave_part_of_the_quota_unreserved() {
        let (mut ledger, limit) = (Ledger::default(), 1 << 30);
        for client in 0..1000 {
            let available = limit - reserved(&ledger)[0];
            ledger.grant(ClientId(client), SCOPE, 1, available).unwrap();
        }
        assert!(reserved(&ledger)[0] < limit / 20 * 19);
    }
}

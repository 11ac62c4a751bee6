//! The directories that only one client has used.
//!
//! Only there may a client defer `mkdir` and exclusive creates. Elsewhere they can be locks, which the server must decide.
//! The record is in memory, so a directory that is older than the record counts as used by others.

use crate::clock::{Clock, stamp};
use crate::schema::Stamp;
use firefly_types::{ClientId, InodeId, lock};
use std::collections::HashMap;
use std::sync::Mutex;

/// When the record has this many directories, it starts again.
const MAX_DIRECTORIES: usize = 1 << 20;

#[derive(Default)]
struct Record {
    /// `None`: several clients.
    users: HashMap<InodeId, Option<ClientId>>,
    /// Uses before this time are not known.
    since: Option<Stamp>,
}

pub(crate) struct DirectoryUsers(Mutex<Record>);

fn now(clock: &dyn Clock) -> Stamp {
    stamp(clock.file_time(clock.tick()))
}

impl DirectoryUsers {
    /// `is_new`: the file system was just created, so no earlier leader has seen a client.
    pub(crate) fn new(clock: &dyn Clock, is_new: bool) -> Self {
        Self(Mutex::new(Record { since: (!is_new).then(|| now(clock)), ..Record::default() }))
    }

    /// Records that the client reads or changes entries of the directory.
    pub(crate) fn record(&self, client: ClientId, dir: InodeId, clock: &dyn Clock) {
        let mut record = lock(&self.0);
        if record.users.len() >= MAX_DIRECTORIES {
            *record = Record { since: Some(now(clock)), ..Record::default() };
        }
        record.users.entry(dir).or_insert(Some(client)).take_if(|user| *user != client);
    }

    /// Whether it is certain that no other client has used the directory since it was `created`.
    pub(crate) fn is_private(&self, client: ClientId, dir: InodeId, created: Stamp) -> bool {
        let record = lock(&self.0);
        record.since.is_none_or(|since| since <= created)
            && record.users.get(&dir).is_none_or(|user| *user == Some(client))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::WallClock;

    #[test]
    fn a_directory_is_private_until_a_second_client_uses_it_or_its_history_is_unknown() {
        let (clock, dir) = (WallClock::default(), InodeId(7));
        let before = now(&clock);
        let users = DirectoryUsers::new(&clock, false);
        let after = now(&clock);
        users.record(ClientId(1), dir, &clock);
        let is_private = |client, created| users.is_private(ClientId(client), dir, created);
        assert_eq!([is_private(1, after), is_private(2, after), is_private(1, before)], [true, false, false]);
        for client in [2, 1] {
            users.record(ClientId(client), dir, &clock);
            assert!(!is_private(1, after) && !is_private(2, after));
        }
    }
}

//! Lookups of accounts on the scheduler's machine. They block while a directory service is slow.

use super::accounts::{AccountId, Finding, Sighting};
use firefly_types::account;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

const FILES: [&str; 2] = ["/etc/passwd", "/etc/group"];

/// A name for this machine's accounts. A reinstalled machine gets another one, because it starts without them.
pub(crate) fn machine_name() -> String {
    let id = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    super::access::digest(&(id + &firefly_types::procfs::host_name().unwrap_or_default()))
}

/// The machine's own accounts and groups. Unlike the name service, the files tell a failure from an absence.
pub(crate) struct LocalFiles {
    passwd: String,
    group: String,
}

/// The name, the ID and the fourth field of each line.
fn entries(text: &str) -> impl Iterator<Item = (&str, u32, &str)> {
    text.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some((fields.next()?, fields.nth(1)?.parse().ok()?, fields.next()?))
    })
}

impl LocalFiles {
    /// A value that changes with the files.
    pub(crate) fn version() -> [Option<(u64, i64, i64)>; 2] {
        FILES.map(|path| {
            std::fs::metadata(path).ok().map(|file| (file.ino(), file.ctime(), file.ctime_nsec()))
        })
    }

    /// `None` if a file is unreadable, or is being rewritten in place.
    pub(crate) fn read() -> Option<Self> {
        let [passwd, group] = FILES.map(|path| {
            let text = String::from_utf8_lossy(&std::fs::read(path).ok()?).into_owned();
            let is_complete = text.ends_with('\n') && entries(&text).any(|(_, id, _)| id == 0);
            is_complete.then_some(text)
        });
        Some(Self { passwd: passwd?, group: group? })
    }

    pub(crate) fn look_up(&self, (user, uid): &AccountId) -> Finding {
        let listed = entries(&self.passwd).find(|(name, id, _)| name == user && id == uid);
        let (gid, is_local) = match listed.and_then(|(.., gid)| gid.parse().ok()) {
            Some(gid) => (gid, true),
            None => match account::name_and_gid(*uid) {
                Some((name, gid)) if name == *user => (gid, false),
                Some(_) => return Finding::Reassigned,
                None => return Finding::Missing,
            },
        };
        let mut groups: BTreeMap<_, _> = account::groups_of(user, gid)
            .into_iter()
            .map(|group| (group, is_local && group == gid))
            .collect();
        let local = entries(&self.group).filter(|(.., members)| members.split(',').any(|name| name == user));
        groups.extend(local.map(|(_, group, _)| (group, true)));
        Finding::Present(Sighting { is_local, groups })
    }
}

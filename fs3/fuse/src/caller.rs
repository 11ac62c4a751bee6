//! On whose behalf a request runs. The kernel sends user and primary group; supplementary groups
//! are read from /proc while the caller waits in its system call.

use crate::kernel::Request;
use fs3_client::{Credentials, Fs3};
use std::sync::Once;

/// The metadata server accepts no more supplementary groups in a request.
const MAX_GROUPS: usize = 4096;

/// Ids of a request, before its groups are known.
#[derive(Clone, Copy)]
pub(crate) struct Caller {
    uid: u32,
    gid: u32,
    pid: u32,
    is_alias: bool,
    umask: u32,
}

impl Caller {
    pub(crate) fn of(request: &Request) -> Self {
        Self {
            uid: request.uid(),
            gid: request.gid(),
            pid: request.pid(),
            is_alias: request.is_alias(),
            umask: 0,
        }
    }

    /// The same, who makes something new with this umask.
    pub(crate) fn with_umask(self, umask: u32) -> Self {
        Self { umask, ..self }
    }

    /// 0: not known.
    pub(crate) fn thread(self) -> u32 {
        self.pid
    }

    pub(crate) fn is_root(self) -> bool {
        self.uid == 0
    }

    /// As [`Request::is_alias`].
    pub(crate) fn is_alias(self) -> bool {
        self.is_alias
    }

    /// The credentials to check where the kernel has checked already: it does not know the mount's access key.
    pub(crate) fn unchecked(self, fs: &Fs3) -> Credentials {
        if fs.maps_user(self.uid) { self.credentials(fs) } else { Credentials::ROOT }
    }

    /// With supplementary groups, which root does not need.
    pub(crate) fn credentials(self, fs: &Fs3) -> Credentials {
        let groups = if self.uid == 0 || self.pid == 0 || fs.has_fixed_user() {
            Vec::new()
        } else {
            groups_of(self.pid)
        };
        fs.effective(Credentials { uid: self.uid, gid: self.gid, groups, umask: self.umask })
    }
}

fn groups_of(pid: u32) -> Vec<u32> {
    // A process that is gone or hidden has no groups that could grant it anything.
    let status = firefly_types::procfs::read(&format!("/proc/{pid}/status")).unwrap_or_default();
    let mut groups = parse_groups(&status);
    if groups.len() > MAX_GROUPS {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            tracing::warn!(
                pid,
                "a process has {} supplementary groups, and only the lowest {MAX_GROUPS} give it access to fs3; \
                 use `newgrp` to make another one its primary group",
                groups.len()
            );
        });
        // This grants nothing, because the kernel has checked the permissions with all groups.
        groups.truncate(MAX_GROUPS);
    }
    groups
}

fn parse_groups(status: &str) -> Vec<u32> {
    status
        .lines()
        .find_map(|line| line.strip_prefix("Groups:"))
        .map(|groups| groups.split_whitespace().filter_map(|g| g.parse().ok()).collect())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_whose_name_is_not_utf8_keeps_its_groups() {
        let groups = std::thread::spawn(|| {
            std::fs::write("/proc/thread-self/comm", b"caf\xc3").unwrap();
            // SAFETY: the kernel reads one group id. The raw call affects only this thread.
            let is_set = unsafe { libc::syscall(libc::SYS_setgroups, 1, &4242_u32) } == 0;
            // SAFETY: it takes no arguments.
            is_set.then(|| groups_of(unsafe { libc::gettid() } as u32))
        });
        match groups.join().unwrap() {
            Some(groups) => assert_eq!(groups, [4242]),
            None => firefly_types::testing::skip("needs root"),
        }
    }

    #[test]
    fn groups_are_read_from_the_status_text() {
        assert_eq!(parse_groups("Name:\tx\nGroups:\t4 24 1000 \nVmPeak: 1\n"), [4, 24, 1000]);
        assert!(parse_groups("Groups:\t\n").is_empty());
        assert!(parse_groups("").is_empty());
    }
}

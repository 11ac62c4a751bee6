//! The leaf cgroup for the agent's own process.
//!
//! cgroup v2 refuses to enable a controller for the children of a cgroup that contains processes, except in the root.
//! In a login session or a container, the agent's cgroup contains the agent and whatever started it.

use super::{create_dir, processes, write};
use std::io;
use std::path::Path;

const NAME: &str = "firefly-agent";

/// Processes can fork while they are moved, so one pass may not be enough.
const MAX_PASSES: usize = 10;

/// The cgroup that the agent was started in. A restarted agent inherits the leaf, and must find its previous jobs.
pub(super) fn original(own: &Path) -> &Path {
    own.parent().filter(|_| own.ends_with(NAME)).unwrap_or(own)
}

/// Enables a controller for the children of `cgroup`. If its processes prevent that, they move to the leaf.
pub(super) fn enable_controller(cgroup: &Path, controller: &str) -> io::Result<()> {
    let enable = || write(&cgroup.join("cgroup.subtree_control"), &format!("+{controller}"));
    for _ in 0..MAX_PASSES {
        match enable() {
            Err(e) if e.kind() == io::ErrorKind::ResourceBusy => move_processes(cgroup)?,
            result => return result,
        }
    }
    enable()
}

fn move_processes(cgroup: &Path) -> io::Result<()> {
    let leaf = cgroup.join(NAME);
    create_dir(&leaf)?;
    for pid in processes(cgroup) {
        match write(&leaf.join("cgroup.procs"), &pid.to_string()) {
            Err(e) if e.raw_os_error() != Some(libc::ESRCH) => return Err(e),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup::OwnCgroups;
    use std::fs;
    use std::process::Command;

    #[test]
    fn a_restarted_agent_finds_its_original_cgroup() {
        let session = Path::new("/sys/fs/cgroup/user.slice/session-3.scope");
        assert_eq!(original(session), session);
        assert_eq!(original(&session.join(NAME)), session);
    }

    #[test]
    fn processes_move_to_the_leaf() {
        let Some((_, own)) = OwnCgroups::read().unwrap().unified else {
            return firefly_types::testing::skip("cgroup v2 is not mounted");
        };
        let session = original(&own).join(format!("firefly-test-{}.scope", std::process::id()));
        if fs::create_dir(&session).is_err() {
            return firefly_types::testing::skip("cgroups cannot be used here");
        }
        let mut shell = Command::new("sleep").arg("1000").spawn().unwrap();
        write(&session.join("cgroup.procs"), &shell.id().to_string()).unwrap();
        // A host with hybrid cgroups has its controllers in v1. `make rdma` runs this test on v2 alone.
        if fs::read_to_string(own.join("cgroup.controllers")).unwrap().contains("memory") {
            enable_controller(original(&own), "memory").unwrap();
            let refused = write(&session.join("cgroup.subtree_control"), "+memory").unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ResourceBusy);
            enable_controller(&session, "memory").unwrap();
            assert!(session.join(NAME).join("memory.max").exists());
        } else {
            move_processes(&session).unwrap();
        }
        let found = [processes(&session), processes(&session.join(NAME))];
        shell.kill().unwrap();
        shell.wait().unwrap();
        [session.join(NAME), session].iter().for_each(|dir| fs::remove_dir(dir).unwrap());
        assert_eq!(found, [vec![], vec![shell.id() as i32]]);
    }
}

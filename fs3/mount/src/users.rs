//! The processes that use a mount. The search reads only /proc, because the file system may be unresponsive.

use serde::Serialize;
use std::fs;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// A process with an open file, a mapping or its working directory on a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct User {
    /// Process id.
    pub pid: u32,
    /// The program's short name.
    pub name: String,
}

/// The users of the mount at `mountpoint`, among the processes that the caller may inspect.
pub fn users(mountpoint: &Path) -> Vec<User> {
    let Ok(processes) = fs::read_dir("/proc") else { return Vec::new() };
    let pids = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let mut users: Vec<User> = pids
        .filter(|pid| uses(*pid, mountpoint))
        .map(|pid| {
            let name = firefly_types::procfs::read(&format!("/proc/{pid}/comm")).unwrap_or_default();
            User { pid, name: name.trim_end().to_owned() }
        })
        .collect();
    users.sort_by_key(|user| user.pid);
    users
}

fn uses(pid: u32, mountpoint: &Path) -> bool {
    let process = PathBuf::from(format!("/proc/{pid}"));
    let below = |link: PathBuf| fs::read_link(link).is_ok_and(|path| path.starts_with(mountpoint));
    ["cwd", "root", "exe"].iter().any(|link| below(process.join(link)))
        || fs::read_dir(process.join("fd")).is_ok_and(|open| open.flatten().any(|file| below(file.path())))
        || fs::read_to_string(process.join("maps")).is_ok_and(|maps| is_mapped(&maps, mountpoint))
}

/// Lines of /proc/PID/maps end in the file that is mapped, if there is one.
fn is_mapped(maps: &str, mountpoint: &Path) -> bool {
    maps.lines()
        .filter_map(|line| line.find('/').map(|at| Path::new(&line[at..])))
        .any(|file| file.starts_with(mountpoint))
}

/// "bash (pid 12), python3 (pid 14)".
pub fn named(users: &[User]) -> String {
    let names: Vec<_> = users.iter().map(|user| format!("{} (pid {})", user.name, user.pid)).collect();
    names.join(", ")
}

/// A directory's path as the mount table lists it, with symbolic links resolved.
pub(crate) fn real_path(dir: &Path) -> std::io::Result<PathBuf> {
    use rustix::fs::{Mode, OFlags, open};
    let handle = open(dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    fs::read_link(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_found_by_its_working_directory_and_open_files() {
        let dir = tempfile::tempdir().unwrap();
        let path = real_path(dir.path()).unwrap();
        assert_eq!(users(&path), []);
        let file = fs::File::create(path.join("file")).unwrap();
        let own = users(&path);
        assert_eq!(own.iter().map(|user| user.pid).collect::<Vec<_>>(), [std::process::id()]);
        assert!(named(&own).ends_with(&format!(" (pid {})", std::process::id())));
        drop(file);
        let mut child = std::process::Command::new("sleep").arg("60").current_dir(&path).spawn().unwrap();
        let found = users(&path);
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found.iter().map(|user| user.pid).collect::<Vec<_>>(), [child.id()]);
    }

    #[test]
    fn mapped_files_count() {
        let maps =
            "7f00-7f01 r--p 00000000 00:32 12   /mnt/a b/lib.so\n7ffe-7fff rw-p 00000000 00:00 0   [stack]\n";
        assert!(is_mapped(maps, Path::new("/mnt/a b")));
        assert!(!is_mapped(maps, Path::new("/mnt/a")));
    }
}

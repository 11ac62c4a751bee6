//! A cluster with a repository, and the comparison of directory trees.

use firefly_local::Shape;
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use rand::{Rng as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::ffi::CString;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

pub(super) const MIB: u64 = 1 << 20;
const PASSWORD: &str = "correct horse";

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) mount: PathBuf,
    pub(super) repo: PathBuf,
    pub(super) restic: PathBuf,
    /// The environment of `ff backup` and restic.
    pub(super) variables: BTreeMap<&'static str, String>,
}

impl Site {
    /// The repository is not created yet.
    pub(super) fn start() -> Self {
        Self::of(Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, ..Shape::default() }))
    }

    /// The servers and `ff backup` take the offset of their clock from the file `clock` in the cluster's directory.
    pub(super) fn with_clock(shape: &Shape, faketime: &Path) -> Self {
        let cluster = Cluster::laid_out(shape);
        let clock = cluster.dir().join("clock");
        fs::write(&clock, "+0\n").unwrap();
        let variables = [
            ("LD_PRELOAD", faketime.to_str().unwrap()),
            ("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("FAKETIME_FORCE_MONOTONIC_FIX", "0"),
            ("NO_FAKE_STAT", "1"),
        ];
        let mut up = Command::new(ff());
        up.arg("--state").arg(cluster.local.state()).arg("up").envs(variables);
        ran(up).ok();
        let mut site = Self::of(cluster);
        site.variables.extend(variables.map(|(name, value)| (name, value.to_owned())));
        site
    }

    fn of(mut cluster: Cluster) -> Self {
        fs::write(cluster.dir().join("password"), PASSWORD).unwrap();
        let (mount, repo) = (cluster.mount(), cluster.dir().join("repo"));
        let passwords = [("RESTIC_PASSWORD", PASSWORD.to_owned())];
        let places =
            ["FIREFLY_BACKUP_REPO", "RESTIC_REPOSITORY"].map(|name| (name, repo.display().to_string()));
        Self {
            cluster,
            mount,
            repo,
            restic: "restic".into(),
            variables: passwords.into_iter().chain(places).collect(),
        }
    }

    /// `ff --json backup` with these words.
    pub(super) fn command(&self, words: &str) -> Command {
        let mut command = Command::new(ff());
        command
            .arg("--state")
            .arg(self.cluster.local.state())
            .args(["--json", "backup"])
            .args(words.split(' '));
        command
            .env_remove("AWS_PROFILE")
            .env("HOME", self.cluster.dir())
            .envs(&self.variables)
            .current_dir(self.cluster.dir());
        command
    }

    pub(super) fn backup(&self, words: &str) -> Ran {
        ran(self.command(words))
    }

    #[track_caller]
    pub(super) fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.backup(words).ok()).unwrap()
    }

    /// Schedules backups with the recovery file `recovery`, and waits for the first.
    pub(super) fn schedule(&self) {
        self.json(&format!(
            "schedule set {} --recovery-file recovery --password-file password",
            self.repo.display()
        ));
        eventually("the first backup", || self.json("schedule show")["status"]["healthy"] == true);
        // This also waits for the retention that follows it.
        self.json("schedule run");
    }

    /// Recovers into a cluster that stays, and returns it with the outcome.
    pub(super) fn rehearse(&self, options: &str) -> (Rehearsal, Value) {
        let rehearsal = Rehearsal(self.cluster.dir().join("rehearsal"));
        let done =
            self.backup(&format!("rehearse --recovery-file recovery --dir rehearsal --keep {options}"));
        (rehearsal, serde_json::from_str(&done.out).expect(&done.err))
    }

    pub(super) fn restic(&self, words: &str) -> Command {
        let mut command = Command::new(&self.restic);
        command
            .arg("--no-cache")
            .args(words.split(' '))
            .current_dir(self.cluster.dir())
            .envs(&self.variables);
        command
    }

    /// Runs a shell script in the mount.
    #[track_caller]
    pub(super) fn shell(&self, script: &str) {
        let mut command = Command::new("bash");
        command.args(["-ec", script]).current_dir(&self.mount);
        ran(command).ok();
    }

    /// The files below a directory of the repository, largest first.
    pub(super) fn objects(&self, directory: &str) -> Vec<PathBuf> {
        let mut found = paths_below(&self.repo.join(directory));
        found.retain(|path| path.is_file() && path.extension().is_none());
        found.sort_by_cached_key(|path| std::cmp::Reverse(path.metadata().map_or(0, |found| found.len())));
        found
    }

    /// Asserts that two directories of fs3 are equal in everything.
    #[track_caller]
    pub(super) fn assert_equal(&self, a: &str, b: &str) {
        assert_same(&describe(&self.mount.join(a), true), &describe(&self.mount.join(b), true));
    }
}

/// The state directory of a rehearsal's cluster.
pub(super) struct Rehearsal(PathBuf);

impl Rehearsal {
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(ff());
        command.arg("--state").arg(&self.0).args(args);
        command
    }

    pub(super) fn ff(&self, args: &[&str]) -> Ran {
        ran(self.command(args))
    }

    pub(super) fn read(&self, path: &str) -> Option<Vec<u8>> {
        let output = self.command(&["fs", "cat", path]).output().unwrap();
        output.status.success().then_some(output.stdout)
    }
}

impl Drop for Rehearsal {
    fn drop(&mut self) {
        self.ff(&["down"]);
        let _ = fs::remove_dir_all(&self.0);
    }
}

pub(super) fn has_restic() -> bool {
    let is_installed = Command::new("restic").arg("version").output().is_ok();
    if !is_installed {
        firefly_types::testing::skip("restic is not installed: run `deploy/setup.sh test`");
    }
    is_installed
}

pub(super) fn random_bytes(seed: u64, length: u64) -> Vec<u8> {
    let mut bytes = vec![0; length as usize];
    ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

fn c_string(bytes: &[u8]) -> CString {
    CString::new(bytes).unwrap()
}

#[track_caller]
pub(crate) fn set_xattr(path: &Path, name: &[u8], value: &[u8]) {
    let (path, name) = (c_string(path.as_os_str().as_bytes()), c_string(name));
    // SAFETY: both strings are NUL-terminated, and the length is that of the value.
    let set = unsafe { libc::lsetxattr(path.as_ptr(), name.as_ptr(), value.as_ptr().cast(), value.len(), 0) };
    assert_eq!(set, 0, "{path:?} {name:?}: {}", std::io::Error::last_os_error());
}

fn xattrs(path: &Path) -> BTreeMap<CString, Vec<u8>> {
    let (path, mut names) = (c_string(path.as_os_str().as_bytes()), vec![0u8; 4096]);
    // SAFETY: the path is NUL-terminated, and the length is that of the buffer.
    let length = unsafe { libc::llistxattr(path.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
    let names =
        names[..usize::try_from(length).unwrap()].split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let with_value = |name: CString| {
        let mut value = vec![0u8; 4096];
        // SAFETY: both strings are NUL-terminated, and the length is that of the buffer.
        let length =
            unsafe { libc::lgetxattr(path.as_ptr(), name.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
        value.truncate(length.try_into().unwrap());
        (name, value)
    };
    names.map(c_string).map(with_value).collect()
}

/// A hash of the content. With `holes`, it covers their positions in place of their zeros.
fn content_hash(path: &Path, holes: bool) -> u64 {
    let (file, mut hasher, mut at) = (File::open(path).unwrap(), DefaultHasher::new(), 0);
    let size = file.metadata().unwrap().len();
    let seek = |at: u64, whence| {
        // SAFETY: lseek takes no pointers.
        let found = unsafe { libc::lseek(file.as_raw_fd(), at as i64, whence) };
        u64::try_from(found).unwrap_or(size)
    };
    while at < size {
        let start = if holes { seek(at, libc::SEEK_DATA) } else { at };
        at = if holes { seek(start, libc::SEEK_HOLE) } else { size };
        let mut data = vec![0; (at - start) as usize];
        file.read_exact_at(&mut data, start).unwrap();
        hasher.write_u64(start);
        hasher.write(&data);
    }
    hasher.finish()
}

/// `top` and everything below it, sorted.
pub(super) fn paths_below(top: &Path) -> Vec<PathBuf> {
    let (mut found, mut next) = (Vec::new(), vec![top.to_owned()]);
    while let Some(path) = next.pop() {
        if path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
            next.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        found.push(path);
    }
    found.sort();
    found
}

pub(crate) type Description = BTreeMap<PathBuf, String>;

/// Everything that a backup keeps. `with_fs3` includes what restic does not restore: holes and fs3's own attributes.
pub(crate) fn describe(top: &Path, with_fs3: bool) -> Description {
    let mut first_names = HashMap::new();
    let describe = |path: PathBuf| {
        let (stat, relative) = (path.symlink_metadata().unwrap(), path.strip_prefix(top).unwrap().to_owned());
        let mut xattrs = xattrs(&path);
        // The state of the backup schedule.
        xattrs.retain(|name, _| !name.as_bytes().starts_with(b"trusted.firefly.backup."));
        xattrs.retain(|name, _| with_fs3 || name.to_str().is_ok_and(|name| !name.starts_with("fs3.")));
        let content = stat.is_file().then(|| (stat.len(), content_hash(&path, with_fs3)));
        let first_name = first_names.entry(stat.ino()).or_insert(relative.clone());
        let numbers = (stat.uid(), stat.gid(), stat.mtime(), stat.mtime_nsec(), stat.rdev());
        let (mode, target) = (stat.mode(), fs::read_link(&path).ok());
        (relative, format!("{mode:o} {numbers:?} {content:?} {target:?} {first_name:?} {xattrs:?}"))
    };
    paths_below(top).into_iter().map(describe).collect()
}

#[track_caller]
pub(crate) fn assert_same(a: &Description, b: &Description) {
    let differing = a.keys().chain(b.keys()).filter(|path| a.get(*path) != b.get(*path));
    let lines: Vec<_> =
        differing.map(|path| format!("{path:?}:\n  {:?}\n  {:?}", a.get(path), b.get(path))).collect();
    assert!(lines.is_empty(), "{}", lines.join("\n"));
}

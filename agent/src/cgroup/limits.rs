//! A job's resource limits on one node, and their translation to cgroup settings.

use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};

/// The cgroup version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    /// One hierarchy per controller.
    One,
    /// One unified hierarchy.
    Two,
}

impl Version {
    pub(crate) fn memory_limit_file(self) -> &'static str {
        match self {
            Self::One => "memory.limit_in_bytes",
            Self::Two => "memory.max",
        }
    }
}

/// A job's resource limits on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Limits {
    /// 0 means unlimited.
    pub(crate) memory_bytes: u64,
    /// The job's CPU share under contention. It may also use idle cores.
    pub(crate) cores: u32,
    /// Includes threads. 0 means unlimited.
    pub(crate) processes: u32,
}

/// A cgroup file and the value to write to it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) controller: &'static str,
    pub(crate) file: &'static str,
    pub(crate) value: String,
    /// The file may be missing, as on kernels without swap.
    pub(crate) is_optional: bool,
}

impl Setting {
    pub(crate) fn new(controller: &'static str, file: &'static str, value: u64) -> Self {
        Self { controller, file, value: value.to_string(), is_optional: false }
    }
}

impl Limits {
    /// The settings that enforce these limits. See cgroup-v1 and cgroup-v2 in the kernel's
    /// Documentation/admin-guide.
    pub(crate) fn settings(&self, version: Version) -> Vec<Setting> {
        let set = Setting::new;
        let cores = u64::from(self.cores.max(1));
        let mut settings = vec![match version {
            Version::One => set("cpu", "cpu.shares", (cores * 1024).min(262_144)),
            // The factor keeps weights distinct up to 1000 cores.
            Version::Two => set("cpu", "cpu.weight", (cores * 10).min(10_000)),
        }];
        if self.processes > 0 {
            settings.push(set("pids", "pids.max", self.processes.into()));
        }
        if self.memory_bytes > 0 {
            // Swap is disabled, because a swapping job is slow for no reason that its user can see.
            let (swap, swapped) = match version {
                Version::One => ("memory.memsw.limit_in_bytes", self.memory_bytes),
                Version::Two => ("memory.swap.max", 0),
            };
            settings.push(set("memory", version.memory_limit_file(), self.memory_bytes));
            settings.push(Setting { is_optional: true, ..set("memory", swap, swapped) });
        }
        settings
    }

    /// The message for a job whose processes were OOM-killed after using `used` bytes.
    pub(crate) fn out_of_memory(&self, used: u64, has_reached_limit: bool) -> String {
        let used = ByteSize(used);
        match self.memory_bytes {
            0 => format!(
                "out of memory: the node ran out of memory; the job used {used} and has no \
                 memory limit"
            ),
            requested if !has_reached_limit => format!(
                "out of memory: the node ran out of memory, although the job used only {used} of the {} that it \
                 requested; check the node's /dev/shm and its processes outside jobs",
                ByteSize(requested)
            ),
            requested => {
                format!(
                    "out of memory: the job used {used} on this node and requested {}; \
                     request more with --memory",
                    ByteSize(requested)
                )
            }
        }
    }
}

/// Looks up `name` in a file of `name value` lines.
pub(crate) fn number(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(limits: Limits, version: Version) -> Vec<(&'static str, String)> {
        limits.settings(version).into_iter().map(|s| (s.file, s.value)).collect()
    }

    #[test]
    fn limits_map_to_v1_and_v2_files() {
        let limits = Limits { memory_bytes: 1 << 30, cores: 4, processes: 100 };
        let gib = || (1_u64 << 30).to_string();
        let one = [
            ("cpu.shares", "4096".to_owned()),
            ("pids.max", "100".into()),
            ("memory.limit_in_bytes", gib()),
            ("memory.memsw.limit_in_bytes", gib()),
        ];
        assert_eq!(written(limits, Version::One), one);
        let two = [
            ("cpu.weight", "40".to_owned()),
            ("pids.max", "100".into()),
            ("memory.max", gib()),
            ("memory.swap.max", "0".into()),
        ];
        assert_eq!(written(limits, Version::Two), two);
    }

    #[test]
    fn no_memory_request_means_no_limit() {
        for version in [Version::One, Version::Two] {
            let files = written(Limits::default(), version);
            assert!(files.iter().all(|(file, _)| file.starts_with("cpu.")), "{files:?}");
        }
        assert_eq!(written(Limits { cores: u32::MAX, ..Limits::default() }, Version::Two)[0].1, "10000");
    }

    #[test]
    fn oom_message_has_usage_and_limit() {
        let limits = Limits { memory_bytes: 64 << 20, ..Limits::default() };
        let reason = limits.out_of_memory(63 << 20, true);
        assert_eq!(
            reason,
            "out of memory: the job used 63MiB on this node and requested 64MiB; request more \
             with --memory"
        );
        assert!(Limits::default().out_of_memory(1, false).contains("no memory limit"));
        assert!(limits.out_of_memory(1 << 20, false).contains("used only 1MiB of the 64MiB"));
        assert_eq!(number("oom 3\noom_kill 2\n", "oom_kill"), Some(2));
        assert_eq!(number("oom_kill x\noom_kill", "oom_kill"), None);
    }
}

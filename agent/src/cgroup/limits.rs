//! What a job may use of its node, in the kernel's words.

use firefly_types::ByteSize;
use serde::{Deserialize, Serialize};

/// Of the kernel's two kinds of groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    /// A tree for each controller.
    One,
    /// One tree for all.
    Two,
}

/// What a job may use on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Limits {
    /// 0: it has asked for none, and gets what there is.
    pub(crate) memory_bytes: u64,
    /// Those that it has when all are busy; idle ones it may use besides.
    pub(crate) cores: u32,
    /// With threads. 0: any number.
    pub(crate) processes: u32,
}

/// A file of a group, and what to write there.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) controller: &'static str,
    pub(crate) file: &'static str,
    pub(crate) value: String,
    /// Kernels without swap have no such file.
    pub(crate) is_optional: bool,
}

impl Limits {
    /// What holds a job to them: Documentation/admin-guide of the kernel, cgroup-v1 and cgroup-v2.
    pub(crate) fn settings(&self, version: Version) -> Vec<Setting> {
        let set = |controller, file, value: u64| Setting {
            controller,
            file,
            value: value.to_string(),
            is_optional: false,
        };
        let cores = u64::from(self.cores.max(1));
        let mut settings = vec![match version {
            Version::One => set("cpu", "cpu.shares", (cores * 1024).min(262_144)),
            // So that 1000 cores still are more than 999.
            Version::Two => set("cpu", "cpu.weight", (cores * 10).min(10_000)),
        }];
        if self.processes > 0 {
            settings.push(set("pids", "pids.max", self.processes.into()));
        }
        if self.memory_bytes > 0 {
            // A job that swaps is slow for no reason that its user sees: it is not given swap in place of memory.
            let (memory, swap, swapped) = match version {
                Version::One => ("memory.limit_in_bytes", "memory.memsw.limit_in_bytes", self.memory_bytes),
                Version::Two => ("memory.max", "memory.swap.max", 0),
            };
            settings.push(set("memory", memory, self.memory_bytes));
            settings.push(Setting { is_optional: true, ..set("memory", swap, swapped) });
        }
        settings
    }

    /// Why the kernel has ended processes of a job that had taken `used` bytes of memory.
    pub(crate) fn out_of_memory(&self, used: u64) -> String {
        let used = ByteSize(used);
        match self.memory_bytes {
            0 => format!(
                "out of memory: the node ran out of memory; the job used {used} and has no \
                 memory limit"
            ),
            asked => {
                format!(
                    "out of memory: the job used {used} on this node and requested {}; \
                     request more with --memory",
                    ByteSize(asked)
                )
            }
        }
    }
}

/// A number from a file with a name and a number in each line.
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
    fn limits_are_written_as_each_version_wants_them() {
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
    fn who_asked_for_no_memory_is_not_limited() {
        for version in [Version::One, Version::Two] {
            let files = written(Limits::default(), version);
            assert!(files.iter().all(|(file, _)| file.starts_with("cpu.")), "{files:?}");
        }
        assert_eq!(written(Limits { cores: u32::MAX, ..Limits::default() }, Version::Two)[0].1, "10000");
    }

    #[test]
    fn the_reason_has_both_amounts() {
        let limits = Limits { memory_bytes: 64 << 20, ..Limits::default() };
        let reason = limits.out_of_memory(63 << 20);
        assert_eq!(
            reason,
            "out of memory: the job used 63MiB on this node and requested 64MiB; request more \
             with --memory"
        );
        assert!(Limits::default().out_of_memory(1).contains("no memory limit"));
        assert_eq!(number("oom 3\noom_kill 2\n", "oom_kill"), Some(2));
        assert_eq!(number("oom_kill x\noom_kill", "oom_kill"), None);
    }
}

//! The part of the machine that all jobs share. The rest is reserved for its services, such as `ff serve` and the mount.

use super::limits::{Setting, Version};
use crate::config::JobLimits;
use firefly_types::memory::{lower_to_cgroup_limits, total_bytes};
use std::fs;
use std::path::PathBuf;

const MIN_RESERVED_BYTES: u64 = 512 << 20;
const MAX_RESERVED_BYTES: u64 = 16 << 30;
const DEFAULT_RESERVED_CPU_PERCENT: u32 = 50;
/// Jobs keep this much even if a setting reserves the whole machine, because a limit of 0 would mean none.
const MIN_POOL_BYTES: u64 = 64 << 20;
const MIN_POOL_PROCESSES: u64 = 64;

/// The resources of the machine, or of the container in which the agent runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) memory_bytes: u64,
    pub(crate) cores: u32,
    /// Includes threads.
    pub(crate) processes: u64,
}

impl Machine {
    /// Reads the kernel's totals, and lowers them to the limits of these cgroups and their ancestors.
    pub(crate) fn read(cgroups: &[PathBuf]) -> Self {
        let lowest = |total: u64, files: &[&str]| {
            cgroups.iter().fold(total, |total, dir| lower_to_cgroup_limits(total, dir, files))
        };
        Self {
            memory_bytes: lowest(total_bytes(), &["memory.max", "memory.limit_in_bytes"]),
            cores: super::cores(),
            processes: lowest(kernel_processes(), &["pids.max"]),
        }
    }
}

/// The number of processes and threads that the kernel allows. 0 if it is unknown.
pub(crate) fn kernel_processes() -> u64 {
    let read = |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse().ok();
    ["pid_max", "threads-max"].into_iter().filter_map(read).min().unwrap_or(0)
}

/// The limits of all jobs together. 0 means unlimited, which happens only if the machine's total is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pool {
    pub(crate) memory_bytes: u64,
    pub(crate) processes: u64,
    pub(crate) processes_per_job: u32,
    cores: u32,
    reserved_cpu_percent: u32,
}

impl Pool {
    pub(crate) fn new(machine: Machine, limits: &JobLimits) -> Self {
        let rest = |total: u64, reserved: u64, min: u64| total.saturating_sub(reserved).max(min.min(total));
        let Machine { memory_bytes, cores, processes } = machine;
        let default = (memory_bytes / 16).clamp(MIN_RESERVED_BYTES, MAX_RESERVED_BYTES).min(memory_bytes / 2);
        let reserved_bytes = limits.reserved_memory.map_or(default, |size| size.0);
        Self {
            // Whole MiB, the unit in which the scheduler states the maximum.
            memory_bytes: rest(memory_bytes, reserved_bytes, MIN_POOL_BYTES) >> 20 << 20,
            processes: rest(
                processes,
                limits.reserved_processes.map_or(processes / 4, u64::from),
                MIN_POOL_PROCESSES,
            ),
            processes_per_job: limits.processes.unwrap_or(u32::try_from(processes / 2).unwrap_or(u32::MAX)),
            cores,
            reserved_cpu_percent: limits.reserved_cpu_percent.unwrap_or(DEFAULT_RESERVED_CPU_PERCENT),
        }
    }

    /// The settings of the jobs' parent cgroup, whose processes now use `used_bytes` of memory.
    pub(super) fn settings(&self, version: Version, used_bytes: u64) -> Vec<Setting> {
        let percent = u64::from(self.reserved_cpu_percent.clamp(1, 99));
        let weight = |of_services: u64| of_services * (100 - percent) / percent;
        let mut settings = vec![match version {
            // The jobs compete with each thread of the services, which has 1024 shares and needs at most one core.
            Version::One => {
                Setting::new("cpu", "cpu.shares", weight(1024 * u64::from(self.cores)).clamp(2, 262_144))
            }
            // They compete with the services' cgroup, such as system.slice, whose default weight is 100.
            Version::Two => Setting::new("cpu", "cpu.weight", weight(100).clamp(1, 10_000)),
        }];
        if self.processes > 0 {
            settings.push(Setting::new("pids", "pids.max", self.processes));
        }
        // A limit below the current use would kill jobs that started before an upgrade or a change of the reserve.
        if self.memory_bytes > 0 && used_bytes <= self.memory_bytes {
            settings.push(Setting::new("memory", version.memory_limit_file(), self.memory_bytes));
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::ByteSize;

    fn pool(memory_mib: u64, limits: &JobLimits) -> Pool {
        Pool::new(Machine { memory_bytes: memory_mib << 20, cores: 64, processes: 4000 }, limits)
    }

    #[test]
    fn the_memory_reserve_grows_with_the_machine() {
        let reserved = |mib| mib - (pool(mib, &JobLimits::default()).memory_bytes >> 20);
        assert_eq!([600, 4 << 10, 64 << 10, 2 << 20].map(reserved), [300, 512, 4 << 10, 16 << 10]);
        let with = |bytes| JobLimits { reserved_memory: Some(ByteSize(bytes)), ..JobLimits::default() };
        assert_eq!(pool(1024, &with(0)).memory_bytes, 1 << 30);
        assert_eq!(pool(1024, &with(1 << 40)).memory_bytes, 64 << 20);
    }

    #[test]
    fn the_pool_maps_to_v1_and_v2_files() {
        let written = |limits: &JobLimits, version, used_bytes| {
            let settings = pool(1024, limits).settings(version, used_bytes);
            Vec::from_iter(settings.iter().map(|setting| format!("{}={}", setting.file, setting.value)))
                .join(" ")
        };
        let default = JobLimits::default();
        assert_eq!(
            written(&default, Version::One, 0),
            "cpu.shares=65536 pids.max=3000 memory.limit_in_bytes=536870912"
        );
        assert_eq!(written(&default, Version::Two, 0), "cpu.weight=100 pids.max=3000 memory.max=536870912");
        let limits = JobLimits { reserved_cpu_percent: Some(10), reserved_processes: Some(100), ..default };
        assert_eq!(written(&limits, Version::Two, 600 << 20), "cpu.weight=900 pids.max=3900");
    }

    #[test]
    fn the_limits_of_enclosing_cgroups_count() {
        let container = tempfile::tempdir().unwrap();
        let own = container.path().join("service");
        fs::create_dir(&own).unwrap();
        fs::write(container.path().join("memory.max"), "1048576\n").unwrap();
        fs::write(own.join("memory.max"), "max\n").unwrap();
        fs::write(own.join("pids.max"), "100\n").unwrap();
        let machine = Machine::read(&[own]);
        assert_eq!((machine.memory_bytes, machine.processes), (1 << 20, 100));
    }
}

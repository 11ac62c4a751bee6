//! The memory of the machine, and the part that this process may use, from which servers size their caches.

use std::fs;
use std::path::Path;

/// The machine's memory in bytes. 0 if it is unknown.
pub fn total_bytes() -> u64 {
    total_in(&fs::read_to_string("/proc/meminfo").unwrap_or_default())
}

fn total_in(meminfo: &str) -> u64 {
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next());
    total.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0).saturating_mul(1024)
}

/// `total`, lowered to the limits in these `files` of the cgroup directory `cgroup` and of its ancestors.
pub fn lower_to_cgroup_limits(total: u64, cgroup: &Path, files: &[&str]) -> u64 {
    let paths = cgroup.ancestors().flat_map(|dir| files.iter().map(|file| dir.join(file)));
    paths.filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok()).fold(total, u64::min)
}

/// The machine's memory in bytes, lowered to the limits of this process's cgroup and its ancestors. 0 if it is unknown.
pub fn usable_bytes() -> u64 {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    usable_in(total_bytes(), &cgroups, Path::new("/sys/fs/cgroup"))
}

fn usable_in(mut usable: u64, cgroups: &str, root: &Path) -> u64 {
    for line in cgroups.lines() {
        let Some((controllers, path)) = line.split_once(':').and_then(|(_, rest)| rest.split_once(':'))
        else {
            continue;
        };
        let (mount, files) = if controllers.is_empty() {
            (root.to_owned(), &["memory.max", "memory.high"][..])
        } else if controllers.split(',').any(|name| name == "memory") {
            (root.join(controllers), &["memory.limit_in_bytes"][..])
        } else {
            continue;
        };
        // A container may see its own cgroup at the mount point, although the path is the host's.
        usable = lower_to_cgroup_limits(usable, &mount.join(path.trim_start_matches('/')), files);
    }
    usable
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_any_ancestor_counts() {
        let root = std::env::temp_dir().join(format!("firefly-cgroups-{}", std::process::id()));
        for (file, limit) in [
            ("system.slice/ff.service/memory.max", "max\n"),
            ("system.slice/memory.max", "3000\n"),
            ("user.slice/memory.high", "2000\n"),
            ("memory/memory.limit_in_bytes", "1000\n"),
        ] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), limit).unwrap();
        }
        let cgroups =
            ["0::/\n", "0::/system.slice/ff.service\n", "0::/user.slice\n", "5:cpu:/\n4:memory:/docker/a\n"];
        let usable = cgroups.map(|cgroups| usable_in(total_in("MemTotal:    4 kB\n"), cgroups, &root));
        fs::remove_dir_all(&root).unwrap();
        assert_eq!(usable, [4096, 3000, 2000, 1000]);
        assert!(usable_bytes() > 0);
    }
}

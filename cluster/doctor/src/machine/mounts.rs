//! Checks of the file system's mounts, their lines in `/etc/fstab`, and bare mount points.

use super::Plan;
use crate::finding::Finding;
use firefly_mountinfo::MountEntry;
use std::fmt::Display;
use std::path::{Path, PathBuf};

pub(super) fn check(plan: &Plan) -> Vec<Finding> {
    let table = firefly_mountinfo::read().unwrap_or_default();
    let mut findings = Vec::new();
    let mut at_boot = Vec::new();
    if let Some(source) = &plan.mount_source {
        at_boot = fs3_mount::mounts_at_boot(source);
        findings = compare(&mounted(&table, source), &at_boot, plan.agent);
    }
    let entries = fs3_mount::fstab_entries();
    if plan.mount_point.is_some()
        || !entries.is_empty()
        || table.iter().any(|it| it.source.starts_with("fs3:"))
    {
        findings.extend(request_timeouts(Path::new("/proc/sys/fs/fuse")));
    }
    findings.extend(entries.into_iter().filter_map(|(dir, refusal)| {
        let problem =
            format!("{} cannot be mounted with its options in /etc/fstab: {}", dir.display(), refusal?);
        Some(Finding::error("mount", problem, "correct the line before the next boot"))
    }));
    let planned = plan.mount_point.iter().filter(|dir| !at_boot.contains(dir));
    findings.extend(planned.filter_map(|dir| obstacle(&table, dir)));
    findings
}

/// With either of these settings, Linux aborts a whole FUSE mount when one request waits for that long.
fn request_timeouts(sysctls: &Path) -> Vec<Finding> {
    let check = |name: &str| {
        let text = std::fs::read_to_string(sysctls.join(name)).ok()?;
        let seconds = text.trim().parse::<u32>().ok().filter(|seconds| *seconds > 0)?;
        Some(Finding::warning(
            "mount",
            format!(
                "fs.fuse.{name} is {seconds}, so the kernel aborts a mount when a call waits for more than {seconds} s \
                 in an outage, and unwritten data are lost"
            ),
            format!("`sysctl fs.fuse.{name}=0`, also in /etc/sysctl.d; then `ff fs remount --no-handover`"),
        ))
    };
    ["default_request_timeout", "max_request_timeout"].into_iter().filter_map(check).collect()
}

/// Where the file system is mounted, or is to be mounted at boot.
pub(crate) fn mount_points(plan: &Plan) -> Vec<PathBuf> {
    let Some(source) = &plan.mount_source else { return Vec::new() };
    let table = firefly_mountinfo::read().unwrap_or_default();
    // Reading /etc/fstab resolves its paths, which blocks on a mount that hangs.
    Some(mounted(&table, source))
        .filter(|all| !all.is_empty())
        .unwrap_or_else(|| fs3_mount::mounts_at_boot(source))
}

/// The problem of a compute node that lacks the mount which the others have at `dir`.
pub(crate) fn missing_mount(dir: &Path) -> Finding {
    stray_files(dir).unwrap_or_else(|| {
        let dir = dir.display();
        Finding::warning(
            "mount",
            format!("the file system is not mounted at {dir}, as it is on other compute nodes"),
            format!("`mkdir -p {dir} && {} && mount {dir}`", fstab_command(&dir)),
        )
    })
}

/// The mount points of the whole file system `source`.
fn mounted(table: &[MountEntry], source: &str) -> Vec<PathBuf> {
    let own = table.iter().filter(|entry| entry.source == source && entry.root == Path::new("/"));
    own.map(|entry| entry.mountpoint.clone()).collect()
}

fn compare(mounted: &[PathBuf], at_boot: &[PathBuf], runs_jobs: bool) -> Vec<Finding> {
    let mut findings = Vec::new();
    for dir in at_boot.iter().filter(|dir| !mounted.contains(dir)) {
        let problem = format!("{} is in /etc/fstab, but is not mounted", dir.display());
        let absent = Finding::error("mount", problem, format!("`mount {}`", dir.display()));
        findings.push(stray_files(dir).unwrap_or(absent));
    }
    for dir in mounted {
        let shown = dir.display();
        // Only a dead mount fails at once. A check that hangs is reported by its timeout.
        if rustix::fs::statvfs(dir).err() == Some(rustix::io::Errno::NOTCONN) {
            let problem = format!("the mount process of {shown} has ended");
            findings.push(Finding::error("mount", problem, format!("`ff fs mount {shown}`")));
        }
    }
    if let Some(dir) = mounted.first().filter(|_| runs_jobs && at_boot.is_empty()) {
        let dir = dir.display();
        findings.push(Finding::warning(
            "mount",
            format!("{dir} is not mounted at boot by /etc/fstab, so jobs would write to the bare directory"),
            format!("`{}`", fstab_command(&dir)),
        ));
    }
    findings
}

fn fstab_command(dir: &impl Display) -> String {
    let options = firefly_mountinfo::fstab::FS3_OPTIONS;
    format!("echo '/etc/firefly {dir} fs3 {options} 0 0' >> /etc/fstab")
}

/// What would prevent a new mount at `dir`.
fn obstacle(table: &[MountEntry], dir: &Path) -> Option<Finding> {
    match table.iter().rfind(|entry| entry.mountpoint == dir) {
        Some(entry) if entry.source.starts_with("fs3:") => None,
        _ => stray_files(dir),
    }
}

/// The problem of a mount point that is not mounted and not empty.
fn stray_files(dir: &Path) -> Option<Finding> {
    let first = std::fs::read_dir(dir).ok()?.flatten().next()?.file_name();
    let (dir, first) = (dir.display(), first.display());
    Some(Finding::error(
        "mount",
        format!("the file system is not mounted at {dir}, and files there block the mount, such as {first}"),
        format!("`mv {dir} {dir}.local && mkdir {dir}`, then mount it and copy the files back"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_timeouts_of_fuse_are_reported() {
        let sysctls = tempfile::tempdir().unwrap();
        assert_eq!(request_timeouts(sysctls.path()), []);
        for name in ["default_request_timeout", "max_request_timeout"] {
            std::fs::write(sysctls.path().join(name), "60\n").unwrap();
            let [finding] = &request_timeouts(sysctls.path())[..] else {
                panic!("{name} is not reported alone")
            };
            assert!(finding.fix.contains(&format!("fs.fuse.{name}=0")), "{finding:?}");
            std::fs::write(sysctls.path().join(name), "0\n").unwrap();
        }
        assert_eq!(request_timeouts(sysctls.path()), []);
    }

    #[test]
    fn mounts_and_fstab_must_agree() {
        let dir = tempfile::tempdir().unwrap();
        let point = [dir.path().to_owned()];
        assert_eq!(compare(&point, &point, true), []);
        assert_eq!(compare(&point, &[], false), []);
        assert!(compare(&point, &[], true)[0].fix.contains(">> /etc/fstab"));
        assert!(compare(&[], &point, true)[0].fix.starts_with("`mount /"));
        assert_eq!(obstacle(&[], dir.path()), None);
        std::fs::write(dir.path().join("checkpoint"), "").unwrap();
        assert!(compare(&[], &point, true)[0].problem.contains("block the mount, such as checkpoint"));
        assert!(obstacle(&[], dir.path()).is_some());
    }
}

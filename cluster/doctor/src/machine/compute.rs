//! Checks of a machine that runs jobs: cgroups, container tools and GPUs.

use super::{CHECK_TIMEOUT, Plan};
use crate::finding::{Finding, MOUNT_FIX, Severity};
use firefly_agent::requirements::{gpu_fault, unavailable_features};
use firefly_proto::scheduler::{Check, Node};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const NVIDIA_VENDOR: &str = "0x10de";
/// The PCI class of display and 3D controllers.
const GPU_CLASS: &str = "0x03";

pub(super) fn features(plan: &Plan) -> Vec<Finding> {
    // A running agent reports its features to the scheduler. A user cannot test those of root's agent.
    let is_foreign = |dir: &std::path::PathBuf| {
        std::fs::read_dir(dir).is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
    };
    if !plan.agent || plan.is_daemon || plan.data_dirs.iter().any(is_foreign) {
        return Vec::new();
    }
    feature_findings(&unavailable_features())
}

/// The problems that a running agent has reported to the scheduler.
/// It omits checks that have an error among the `known` findings.
pub fn node_findings(node: &Node, known: &[Finding]) -> Vec<Finding> {
    // `ff doctor` has its own checks of these.
    let checks =
        node.checks.iter().filter(|check| !["cgroups", "clock", "disk"].contains(&check.name.as_str()));
    let finding = |check: &Check| {
        let is_mount = check.name == "mount";
        let finding = if is_mount || check.state == "critical" { Finding::error } else { Finding::warning };
        let fix = if is_mount {
            MOUNT_FIX
        } else {
            "remove the cause, then `ff node validate NODE`; see docs/nodes.md"
        };
        finding("agent", format!("the health check `{}` reports: {}", check.name, check.evidence), fix)
    };
    let is_new =
        |check: &&Check| known.iter().all(|it| it.check != check.name || it.severity != Severity::Error);
    checks.filter(is_new).map(finding).chain(feature_findings(&node.unavailable)).collect()
}

/// One finding for each cause in an agent's list of unavailable features.
fn feature_findings<'a>(unavailable: impl IntoIterator<Item = (&'a String, &'a String)>) -> Vec<Finding> {
    let mut by_cause = BTreeMap::<&str, Vec<&str>>::new();
    unavailable.into_iter().for_each(|(feature, cause)| by_cause.entry(cause).or_default().push(feature));
    let finding = |(cause, mut features): (&str, Vec<&str>)| {
        features.sort_unstable();
        let problem = format!("jobs cannot use {}: {cause}", features.join(", "));
        let is_optional = features.iter().all(|name| ["private-tmp", "writable-images"].contains(name));
        let finding = if is_optional { Finding::note } else { Finding::warning };
        finding("features", problem, feature_fix(cause))
    };
    by_cause.into_iter().map(finding).collect()
}

fn feature_fix(cause: &str) -> String {
    let fixes = [
        ("root", "run the agent as root: `systemctl enable --now firefly@node`"),
        ("crun", "`apt install crun` or `dnf install crun`, then `systemctl restart firefly@node`"),
        ("mkfs.ext4", "`apt install e2fsprogs` or `dnf install e2fsprogs`"),
        ("loop devices", "`modprobe loop`"),
        ("lacks the file system", "`modprobe -a squashfs overlay ext4`"),
        (
            "cgroup",
            "boot with the kernel option `systemd.unified_cgroup_hierarchy=1`, without `cgroup_disable`",
        ),
        ("ID mapping", "install Linux 6.2 or newer"),
        ("tmp_capacity", "set `tmp_capacity` in [agent.limits], then `systemctl restart firefly@node`"),
    ];
    let known = fixes.into_iter().find(|(word, _)| cause.contains(word));
    known.map_or("remove the cause, then `systemctl restart firefly@node`", |(_, fix)| fix).to_owned()
}

pub(super) fn gpus(plan: &Plan) -> Vec<Finding> {
    if !plan.agent {
        return Vec::new();
    }
    let mut findings = gpu_devices(Path::new("/"));
    // This outlasts the check, which then reports the timeout.
    if findings.is_empty()
        && let Some(fault) = gpu_fault(2 * CHECK_TIMEOUT)
    {
        let fix = "make `nvidia-smi` work: reboot after a driver update, or reinstall the NVIDIA driver";
        findings.push(Finding::warning("gpu", fault, fix));
    }
    findings
}

/// GPUs without NVIDIA's driver, and device files that jobs cannot open. `root` contains `sys` and `dev`.
fn gpu_devices(root: &Path) -> Vec<Finding> {
    let entries = |dir: &str| fs::read_dir(root.join(dir)).into_iter().flatten().flatten();
    let lacks_driver = |device: &fs::DirEntry| {
        let read = |name: &str| fs::read_to_string(device.path().join(name)).unwrap_or_default();
        let driver = fs::read_link(device.path().join("driver")).unwrap_or_default();
        // A GPU that is reserved for a virtual machine is not meant for jobs.
        let is_bound = driver.ends_with("nvidia") || driver.ends_with("vfio-pci");
        read("vendor").trim() == NVIDIA_VENDOR && read("class").starts_with(GPU_CLASS) && !is_bound
    };
    let mut findings = Vec::new();
    let unbound = entries("sys/bus/pci/devices").filter(lacks_driver).count();
    if unbound > 0 {
        findings.push(Finding::warning(
            "gpu",
            format!("the NVIDIA driver is not loaded for {unbound} of the machine's GPUs"),
            "install the NVIDIA driver, for example with `ubuntu-drivers install --gpgpu`, and reboot",
        ));
    }
    let is_closed = |file: &fs::DirEntry| {
        let name = file.file_name().to_string_lossy().into_owned();
        let is_needed = name
            .strip_prefix("nvidia")
            .is_some_and(|rest| ["ctl", "-uvm"].contains(&rest) || rest.parse::<u8>().is_ok());
        is_needed && file.metadata().is_ok_and(|metadata| metadata.mode() & 0o006 != 0o006)
    };
    let mut closed: Vec<String> =
        entries("dev").filter(is_closed).map(|file| format!("/dev/{}", file.file_name().display())).collect();
    closed.sort();
    if !closed.is_empty() {
        let files = closed.join(" ");
        let problem = format!("not every user may open {files}, so jobs may find no GPU");
        findings.push(Finding::warning("gpu", problem, format!("`chmod a+rw {files}`")));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn gpus_need_the_driver_and_open_device_files() {
        let root = tempfile::tempdir().unwrap();
        for (slot, class, driver) in
            [(1, "0x030200", "nvidia"), (2, "0x030000", "nouveau"), (3, "0x040300", "snd")]
        {
            let device = root.path().join(format!("sys/bus/pci/devices/{slot}"));
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join("vendor"), "0x10de\n").unwrap();
            fs::write(device.join("class"), class).unwrap();
            symlink(format!("../drivers/{driver}"), device.join("driver")).unwrap();
        }
        fs::create_dir(root.path().join("dev")).unwrap();
        for (name, mode) in [("nvidia0", 0o666), ("nvidia1", 0o660), ("nvidia-modeset", 0o600)] {
            let file = fs::File::create(root.path().join("dev").join(name)).unwrap();
            file.set_permissions(fs::Permissions::from_mode(mode)).unwrap();
        }
        let [driver, files] = &gpu_devices(root.path())[..] else { panic!("two problems") };
        assert!(driver.problem.contains("for 1 of"), "{driver}");
        assert_eq!(files.fix, "`chmod a+rw /dev/nvidia1`");
    }

    #[test]
    fn features_with_one_cause_share_a_finding() {
        let no_cgroup = "the cgroup controller memory is not available";
        let unavailable = [
            ("memory-limit", no_cgroup),
            ("cpu-limit", no_cgroup),
            ("private-tmp", "mkfs.ext4 is not installed"),
        ];
        let unavailable =
            BTreeMap::from(unavailable.map(|(name, cause)| (name.to_owned(), cause.to_owned())));
        let [tmp, limits] = &feature_findings(&unavailable)[..] else { panic!("two causes") };
        assert_eq!((tmp.severity, limits.severity), (Severity::Note, Severity::Warning));
        assert!(tmp.fix.contains("e2fsprogs") && limits.problem.contains("cpu-limit, memory-limit"));
    }
}

//! Checks of a machine's addresses, kernel and disk space.

use super::Plan;
use crate::finding::Finding;
use firefly_types::ByteSize;
use firefly_types::left::{Left, left};
use rustix::fs::{StatVfsMountFlags, fstatvfs};
use rustix::process::{Resource, getrlimit};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::net::{TcpListener, UdpSocket};
use std::path::Path;

/// A disk with less free space counts as full.
const MIN_FREE_BYTES: u64 = 32 << 20;
/// A disk with less free space gets a warning.
const LOW_FREE_BYTES: u64 = 256 << 20;
/// A lower limit of locked memory is too small for the RDMA buffers.
const MIN_LOCKED_BYTES: u64 = 1 << 30;

pub(super) fn addresses(plan: &Plan) -> Vec<Finding> {
    let is_foreign = |ip| UdpSocket::bind((ip, 0)).is_err_and(|e| e.kind() == ErrorKind::AddrNotAvailable);
    if let Some(address) = plan.address.filter(|address| is_foreign(*address)) {
        let problem = format!("this machine does not have the address {address}");
        return vec![Finding::error("address", problem, "use an address that `ip -brief address` lists")];
    }
    let taken = plan.listens.iter().filter_map(|listen| {
        let error = TcpListener::bind(listen).err()?;
        let fix = format!("stop the program that `ss -ltnp 'sport = {}'` shows", listen.port());
        Some(Finding::error("ports", format!("cannot listen on {listen}: {error}"), fix))
    });
    taken.collect()
}

pub(super) fn kernel(plan: &Plan) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !plan.disks.is_empty()
        && let Err(error) = io_uring::IoUring::new(1)
    {
        findings.push(Finding::warning(
            "kernel",
            format!("io_uring is unavailable, so the storage server is slower: {error}"),
            "`sysctl kernel.io_uring_disabled=0`; in a container, allow io_uring in the seccomp profile",
        ));
    }
    if plan.mount_point.is_some() && !Path::new("/dev/fuse").exists() {
        let problem = "/dev/fuse is missing, so the file system cannot be mounted";
        findings.push(Finding::error("kernel", problem, "`modprobe fuse`"));
    }
    if plan.is_daemon && has_rdma_device() {
        findings.extend(locked_memory(getrlimit(Resource::Memlock).current));
    }
    if !is_clock_synchronised() {
        let problem = "no time service synchronises the clock";
        findings.push(Finding::note("clock", problem, "`timedatectl set-ntp true`"));
    }
    findings
}

pub(crate) fn has_rdma_device() -> bool {
    fs::read_dir("/sys/class/infiniband").is_ok_and(|mut devices| devices.next().is_some())
}

/// Checks that the unit of this process starts at boot.
pub(super) fn boot(plan: &Plan) -> Vec<Finding> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let unit =
        cgroups.split(['/', '\n']).rfind(|name| name.starts_with("firefly") && name.ends_with(".service"));
    let is_disabled = |unit: &&str| {
        let state = std::process::Command::new("systemctl").args(["is-enabled", unit]).output();
        state.is_ok_and(|state| state.stdout.trim_ascii() == b"disabled")
    };
    let finding = |unit| {
        Finding::warning(
            "boot",
            format!("{unit} will not start at boot"),
            format!("`systemctl enable {unit}`"),
        )
    };
    Vec::from_iter(unit.filter(|_| plan.is_daemon).filter(is_disabled).map(finding))
}

fn locked_memory(limit: Option<u64>) -> Option<Finding> {
    let limit = ByteSize(limit.filter(|bytes| *bytes < MIN_LOCKED_BYTES)?);
    Some(Finding::warning(
        "memlock",
        format!("the memory lock limit is {limit}, which is too low for RDMA buffers"),
        "set `LimitMEMLOCK=infinity` in the unit, or run `ulimit -l unlimited` before `ff serve`",
    ))
}

/// Whether NTP or PTP steers the kernel's clock. True if the kernel does not say.
fn is_clock_synchronised() -> bool {
    // SAFETY: zeros are a valid timex. Without mode bits, the call only fills it in.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    state != libc::TIME_ERROR
}

pub(super) fn disk_space(plan: &Plan) -> Vec<Finding> {
    let mut seen = Vec::new();
    let check = |dir: &Path| {
        let file = dir.ancestors().find_map(|existing| File::open(existing).ok())?;
        // One finding for each file system.
        let device = rustix::fs::fstat(&file).ok()?.st_dev;
        if seen.contains(&device) {
            return None;
        }
        seen.push(device);
        let is_read_only = fstatvfs(&file).ok()?.f_flag.contains(StatVfsMountFlags::RDONLY);
        space(dir, left(&file).ok()?, is_read_only)
    };
    plan.data_dirs.iter().chain(&plan.disks).map(|dir| dir.as_path()).filter_map(check).collect()
}

fn space(dir: &Path, Left { free, .. }: Left, is_read_only: bool) -> Option<Finding> {
    let dir = dir.display();
    if is_read_only {
        let fix = "look for disk errors with `dmesg | tail`, then repair and remount the file system";
        return Some(Finding::error("disk-space", format!("the disk of {dir} is read-only"), fix));
    }
    let fix = format!("free disk space: `du -xh -d 2 $(stat -c %m {dir}) | sort -h | tail` shows its users");
    let problem = |state| format!("the disk of {dir} is {state}: {} free", ByteSize(free));
    match free {
        ..MIN_FREE_BYTES => Some(Finding::error("disk-space", problem("full"), fix)),
        MIN_FREE_BYTES..LOW_FREE_BYTES => Some(Finding::warning("disk-space", problem("nearly full"), fix)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::finding::Severity;

    #[test]
    fn a_taken_port_and_a_foreign_address_are_errors() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = listener.local_addr().unwrap();
        let listens = vec![taken, "127.0.0.1:0".parse().unwrap()];
        let mut plan = Plan { address: Some(taken.ip()), listens, ..Plan::default() };
        let [finding] = &addresses(&plan)[..] else { panic!("one port is taken") };
        assert!(finding.fix.contains(&format!("sport = {}", taken.port())), "{finding}");
        plan.address = Some("192.0.2.1".parse().unwrap());
        assert!(addresses(&plan)[0].problem.contains("does not have the address 192.0.2.1"));
    }

    #[test]
    fn disk_space_and_locked_memory_have_thresholds() {
        let severity = |free, is_read_only| {
            space(Path::new("/data"), Left { total: 1 << 40, free }, is_read_only).map(|found| found.severity)
        };
        assert_eq!(severity(1 << 20, false), Some(Severity::Error));
        assert_eq!(severity(100 << 20, false), Some(Severity::Warning));
        assert_eq!((severity(1 << 30, false), severity(1 << 30, true)), (None, Some(Severity::Error)));
        assert!(locked_memory(Some(8 << 20)).is_some() && locked_memory(None).is_none());
    }
}

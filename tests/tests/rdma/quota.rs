//! Servers whose user has a quota on the underlying disk. `statfs` does not show it, so only a failed write
//! reveals it.

use firefly_tests::eventually;
use firefly_tests::space::{Disk, MIB, SmallCluster, fill};
use std::ffi::CString;
use std::fs;
use std::io;
use std::path::Path;

const USER: u32 = 1000;

/// Sets the quota of [`USER`] on the file system mounted at `directory`.
fn set_quota(directory: &Path, bytes: u64) {
    let mounts = fs::read_to_string("/proc/mounts").unwrap();
    let device =
        mounts.lines().find(|line| line.split(' ').nth(1) == directory.to_str()).expect("it is mounted");
    let device = CString::new(device.split(' ').next().unwrap()).unwrap();
    // SAFETY: zeros are a valid dqblk, which outlives the call; the device's name ends with a NUL.
    let result = unsafe {
        let mut quota: libc::dqblk = std::mem::zeroed();
        // In blocks of 1 KiB.
        quota.dqb_bhardlimit = bytes >> 10;
        quota.dqb_valid = libc::QIF_BLIMITS;
        let command = libc::QCMD(libc::Q_SETQUOTA, libc::USRQUOTA);
        libc::quotactl(command, device.as_ptr(), USER as i32, (&raw mut quota).cast())
    };
    assert_eq!(result, 0, "{}", io::Error::last_os_error());
}

#[test]
#[ignore = "needs a kernel with quotas: tests/rdma-vm/run.sh quota"]
fn a_quota_of_the_servers_user_acts_as_a_full_disk() {
    let disk = Disk::new(800 * MIB, true);
    set_quota(&disk.path(), 250 * MIB);
    let mut up = SmallCluster::on(disk, USER);
    let big = up.at().join("big");
    let written = fill(&big);
    println!("{} MiB were written", written / MIB);
    assert!(written > 40 * MIB && written < 130 * MIB, "{} MiB were written", written / MIB);
    let more = up.at().join("more");
    assert!(fill(&more) < written / 2, "the quota is not enforced");
    up.restart();
    [big, more].iter().for_each(|file| fs::remove_file(file).unwrap());
    eventually("files can be written again", || fs::write(up.at().join("next"), vec![1; 30 << 20]).is_ok());
}

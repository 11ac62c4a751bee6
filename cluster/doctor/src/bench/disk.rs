//! The raw speed of a disk: direct I/O through io_uring.
//!
//! The test file is made with `O_TMPFILE`. So it cannot be a device or an existing file, and the kernel frees it
//! however this process ends.

use super::measurements::{PerWorkload, Workload};
use super::orders::DiskRates;
use crate::host::read;
use anyhow::{Context as _, Result, ensure};
use io_uring::{IoUring, opcode, types};
use rand::RngExt;
use rustix::fs::{FallocateFlags, Mode, OFlags, major, minor};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

const ALIGNMENT: usize = 4096;
/// The requests in flight that saturate an NVMe disk.
const LARGE_DEPTH: usize = 8;
const SMALL_DEPTH: usize = 128;

/// Runs each workload for `duration`, on a test file of at most `max_bytes` in `dir`.
pub(super) fn measure(
    dir: &Path,
    max_bytes: u64,
    duration: Duration,
    stop: &CancellationToken,
) -> Result<DiskRates> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::open(dir, flags, Mode::RUSR | Mode::WUSR);
    let file = File::from(file.context("cannot create a test file with O_TMPFILE and O_DIRECT")?);
    // Writes that extend a file run one at a time.
    match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, max_bytes) {
        Ok(()) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error).context("cannot allocate the test file"),
    }
    // Some disks and file systems compress. Generating the data must not count as the disk's time.
    let mut data = vec![0u8; Workload::Write.request_bytes()];
    rand::rng().fill(&mut data[..]);
    let (mut extent, mut rates) = (max_bytes, PerWorkload::new());
    for workload in Workload::ALL {
        let started = Instant::now();
        let is_due = || started.elapsed() >= duration || stop.is_cancelled();
        let bytes = transfer(&file, workload, &data, extent, is_due).context(workload.name())?;
        if workload == Workload::Write {
            file.sync_data().context("cannot sync the test file")?;
            // A read of an unwritten block would not reach the disk.
            extent = extent.min(bytes);
        }
        rates.insert(workload, bytes as f64 / started.elapsed().as_secs_f64());
    }
    Ok(DiskRates { model: model(&file), rates })
}

/// Writes `data` in order, or reads at random within the first `extent` bytes. Returns the number of bytes.
fn transfer(
    file: &File,
    workload: Workload,
    data: &[u8],
    extent: u64,
    is_due: impl Fn() -> bool,
) -> Result<u64> {
    let size = workload.request_bytes();
    let blocks = extent / size as u64;
    ensure!(blocks > 0, "the test file is smaller than one request");
    let depth = if workload == Workload::SmallRead { SMALL_DEPTH } else { LARGE_DEPTH };
    let mut ring = IoUring::new(depth as u32).context("cannot set up io_uring")?;
    let (mut memory, mut random) = (data[..size].repeat(depth + ALIGNMENT.div_ceil(size)), rand::rng());
    let (base, fd) = (memory.as_mut_ptr(), types::Fd(file.as_raw_fd()));
    let base = base.wrapping_add(base.align_offset(ALIGNMENT));
    let (mut free_slots, mut submitted, mut error) = (Vec::from_iter(0..depth), 0, None);
    loop {
        if submitted == 0 || (error.is_none() && !is_due()) {
            for slot in free_slots.drain(..) {
                let (buffer, length) = (base.wrapping_add(slot * size), size as u32);
                let entry = if workload == Workload::Write {
                    opcode::Write::new(fd, buffer, length).offset(submitted % blocks * size as u64).build()
                } else {
                    opcode::Read::new(fd, buffer, length)
                        .offset(random.random_range(0..blocks) * size as u64)
                        .build()
                };
                // SAFETY: each slot has one request at a time, and `memory` is not freed while one is in flight.
                unsafe { ring.submission().push(&entry.user_data(slot as u64)) }
                    .expect("an entry for each slot");
                submitted += 1;
            }
        }
        if free_slots.len() == depth {
            return error.map_or(Ok(submitted * size as u64), |error: io::Error| Err(error.into()));
        }
        if let Err(error) = ring.submit_and_wait(1)
            && error.kind() != io::ErrorKind::Interrupted
        {
            // The kernel may still write to it.
            std::mem::forget(memory);
            return Err(error).context("cannot submit to io_uring");
        }
        for completion in ring.completion() {
            free_slots.push(completion.user_data() as usize);
            match completion.result() {
                result if result < 0 => error = Some(io::Error::from_raw_os_error(-result)),
                result if result as usize != size => {
                    error = Some(io::Error::other("a request was cut short"))
                }
                _ => {}
            }
        }
    }
}

/// Such as `xfs Samsung SSD 990 PRO`.
fn model(file: &File) -> String {
    let device = file.metadata().map_or(0, |metadata| metadata.dev());
    let device = format!("{}:{}", major(device), minor(device));
    let mount =
        firefly_mountinfo::read().unwrap_or_default().into_iter().find(|mount| mount.device == device);
    // A partition has no model of its own.
    let model =
        ["device", "../device"].map(|dir| read(format!("/sys/dev/block/{device}/{dir}/model"))).concat();
    format!("{} {model}", mount.map(|mount| mount.fs_type).unwrap_or_default()).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn stopped_run(dir: &Path) -> Result<DiskRates> {
        let stop = CancellationToken::new();
        stop.cancel();
        measure(dir, 16 * MIB, Duration::from_secs(3600), &stop)
    }

    #[test]
    fn a_stopped_run_ends_at_once_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(stopped_run(dir.path()).unwrap().rates.len(), 3);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_path_that_is_no_directory_is_not_written() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "stored").unwrap();
        assert!(format!("{:#}", stopped_run(file.path()).unwrap_err()).contains("Not a directory"));
        assert_eq!(std::fs::read(&file).unwrap(), b"stored");
    }

    #[test]
    fn writes_stay_within_the_limit_and_failed_requests_are_errors() {
        let (file, data) = (tempfile::tempfile().unwrap(), vec![1; MIB as usize]);
        assert_eq!(
            transfer(&file, Workload::Write, &data, 3 * MIB, || true).unwrap(),
            LARGE_DEPTH as u64 * MIB
        );
        assert_eq!(file.metadata().unwrap().len(), 3 * MIB);
        assert!(transfer(&file, Workload::Read, &data, 1 << 40, || false).is_err());
    }
}

//! A target's folder on a real file system, or a block device.

use super::core::EngineError;
use super::disk::{Disk, is_full};
use super::format::FormatError;
use super::recovery::is_empty;
use firefly_types::left::{Left, left};
use rustix::fs::{AtFlags, FallocateFlags, FileType, FlockOperation, Mode, OFlags, StatxFlags};
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// From linux/magic.h; not in every libc binding.
const TMPFS_MAGIC: i64 = 0x0102_1994;
const RAMFS_MAGIC: i64 = 0x8584_58f6;

/// The volume's name in its folder: a file, or a link to a block device or an image.
const VOLUME: &str = "volume";

/// So much may always be asked for: a try that fails takes the room for a moment only.
const TRIED: u64 = 1 << 20;

/// Bytes of a file system that volumes leave to others: to the logs of manager, meta server and scheduler
/// where they share it, without which nothing can be removed and nothing starts.
pub fn reserve_of(total: u64) -> u64 {
    (1 << 30).min(total / 8)
}

/// The id of the file system that holds `dir`, and the bytes that volumes may still take there.
pub fn file_system_of(dir: &Path) -> io::Result<(u64, u64)> {
    let dir = File::open(dir)?;
    let Left { total, free } = left(&dir)?;
    Ok((disk_id(rustix::fs::fstat(&dir)?.st_dev), free.saturating_sub(reserve_of(total))))
}

/// The volume of one target.
pub struct FileDisk {
    dir: PathBuf,
    volume: File,
    /// Locked: one process per target.
    lock: File,
    direct: bool,
    device: bool,
    /// The folder has a link to it: it belongs to whoever made it, and is not made smaller.
    linked: bool,
    volatile: bool,
    sector: u32,
    id: u64,
}

impl FileDisk {
    /// Opens or makes the folder. Fails if another process has it open, or if it holds a format that
    /// is too old.
    pub fn open(dir: &Path) -> Result<Self, EngineError> {
        Self::open_with(dir, direct_io_alignment)
    }

    fn open_with(dir: &Path, alignment: fn(&File) -> u32) -> Result<Self, EngineError> {
        std::fs::create_dir_all(dir)?;
        let lock = OpenOptions::new().create(true).truncate(false).write(true).open(dir.join("lock"))?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|e| {
            io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{} is in use by another process ({e}): stop it first", dir.display()),
            )
        })?;
        // Format 1 had a file of this name, and its data elsewhere.
        if dir.join("header").exists() {
            return Err(FormatError::TooOld { found: 1 }.into());
        }
        let path = dir.join(VOLUME);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::CLOEXEC;
        let mode = Mode::from_raw_mode(0o600);
        let (fd, mut direct) = match rustix::fs::open(&path, flags | OFlags::DIRECT, mode) {
            Ok(fd) => (fd, true),
            Err(rustix::io::Errno::INVAL) => {
                (rustix::fs::open(&path, flags, mode).map_err(io::Error::from)?, false)
            }
            Err(e) => return Err(io::Error::from(e).into()),
        };
        let volume = File::from(fd);
        let stat = rustix::fs::fstat(&volume).map_err(io::Error::from)?;
        let device = FileType::from_raw_mode(stat.st_mode) == FileType::BlockDevice;
        let fs_type = rustix::fs::fstatfs(&volume).map_err(io::Error::from)?.f_type;
        #[allow(clippy::unnecessary_cast, reason = "the type differs between architectures")]
        let volatile = !device && [TMPFS_MAGIC, RAMFS_MAGIC].contains(&(fs_type as i64));
        let alignment = if device { 0 } else { alignment(&volume) };
        // ZFS reports its record size. It passes smaller writes through its cache even with direct I/O.
        if alignment > super::BLOCK_BYTES as u32 {
            tracing::info!(dir = %dir.display(), alignment, "direct I/O needs more alignment than a block; using buffered I/O");
            rustix::fs::fcntl_setfl(&volume, OFlags::empty()).map_err(io::Error::from)?;
            direct = false;
        }
        let sector = find_sector(&volume, device, stat.st_dev, alignment)?;
        File::open(dir)?.sync_all()?;
        let linked = std::fs::symlink_metadata(&path)?.file_type().is_symlink();
        let id = disk_id(if device { stat.st_rdev } else { stat.st_dev });
        Ok(Self { dir: dir.to_owned(), volume, lock, direct, device, linked, volatile, sector, id })
    }

    /// Whether a folder holds no target.
    pub fn is_empty(dir: &Path) -> io::Result<bool> {
        if !dir.join(VOLUME).exists() {
            return Ok(!dir.join("header").exists());
        }
        let disk = ReadOnly(File::open(dir.join(VOLUME))?);
        // What cannot be read as a superblock is not nothing.
        Ok(is_empty(&disk).unwrap_or(false))
    }

    /// Makes the folder hold no target. A block device stays where it is and loses its superblocks;
    /// one that holds something else is left alone.
    pub fn wipe(dir: &Path) -> io::Result<()> {
        let path = dir.join(VOLUME);
        let linked = std::fs::symlink_metadata(&path).is_ok_and(|m| m.file_type().is_symlink());
        if linked && path.exists() {
            let volume = OpenOptions::new().write(true).open(&path)?;
            let blank = vec![0; 2 * super::BLOCK_BYTES];
            let len = (&volume).seek(SeekFrom::End(0))?.min(blank.len() as u64);
            if !has_superblock(&path)? {
                return Err(io::Error::other(format!(
                    "{} points to something that is not a target: clear its first {len} bytes if its \
                     contents are not needed",
                    path.display()
                )));
            }
            volume.write_all_at(&blank[..len as usize], 0)?;
            return volume.sync_all();
        }
        match std::fs::remove_dir_all(dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the volume bypasses the page cache.
    pub fn is_direct(&self) -> bool {
        self.direct
    }

    /// Bytes that the file takes on the disk.
    fn taken(&self) -> io::Result<u64> {
        Ok(rustix::fs::fstat(&self.volume)?.st_blocks as u64 * 512)
    }

    /// Gives back what a reservation that came to nothing may have taken.
    fn undo(&self, bytes: Range<u64>, len: u64) {
        let undone = self.cut(len).and_then(|()| self.punch(bytes.start..bytes.end.min(len)));
        if let Err(error) = undone {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot release unused disk space");
        }
    }
}

/// Whether a superblock of ours, perhaps a damaged one, or nothing at all lies on the volume.
fn has_superblock(path: &Path) -> io::Result<bool> {
    let file = File::open(path)?;
    let mut starts = [[0; 8]; 2];
    for (start, at) in starts.iter_mut().zip([0, super::BLOCK_BYTES as u64]) {
        file.read_exact_at(start, at)?;
    }
    Ok(starts.contains(&super::format::MAGIC) || starts == [[0; 8]; 2])
}

/// Device numbers are the machine's own, so its present boot goes with them.
fn disk_id(dev: u64) -> u64 {
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let half =
        |salt: u32| u64::from(crc32c::crc32c_append(crc32c::crc32c_append(salt, &boot), &dev.to_le_bytes()));
    (half(1) << 32 | half(0xffff)).max(1)
}

/// The alignment of offsets that the file system reports for direct I/O, or 0.
fn direct_io_alignment(volume: &File) -> u32 {
    let stat = rustix::fs::statx(volume, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok();
    stat.filter(|stat| stat.stx_mask & StatxFlags::DIOALIGN.bits() != 0)
        .map_or(0, |stat| stat.stx_dio_offset_align)
}

/// The unit that the medium writes whole: what the file system asks of direct I/O, or the physical
/// sector of the device where that is known and larger. A write of part of a physical sector makes
/// the drive rewrite all of it, and a power cut then may take acknowledged neighbours with it.
fn find_sector(volume: &File, device: bool, dev: u64, alignment: u32) -> Result<u32, EngineError> {
    let sector = if device {
        let logical = rustix::fs::ioctl_blksszget(volume).map_err(io::Error::from)?;
        let physical = rustix::fs::ioctl_blkpbszget(volume).map_err(io::Error::from)?;
        logical.max(physical)
    } else {
        let block = super::BLOCK_BYTES as u32;
        alignment.min(block).max(physical_sector(dev).unwrap_or(block))
    };
    if sector > super::BLOCK_BYTES as u32 {
        tracing::warn!(
            sector,
            "the drive's sectors are larger than a block: without power-loss protection, a power failure \
             can damage acknowledged blocks next to those being written"
        );
    }
    Ok(if sector <= 512 { 512 } else { 4096 })
}

/// The physical sector of the device under a file system, as sysfs has it.
fn physical_sector(dev: u64) -> Option<u32> {
    let device = format!("/sys/dev/block/{}:{}", rustix::fs::major(dev), rustix::fs::minor(dev));
    // A partition's queue is that of its disk.
    ["queue", "../queue"].iter().find_map(|queue| {
        std::fs::read_to_string(format!("{device}/{queue}/physical_block_size")).ok()?.trim().parse().ok()
    })
}

/// The length of a file or a device.
fn length(file: &File) -> io::Result<u64> {
    // A device's metadata has no length; the end of either can be sought.
    (&mut &*file).seek(SeekFrom::End(0))
}

impl Disk for FileDisk {
    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.volume.read_exact_at(buf, offset)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.volume.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        // Direct I/O is not durability: this flushes the device's cache and the file's metadata.
        self.volume.sync_data()
    }

    fn size(&self) -> io::Result<u64> {
        length(&self.volume)
    }

    fn reserve(&self, bytes: Range<u64>, must: bool) -> io::Result<()> {
        let old = self.size()?;
        if self.device {
            return if bytes.end <= old { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) };
        }
        let len = bytes.end - bytes.start;
        let full = || Err(io::ErrorKind::StorageFull.into());
        let free = self.free_bytes();
        // The last room goes in small steps: volumes are to be full together, and not one while its neighbour
        // has some left for itself. Blocks within the file may have their room already: only a try tells.
        let most = free.min(TRIED.max(free / 8));
        if !must && len > most && (bytes.end > old || len > TRIED) {
            return full();
        }
        let before = self.taken()?;
        match rustix::fs::fallocate(&self.volume, FallocateFlags::empty(), bytes.start, len) {
            Ok(()) => {}
            // Not every file system can reserve; there, a full disk shows at a write.
            Err(rustix::io::Errno::OPNOTSUPP) if bytes.end > old => self.volume.set_len(bytes.end)?,
            Err(rustix::io::Errno::OPNOTSUPP) => return Ok(()),
            Err(error) => {
                let error = io::Error::from(error);
                if is_full(&error) {
                    self.undo(bytes, old);
                }
                return Err(error);
            }
        }
        // Others may have taken room at the same moment.
        if !must && self.free_bytes() == 0 && self.taken()? > before {
            self.undo(bytes, old);
            return full();
        }
        // Within the volume the flush of what is written there does it.
        if bytes.end > old { self.volume.sync_all() } else { Ok(()) }
    }

    fn punch(&self, bytes: Range<u64>) -> io::Result<()> {
        if self.device || self.linked || bytes.is_empty() {
            return Ok(());
        }
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match rustix::fs::fallocate(&self.volume, how, bytes.start, bytes.end - bytes.start) {
            Err(error) if error != rustix::io::Errno::OPNOTSUPP => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn cut(&self, len: u64) -> io::Result<()> {
        if self.device || self.linked || self.size()? <= len {
            return Ok(());
        }
        self.volume.set_len(len)
    }

    fn id(&self) -> u64 {
        self.id
    }

    fn free_bytes(&self) -> u64 {
        if self.device {
            return 0;
        }
        left(&self.volume).map_or(0, |Left { total, free }| free.saturating_sub(reserve_of(total)))
    }

    fn sector_bytes(&self) -> u32 {
        self.sector
    }

    fn is_volatile(&self) -> bool {
        self.volatile
    }

    fn file(&self) -> Option<BorrowedFd<'_>> {
        Some(self.volume.as_fd())
    }

    fn release(&self) {
        if let Err(error) = rustix::fs::flock(&self.lock, FlockOperation::Unlock) {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot unlock the directory");
        }
    }
}

/// To look at a volume without locking it.
struct ReadOnly(File);

impl Disk for ReadOnly {
    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write(&self, _: u64, _: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn size(&self) -> io::Result<u64> {
        length(&self.0)
    }

    fn reserve(&self, _: Range<u64>, _: bool) -> io::Result<()> {
        Err(io::ErrorKind::ReadOnlyFilesystem.into())
    }

    fn free_bytes(&self) -> u64 {
        0
    }

    fn sector_bytes(&self) -> u32 {
        4096
    }

    fn is_volatile(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alignment_that_zfs_reports_selects_buffered_io() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FileDisk::open_with(dir.path(), |_| 128 << 10).unwrap();
        assert_eq!((disk.is_direct(), disk.sector_bytes()), (false, 4096));
        assert!(!rustix::fs::fcntl_getfl(&disk.volume).unwrap().contains(OFlags::DIRECT));
        let mut block = [0; 4096];
        disk.write(4096, &[7; 4096]).and_then(|()| disk.sync()).unwrap();
        disk.read(4096, &mut block).unwrap();
        assert_eq!(block, [7; 4096]);
    }
}

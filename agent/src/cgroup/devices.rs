//! Denial of access to other jobs' GPUs. cgroup v1 has a controller for it. In v2, the kernel runs
//! a BPF program on each access instead. See "Device controller" in the kernel's cgroup-v2 guide.

use super::limits::Version;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

/// The major number of `/dev/nvidiaN`, fixed in the kernel's list of devices.
const NVIDIA_MAJOR: u32 = 195;

// From the kernel's `linux/bpf.h`.
const BPF_PROG_LOAD: libc::c_int = 5;
const BPF_PROG_ATTACH: libc::c_int = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
const BPF_F_ALLOW_MULTI: u32 = 2;
const BPF_DEVCG_DEV_CHAR: u32 = 2;

/// Denies the processes of the cgroup `dir` all access to the GPUs with these minors. The rule
/// lasts as long as the cgroup, also if the agent exits.
pub(super) fn deny(version: Version, dir: &Path, minors: &[u32]) -> io::Result<()> {
    match version {
        Version::One => minors.iter().try_for_each(|minor| {
            super::write(&dir.join("devices.deny"), &format!("c {NVIDIA_MAJOR}:{minor} rwm"))
        }),
        Version::Two => attach(dir, &program(minors)),
    }
}

/// `struct bpf_insn`, on a little-endian machine.
#[repr(C)]
struct Instruction {
    opcode: u8,
    /// The destination in the low four bits, and the source in the high ones.
    registers: u8,
    offset: u16,
    immediate: u32,
}

/// A program that returns 0 for the given GPUs, and 1 for all other devices. Register 1 points to
/// three words: the access and device type, the major and the minor.
fn program(minors: &[u32]) -> Vec<Instruction> {
    let instruction =
        |opcode, registers, offset, immediate| Instruction { opcode, registers, offset, immediate };
    // These work on register 2.
    let load = |offset| instruction(0x61, 0x12, offset, 0);
    let and = |mask| instruction(0x57, 0x02, 0, mask);
    let skip_if_equal = |value, count| instruction(0x15, 0x02, count, value);
    let skip_unless_equal = |value, count| instruction(0x55, 0x02, count, value);
    let exit_with = |value| [instruction(0xb7, 0x00, 0, value), instruction(0x95, 0x00, 0, 0)];

    let count = u16::try_from(minors.len()).unwrap_or(0);
    let mut program = vec![
        load(0),
        and(0xffff),
        skip_unless_equal(BPF_DEVCG_DEV_CHAR, count + 3),
        load(4),
        skip_unless_equal(NVIDIA_MAJOR, count + 1),
        load(8),
    ];
    program.extend((0..count).zip(minors).map(|(at, minor)| skip_if_equal(*minor, count - at + 1)));
    program.extend(exit_with(1));
    program.extend(exit_with(0));
    program
}

fn attach(dir: &Path, program: &[Instruction]) -> io::Result<()> {
    #[repr(C)]
    struct Load {
        program_type: u32,
        instruction_count: u32,
        instructions: u64,
        license: u64,
    }
    let load = Load {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        instruction_count: u32::try_from(program.len()).map_err(io::Error::other)?,
        instructions: program.as_ptr() as u64,
        // The licence matters only for calls of kernel helpers, and the program makes none.
        license: c"".as_ptr() as u64,
    };
    // SAFETY: `load` points to live memory, and the call returns a new descriptor.
    let program = unsafe { OwnedFd::from_raw_fd(bpf(BPF_PROG_LOAD, &load)?) };
    let cgroup = File::open(dir)?;
    let (target, source) = (cgroup.as_raw_fd().cast_unsigned(), program.as_raw_fd().cast_unsigned());
    // SAFETY: the attributes contain no pointers.
    unsafe { bpf(BPF_PROG_ATTACH, &[target, source, BPF_CGROUP_DEVICE, BPF_F_ALLOW_MULTI]) }.map(drop)
}

/// # Safety
/// `attributes` must be a prefix of `union bpf_attr` for `command`, with valid pointers.
unsafe fn bpf<T>(command: libc::c_int, attributes: &T) -> io::Result<libc::c_int> {
    // SAFETY: guaranteed by the caller. The kernel takes the remaining fields as zero.
    match unsafe { libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>()) } {
        ..0 => Err(io::Error::last_os_error()),
        result => libc::c_int::try_from(result).map_err(io::Error::other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cgroup::layout::OwnCgroups;
    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
    use std::fs;
    use std::process::Command;

    #[test]
    fn the_kernel_denies_exactly_the_given_gpus() {
        let mut own = OwnCgroups::read().unwrap();
        let files = tempfile::tempdir_in("/var/tmp").unwrap();
        // Minors that no real GPU has, and a device of another driver with one of those minors.
        let nodes = [(NVIDIA_MAJOR, 200), (NVIDIA_MAJOR, 201), (NVIDIA_MAJOR, 253), (60, 200)];
        for (name, (major, minor)) in nodes.into_iter().enumerate() {
            let path = files.path().join(name.to_string());
            if mknodat(CWD, path, FileType::CharacterDevice, Mode::RUSR, makedev(major, minor)).is_err() {
                return firefly_types::testing::skip("device files cannot be created here");
            }
        }
        let v1 = own.by_controller.remove("devices").map(|dir| (Version::One, dir));
        let v2 = own.unified.map(|(_, dir)| (Version::Two, dir));
        for (version, parent) in v1.into_iter().chain(v2) {
            let dir = parent.join(format!("firefly-test-{}", std::process::id()));
            if fs::create_dir(&dir).is_err() {
                return firefly_types::testing::skip("cgroups cannot be used here");
            }
            let denied = || {
                let mut command = Command::new("sh");
                command.args(["-c", "echo 0 > $0/cgroup.procs && cat 0 1 2 3"]).arg(&dir);
                let output = command.env("LC_ALL", "C").current_dir(files.path()).output().unwrap();
                let errors = String::from_utf8(output.stderr).unwrap();
                errors.lines().map(|line| line.ends_with("not permitted")).collect::<Vec<_>>()
            };
            let before = denied();
            let outcome = deny(version, &dir, &(0..254).filter(|minor| *minor != 201).collect::<Vec<_>>());
            let after = denied();
            fs::remove_dir(&dir).unwrap();
            outcome.unwrap();
            assert_eq!((before, after), (vec![false; 4], vec![true, false, true, false]), "{version:?}");
        }
    }
}

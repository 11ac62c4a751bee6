//! Native stacks. framehop unwinds a copy of each stack, with the tables of the process's own libraries.

use super::python::is_python_file;
use super::registers::{Registers, while_paused};
use super::threads::Thread;
use firefly_proto::scheduler as wire;
use firefly_types::procfs;
use framehop::{CacheNative, ExplicitModuleSectionInfo, FrameAddress, UnwinderNative};
use object::{Object, ObjectSection, ObjectSegment, ObjectSymbol, SymbolKind};
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

const MAX_STACK_BYTES: usize = 1 << 20;
const MAX_DEPTH: usize = 1_024;
/// A leaf function may use this much below its stack pointer.
const RED_ZONE_BYTES: u64 = 128;

/// One line of `/proc/PID/maps`.
pub(super) struct Mapping {
    addresses: Range<u64>,
    offset: u64,
    pub(super) is_code: bool,
    pub(super) path: String,
}

pub(super) fn mappings(pid: u32) -> Vec<Mapping> {
    let parse = |line: &str| {
        let number = |text| u64::from_str_radix(text, 16).ok();
        let mut fields = line.splitn(6, ' ');
        let ((start, end), rights, offset) =
            (fields.next()?.split_once('-')?, fields.next()?, fields.next()?);
        Some(Mapping {
            addresses: number(start)?..number(end)?,
            offset: number(offset)?,
            is_code: rights.contains('x'),
            path: fields.nth(2).unwrap_or_default().trim_start().into(),
        })
    };
    procfs::read(&format!("/proc/{pid}/maps")).unwrap_or_default().lines().filter_map(parse).collect()
}

/// A frame that stands for missing ones.
pub(super) fn note(text: String) -> wire::Frame {
    wire::Frame { function: text, is_native: true, is_library: true, ..wire::Frame::default() }
}

/// Gives the threads their native frames. With `may_pause`, it pauses those whose stacks cannot be read otherwise.
pub(super) fn add_frames(
    pid: u32,
    memory: &File,
    mappings: &[Mapping],
    threads: &mut [Thread],
    may_pause: bool,
) {
    let mut space = AddressSpace {
        pid,
        memory,
        mappings,
        modules: BTreeMap::new(),
        unwinder: UnwinderNative::new(),
        cache: CacheNative::new(),
    };
    let stacks: Vec<Stack> =
        threads.iter().map(|thread| space.stack_of(thread.report.tid, may_pause)).collect();
    let names = space.symbols(stacks.iter().flat_map(|stack| stack.addresses.iter().copied()));
    let program = std::fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
    for (thread, stack) in threads.iter_mut().zip(stacks) {
        let frame = |address: &u64| {
            let mapping = find(mappings, *address);
            // The position in the file is equal in all processes, unlike the address.
            let position = mapping.map_or(0, |mapping| address - mapping.addresses.start + mapping.offset);
            let file = mapping.map(|mapping| mapping.path.clone()).unwrap_or_default();
            let function = names.get(address).cloned().flatten().unwrap_or_else(|| format!("{position:#x}"));
            wire::Frame {
                function,
                is_library: program.as_os_str() != &*file || is_python_file(&file),
                file,
                line: 0,
                is_native: true,
            }
        };
        thread.native = stack.addresses.iter().map(frame).collect();
        if !stack.is_complete && !stack.addresses.is_empty() {
            thread.native.push(note("[native callers unknown]".into()));
        }
    }
}

fn find(mappings: &[Mapping], address: u64) -> Option<&Mapping> {
    let index = mappings.partition_point(|mapping| mapping.addresses.end <= address);
    mappings.get(index).filter(|mapping| mapping.addresses.contains(&address))
}

#[derive(Default)]
struct Stack {
    /// Of the code, the innermost first.
    addresses: Vec<u64>,
    is_complete: bool,
}

/// A thread's registers, and the top of its stack from the red zone on.
type Snapshot = (Registers, Vec<u8>);

/// A program or library.
struct Module {
    file: object::File<'static>,
    /// The difference between the addresses in the process and those in the file.
    bias: u64,
}

struct AddressSpace<'a> {
    pid: u32,
    memory: &'a File,
    mappings: &'a [Mapping],
    /// By the start of the mapping. They are opened on demand, because torch maps hundreds.
    modules: BTreeMap<u64, Option<Module>>,
    unwinder: UnwinderNative<&'static [u8]>,
    cache: CacheNative,
}

impl AddressSpace<'_> {
    fn stack_of(&mut self, tid: u32, may_pause: bool) -> Stack {
        let (pid, memory, mappings) = (self.pid, self.memory, self.mappings);
        let copy = |registers: Registers| {
            let start = registers.stack.checked_sub(RED_ZONE_BYTES)?;
            let length = find(mappings, registers.stack)?.addresses.end - start;
            let mut bytes = vec![0; MAX_STACK_BYTES.min(length.try_into().ok()?)];
            memory.read_exact_at(&mut bytes, start).ok().map(|()| (registers, bytes))
        };
        // A thread that has moved during the copy would give a wrong stack.
        let is_unmoved = |(before, _): &Snapshot| {
            Registers::of_blocked(pid, tid)
                .is_some_and(|now| (now.stack, now.counter) == (before.stack, before.counter))
        };
        let blocked = Registers::of_blocked(pid, tid).and_then(copy).filter(is_unmoved);
        let stack = blocked.map(|snapshot| self.unwind(&snapshot)).unwrap_or_default();
        if stack.is_complete
            || !may_pause
            || !Thread::read(pid, tid).is_some_and(|now| now.can_be_interrupted())
        {
            return stack;
        }
        while_paused(tid, copy).map_or(stack, |snapshot| self.unwind(&snapshot))
    }

    fn unwind(&mut self, (registers, bytes): &Snapshot) -> Stack {
        let mut read = |address: u64| {
            let offset =
                address.checked_sub(registers.stack - RED_ZONE_BYTES).and_then(|n| usize::try_from(n).ok());
            offset
                .and_then(|offset| bytes.get(offset..)?.first_chunk().copied())
                .map(u64::from_ne_bytes)
                .ok_or(())
        };
        let (mut stack, mut state) = (Stack::default(), registers.for_unwinder());
        let mut next = Some(FrameAddress::from_instruction_pointer(registers.counter));
        while let Some(address) = next.filter(|_| stack.addresses.len() < MAX_DEPTH) {
            let Some(mapping) =
                find(self.mappings, address.address_for_lookup()).filter(|mapping| mapping.is_code)
            else {
                break;
            };
            stack.addresses.push(address.address_for_lookup());
            if !self.modules.contains_key(&mapping.addresses.start) {
                let module = Module::open(self.pid, self.memory, mapping);
                module.iter().for_each(|module| self.unwinder.add_module(module.tables(mapping)));
                self.modules.insert(mapping.addresses.start, module);
            }
            let caller = self.unwinder.unwind_frame(address, &mut state, &mut self.cache, &mut read);
            stack.is_complete = matches!(caller, Ok(None));
            next = caller.ok().flatten();
        }
        stack
    }

    /// The function at each address. It scans each symbol table once, because torch's has a million entries.
    fn symbols(&self, addresses: impl Iterator<Item = u64>) -> BTreeMap<u64, Option<String>> {
        let mut names: BTreeMap<u64, Option<String>> = addresses.map(|address| (address, None)).collect();
        for Module { file, bias } in self.modules.values().flatten() {
            for symbol in file
                .dynamic_symbols()
                .chain(file.symbols())
                .filter(|symbol| symbol.kind() == SymbolKind::Text)
            {
                let start = symbol.address().wrapping_add(*bias);
                for (_, name) in names
                    .range_mut(start..start.saturating_add(symbol.size()))
                    .filter(|(_, name)| name.is_none())
                {
                    *name = symbol
                        .name()
                        .ok()
                        .map(|name| addr2line::demangle_auto(name.into(), None).into_owned());
                }
            }
        }
        names
    }
}

impl Module {
    /// The bytes are never freed, because the helper is short-lived.
    fn open(pid: u32, memory: &File, mapping: &Mapping) -> Option<Self> {
        let bytes: &'static [u8] = if mapping.path == "[vdso]" {
            let mut bytes = vec![0; usize::try_from(mapping.addresses.end - mapping.addresses.start).ok()?];
            memory.read_exact_at(&mut bytes, mapping.addresses.start).ok()?;
            bytes.leak()
        } else {
            // The path is that in the process's container.
            let path = format!("/proc/{pid}/root/{}", mapping.path.strip_prefix('/')?);
            let file = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path).ok()?;
            // SAFETY: the job can change the file, but that gives at worst wrong frames or ends the helper with SIGBUS.
            Box::leak(Box::new(unsafe { memmap2::Mmap::map(&file) }.ok()?))
        };
        let file = object::File::parse(bytes).ok()?;
        // The mapping belongs to the last code segment that starts before its end.
        let end = mapping.offset.checked_add(mapping.addresses.end - mapping.addresses.start)?;
        let is_code = |flags| matches!(flags, object::SegmentFlags::Elf { p_flags, .. } if p_flags & object::elf::PF_X == object::elf::PF_X);
        let segment = file
            .segments()
            .filter(|segment| is_code(segment.flags()) && segment.file_range().0 < end)
            .last()?;
        let address_in_file =
            segment.address().wrapping_sub(segment.file_range().0).wrapping_add(mapping.offset);
        Some(Self { bias: mapping.addresses.start.wrapping_sub(address_in_file), file })
    }

    fn tables(&self, mapping: &Mapping) -> framehop::Module<&'static [u8]> {
        let section = |name| self.file.section_by_name(name);
        let addresses =
            |name| section(name).map(|found| found.address()..found.address().saturating_add(found.size()));
        let data = |name| section(name)?.data().ok();
        let sections = ExplicitModuleSectionInfo {
            text_svma: addresses(".text"),
            got_svma: addresses(".got"),
            eh_frame_svma: addresses(".eh_frame"),
            eh_frame: data(".eh_frame"),
            eh_frame_hdr_svma: addresses(".eh_frame_hdr"),
            eh_frame_hdr: data(".eh_frame_hdr"),
            ..ExplicitModuleSectionInfo::default()
        };
        framehop::Module::new(mapping.path.clone(), mapping.addresses.clone(), self.bias, sections)
    }
}

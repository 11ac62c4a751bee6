//! Reads packed samples, those of a batch together: sorted, neighbours joined, many requests on their way at once.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use rustix::fs::OFlags;

use super::format::{Entry, FOREIGN_HEADER, Foreign, HEADER, Header, PAGE, ROWS, decode_page};
use super::names;
use super::ringed::{Part, Ringed, Turn};
use crate::data::{ALIGNMENT, share};
use crate::error::{Error, Kind, Result, at};

/// Requests on their way at once. They wait for a disk or a network, so the number of cores does not matter.
const AHEAD: usize = 32;
/// What a thread has to do at least, so that it is worth its start.
const REQUESTS_PER_THREAD: usize = 4;
/// Samples with at most so many bytes between them are read by one request: more takes longer than another request.
const GAP: u64 = 16 << 10;
/// A request that joins samples is no larger.
const JOINED: u64 = 1 << 20;

#[derive(Debug, Clone, Copy)]
enum Format {
    Ours(Header),
    Foreign(Foreign),
}

struct Source {
    path: PathBuf,
    file: File,
    /// The same file, read past the page cache.
    direct: Option<File>,
    /// Number of its first sample in the data set.
    first: u64,
    length: u64,
    format: Format,
    /// By what the file is known again: nobody writes other samples with the same one.
    identity: u32,
}

fn wrong(path: &Path, what: &str) -> Error {
    Error { kind: Kind::Refused, text: format!("{}: {what}", path.display()) }
}

impl Source {
    fn open(path: PathBuf) -> Result<Source> {
        let file = File::open(&path).map_err(at(&path))?;
        let length = file.metadata().map_err(at(&path))?.len();
        let mut start = [0; HEADER];
        let had = HEADER.min(length as usize);
        file.read_exact_at(&mut start[..had], 0).map_err(at(&path))?;
        let format = match Header::decode(&start, length).map_err(|what| wrong(&path, &what))? {
            Some(header) => Format::Ours(header),
            None => {
                let foreign = Foreign::decode(&start, length)
                    .ok_or_else(|| wrong(&path, "contains no packed samples, or is truncated or damaged"))?;
                Format::Foreign(foreign)
            }
        };
        // Without its own checksum: over both, every checksum is the same.
        let known = if matches!(format, Format::Ours(_)) { HEADER - 4 } else { FOREIGN_HEADER };
        let identity = crc32c::crc32c_append(crc32c::crc32c(&length.to_le_bytes()), &start[..known]);
        let source = Source { path, file, direct: None, first: 0, length, format, identity };
        if let Format::Foreign(foreign) = source.format
            && foreign.samples > 0
            && source.entries(0)?[0].offset != foreign.data()
        {
            return Err(wrong(&source.path, "contains no packed samples, or is damaged"));
        }
        Ok(source)
    }

    /// Samples are read past the page cache from now on, where the file system can. The index stays in it.
    fn pass_cache(&mut self) {
        // Behind the last sample of our format there is a whole page at least.
        if let Format::Ours(_) = self.format {
            let flags = i32::try_from(OFlags::DIRECT.bits()).expect("a flag of open");
            self.direct = File::options().read(true).custom_flags(flags).open(&self.path).ok();
        }
    }

    fn samples(&self) -> u64 {
        match self.format {
            Format::Ours(header) => header.samples,
            Format::Foreign(foreign) => foreign.samples,
        }
    }

    fn bytes(&self, from: u64, count: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.file.read_exact_at(&mut bytes, from).map_err(|error| self.unread(error))?;
        Ok(bytes)
    }

    fn unread(&self, error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => wrong(&self.path, "was truncated while it was open"),
            _ => at(&self.path)(error),
        }
    }

    /// The samples of a page of the index: `ROWS` of them but for the last page.
    fn entries(&self, page: u64) -> Result<Vec<Entry>> {
        let first = page * ROWS as u64;
        let count = (self.samples() - first).min(ROWS as u64) as usize;
        let entries = match &self.format {
            Format::Ours(header) => {
                let bytes = self.bytes(header.index + page * PAGE as u64, PAGE)?;
                decode_page(page, &bytes, count, header)
            }
            Format::Foreign(foreign) => {
                let checks = self.bytes(foreign.checks() + 4 * first, 4 * count)?;
                let ends = count + usize::from(first + (count as u64) < foreign.samples);
                foreign.entries(&checks, &self.bytes(foreign.offsets() + 8 * first, 8 * ends)?)
            }
        };
        entries.ok_or_else(|| {
            let (first, last) = (self.first + first, self.first + first + count as u64 - 1);
            wrong(&self.path, &format!("is damaged: its index is invalid for samples {first} to {last}"))
        })
    }

    /// Compares the one checksum that covers all of the index.
    fn check_index(&self) -> Result<()> {
        let right = match &self.format {
            Format::Ours(header) => {
                let mut check = 0;
                for page in 0..header.samples.div_ceil(ROWS as u64) {
                    let seal = self.bytes(header.index + (page + 1) * PAGE as u64 - 4, 4)?;
                    check = crc32c::crc32c_append(check, &seal);
                }
                check == header.pages
            }
            Format::Foreign(foreign) => {
                let mut check = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32IsoHdlc);
                // All but the checksum itself.
                for from in (4..foreign.data()).step_by(PAGE) {
                    check.update(&self.bytes(from, PAGE.min((foreign.data() - from) as usize))?);
                }
                check.finalize()
                    == u64::from(u32::from_le_bytes(self.bytes(0, 4)?.try_into().expect("four bytes")))
            }
        };
        if right { Ok(()) } else { Err(wrong(&self.path, "is damaged: its index has a wrong checksum")) }
    }

    fn check(&self, content: &[u8]) -> u32 {
        match self.format {
            Format::Ours(_) => crc32c::crc32c(content),
            Format::Foreign(_) => crc_fast::crc32_iso_hdlc(content),
        }
    }
}

/// A request: neighbours among the samples that are wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stretch {
    source: usize,
    offset: u64,
    bytes: u64,
    /// Which of the places it covers.
    places: Range<usize>,
}

impl Stretch {
    /// As reads past the page cache must begin and end.
    fn align(&mut self) {
        let unit = ALIGNMENT as u64;
        let end = (self.offset + self.bytes).next_multiple_of(unit);
        self.offset -= self.offset % unit;
        self.bytes = end - self.offset;
    }
}

/// Joins samples, which come in order, to requests.
fn plan(places: &[(usize, Entry)]) -> Vec<Stretch> {
    let mut stretches: Vec<Stretch> = Vec::new();
    for (at, &(source, entry)) in places.iter().enumerate() {
        let end = entry.offset + entry.bytes;
        if let Some(last) = stretches.last_mut()
            && last.source == source
            && last.offset <= entry.offset
            && entry.offset <= last.offset + last.bytes + GAP
            && (end <= last.offset + JOINED || end <= last.offset + last.bytes)
        {
            last.bytes = last.bytes.max(end - last.offset);
            last.places.end = at + 1;
        } else {
            stretches.push(Stretch { source, offset: entry.offset, bytes: entry.bytes, places: at..at + 1 });
        }
    }
    stretches
}

fn threads(requests: usize) -> usize {
    requests.div_ceil(REQUESTS_PER_THREAD).min(AHEAD)
}

/// The samples that were asked for.
pub struct Batch {
    pub(super) memory: Vec<u8>,
    /// Where each is in the memory, and its length, in the order of the question.
    pub(super) places: Vec<[usize; 2]>,
}

/// An opened data set.
pub struct Records {
    sources: Vec<Source>,
    /// The number of each file's first sample, and of all.
    starts: Vec<u64>,
    /// None: samples are to stay in the page cache.
    ringed: Option<Ringed>,
}

impl Records {
    /// Of one file, or of a folder with all parts. Samples of more than `cached` bytes in all pass the page cache by.
    pub(super) fn open(path: &Path, cached: u64) -> Result<Records> {
        let mut paths = vec![path.to_owned()];
        if fs::metadata(path).map_err(at(path))?.is_dir() {
            let entries = fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            let all = entries
                .map_err(at(path))?
                .into_iter()
                .filter_map(|entry| entry.file_name().into_string().ok());
            paths = names::parts(all.collect()).map_err(|what| wrong(path, &what))?;
            paths.iter_mut().for_each(|name| *name = path.join(&*name));
        }
        let opened: Vec<OnceLock<Source>> = paths.iter().map(|_| OnceLock::new()).collect();
        share(threads(paths.len()), paths.len(), |each| -> Result<()> {
            let _ = opened[each].set(Source::open(paths[each].clone())?);
            Ok(())
        })?;
        let mut sources: Vec<Source> = opened.into_iter().filter_map(OnceLock::into_inner).collect();
        let passes_cache = sources.iter().map(|source| source.length).sum::<u64>() > cached;
        if passes_cache {
            sources.iter_mut().for_each(Source::pass_cache);
        }
        let mut starts = vec![0];
        for source in &mut sources {
            source.first = starts[starts.len() - 1];
            starts.push(source.first + source.samples());
        }
        Ok(Records { sources, starts, ringed: passes_cache.then(Ringed::default) })
    }

    pub(super) fn samples(&self) -> u64 {
        self.starts[self.sources.len()]
    }

    pub(super) fn identity(&self) -> u32 {
        self.sources.iter().fold(0, |all, source| crc32c::crc32c_append(all, &source.identity.to_le_bytes()))
    }

    /// Reads samples, which exist, with their checksums compared.
    pub(super) fn read(&self, wanted: &[u64]) -> Result<Batch> {
        let mut order: Vec<usize> = (0..wanted.len()).collect();
        order.sort_unstable_by_key(|&each| wanted[each]);
        let places = self.find(&order.iter().map(|&each| wanted[each]).collect::<Vec<_>>())?;
        let mut stretches = plan(&places);
        // One read is as quick without.
        let ringed = self.ringed.as_ref().filter(|_| stretches.len() > 1);
        let turn = ringed.and_then(|ringed| ringed.turn(&self.sources[stretches[0].source].file));
        // Where there is a ring, it need not be: the mount takes all reads.
        if turn.is_none() {
            stretches
                .iter_mut()
                .filter(|stretch| self.sources[stretch.source].direct.is_some())
                .for_each(Stretch::align);
        }

        let total = stretches.iter().map(|stretch| stretch.bytes).sum::<u64>() + ALIGNMENT as u64;
        let mut memory = Vec::new();
        memory.try_reserve_exact(total as usize).map_err(|_| Error {
            kind: Kind::System(rustix::io::Errno::NOMEM.raw_os_error()),
            text: format!(
                "out of memory reading {} samples ({total} bytes): use smaller batches",
                wanted.len()
            ),
        })?;
        memory.resize(total as usize, 0);
        let mut found = vec![[0; 2]; wanted.len()];
        let mut begin = memory.as_ptr().align_offset(ALIGNMENT);
        let mut rest = &mut memory[begin..];
        let mut targets = Vec::with_capacity(stretches.len());
        for stretch in &stretches {
            for place in stretch.places.clone() {
                let entry = places[place].1;
                found[order[place]] =
                    [begin + (entry.offset - stretch.offset) as usize, entry.bytes as usize];
            }
            let (target, others) = std::mem::take(&mut rest).split_at_mut(stretch.bytes as usize);
            targets.push(Mutex::new(target));
            (rest, begin) = (others, begin + stretch.bytes as usize);
        }
        if let Some(turn) = turn
            && self.read_ringed(turn, &stretches, &mut targets).is_ok()
        {
            for (stretch, target) in stretches.iter().zip(&mut targets) {
                let read = target.get_mut().expect("no other thread has it");
                if let Some(place) = self.find_damaged(stretch, &places, read) {
                    return Err(self.damaged(stretch.source, wanted[order[place]]));
                }
            }
            return Ok(Batch { memory, places: found });
        }
        // In the order of the question. File systems take a reader that only goes forwards for a sequential one, and read
        // megabytes ahead for it that nobody wants.
        let mut turns: Vec<usize> = (0..stretches.len()).collect();
        turns.sort_by_cached_key(|&each| order[stretches[each].places.clone()].iter().min().copied());
        share(threads(turns.len()), turns.len(), |turn| -> Result<()> {
            let each = turns[turn];
            let stretch = &stretches[each];
            let source = &self.sources[stretch.source];
            let file = source.direct.as_ref().unwrap_or(&source.file);
            let wrong =
                self.fetch(file, stretch, &places, &mut targets[each].lock().expect("one thread has it"))?;
            wrong.map_or(Ok(()), |place| Err(self.damaged(stretch.source, wanted[order[place]])))
        })?;
        Ok(Batch { memory, places: found })
    }

    /// Where samples are, which come in order.
    fn find(&self, wanted: &[u64]) -> Result<Vec<(usize, Entry)>> {
        let place = |sample: u64| {
            let source = self.starts.partition_point(|start| *start <= sample) - 1;
            let number = sample - self.starts[source];
            (source, number / ROWS as u64, (number % ROWS as u64) as usize)
        };
        let places: Vec<_> = wanted.iter().map(|&sample| place(sample)).collect();
        let pages: Vec<_> = places.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)).collect();
        let found: Vec<OnceLock<Vec<Entry>>> = pages.iter().map(|_| OnceLock::new()).collect();
        share(threads(pages.len()), pages.len(), |each| -> Result<()> {
            let (source, page, _) = pages[each][0];
            let entries = self.sources[source].entries(page)?;
            let _ = found[each].set(pages[each].iter().map(|&(_, _, row)| entries[row]).collect());
            Ok(())
        })?;
        let entries = found.into_iter().filter_map(OnceLock::into_inner).flatten();
        Ok(places.iter().map(|place| place.0).zip(entries).collect())
    }

    /// Reads a stretch, and gives the first place whose sample has a wrong checksum.
    fn fetch(
        &self,
        file: &File,
        stretch: &Stretch,
        places: &[(usize, Entry)],
        to: &mut [u8],
    ) -> Result<Option<usize>> {
        file.read_exact_at(to, stretch.offset).map_err(|error| self.sources[stretch.source].unread(error))?;
        Ok(self.find_damaged(stretch, places, to))
    }

    /// Reads all stretches at once. Whatever fails is to be read again without a ring, which says why.
    fn read_ringed(
        &self,
        mut turn: Turn<'_>,
        stretches: &[Stretch],
        targets: &mut [Mutex<&mut [u8]>],
    ) -> io::Result<()> {
        let parts = stretches.iter().zip(targets).map(|(stretch, target)| Part {
            number: stretch.source,
            file: &self.sources[stretch.source].file,
            offset: stretch.offset,
            to: target.get_mut().expect("no other thread has it"),
        });
        turn.read(&mut parts.collect::<Vec<_>>())
    }

    /// The first place in a stretch whose sample has a wrong checksum.
    fn find_damaged(&self, stretch: &Stretch, places: &[(usize, Entry)], read: &[u8]) -> Option<usize> {
        stretch.places.clone().find(|&place| {
            let entry = places[place].1;
            let from = (entry.offset - stretch.offset) as usize;
            self.sources[stretch.source].check(&read[from..from + entry.bytes as usize]) != entry.check
        })
    }

    fn damaged(&self, source: usize, sample: u64) -> Error {
        let text = format!("sample {sample} is damaged: checksum mismatch");
        wrong(&self.sources[source].path, &text)
    }

    /// Reads everything, and says what is damaged first.
    pub(super) fn check(&self, threads: usize) -> Result<()> {
        for (number, source) in self.sources.iter().enumerate() {
            source.check_index()?;
            let pages = source.samples().div_ceil(ROWS as u64) as usize;
            share(threads, pages, |page| -> Result<()> {
                let places: Vec<_> =
                    source.entries(page as u64)?.into_iter().map(|entry| (number, entry)).collect();
                for stretch in plan(&places) {
                    if let Some(place) =
                        self.fetch(&source.file, &stretch, &places, &mut vec![0; stretch.bytes as usize])?
                    {
                        return Err(self.damaged(number, source.first + (page * ROWS + place) as u64));
                    }
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn every_sample_lies_in_its_request_and_requests_stay_small(
            samples in prop::collection::vec((0..3usize, 0..3 * GAP, 0..2 * GAP), 0..60),
        ) {
            let mut ends = [0; 3];
            let mut places: Vec<(usize, Entry)> = samples.iter().map(|&(source, gap, bytes)| {
                let offset = ends[source] + gap;
                ends[source] = offset + bytes;
                (source, Entry { offset, bytes, check: 0 })
            }).collect();
            places.sort_by_key(|place| (place.0, place.1.offset));
            let stretches = plan(&places);
            prop_assert_eq!(stretches.iter().flat_map(|each| each.places.clone()).collect::<Vec<_>>(), (0..places.len()).collect::<Vec<_>>());
            for stretch in &stretches {
                prop_assert!(stretch.bytes <= JOINED);
                for (source, entry) in &places[stretch.places.clone()] {
                    prop_assert_eq!(*source, stretch.source);
                    prop_assert!(stretch.offset <= entry.offset && entry.offset + entry.bytes <= stretch.offset + stretch.bytes);
                }
            }
            for two in stretches.windows(2).filter(|two| two[0].source == two[1].source) {
                let far = two[1].offset > two[0].offset + two[0].bytes + GAP;
                prop_assert!(far || two[1].offset + two[1].bytes > two[0].offset + JOINED);
            }
        }
    }
}

//! The files of a data set, its index, and the coalescing of samples into requests.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::format::{Entry, FFRECORD_HEADER, FfRecord, HEADER, Header, PAGE, ROWS, decode_page};
use super::index::{Page, PageCache};
use super::names;
use super::pool::{MAX_THREADS, Tasks};
use super::ring::Rings;
use crate::data::{ALIGNMENT, parallel_for};
use crate::error::{Error, Kind, Result, at};

/// The minimum work that justifies another thread.
const REQUESTS_PER_THREAD: usize = 4;
/// Samples this close together are read in one request. Reading a larger gap costs more than
/// another request.
const MAX_GAP: u64 = 16 << 10;
/// The maximum size of a coalesced request.
const MAX_COALESCED_BYTES: u64 = 1 << 20;
/// A data set of many parts leaves so many descriptors to the loader's pipes and shared tensors.
const MIN_FREE_DESCRIPTORS: u64 = 64;

#[derive(Debug, Clone, Copy)]
enum Format {
    Ours(Header),
    FfRecord(FfRecord),
}

pub(super) struct Source {
    path: PathBuf,
    pub(super) file: File,
    /// The same file, opened for direct I/O.
    pub(super) direct: Option<File>,
    /// The index of its first sample in the data set.
    first: u64,
    /// The number of its first index page in the data set.
    first_page: u64,
    length: u64,
    format: Format,
    /// The header at the time of the open. It has the checksum of the index, which has those of the samples.
    header: Vec<u8>,
}

fn wrong(path: &Path, what: &str) -> Error {
    Error { kind: Kind::Refused, text: format!("{}: {what}", path.display()) }
}

impl Source {
    fn open(path: PathBuf) -> Result<Source> {
        // Opening a FIFO would block.
        if !fs::metadata(&path).map_err(at(&path))?.is_file() {
            return Err(wrong(&path, "contains no packed samples: it is not a regular file"));
        }
        let file = File::open(&path).map_err(at(&path))?;
        let length = file.metadata().map_err(at(&path))?.len();
        let mut start = [0; HEADER];
        let had = HEADER.min(length as usize);
        file.read_exact_at(&mut start[..had], 0).map_err(at(&path))?;
        let format = match Header::decode(&start, length).map_err(|what| wrong(&path, &what))? {
            Some(header) => Format::Ours(header),
            None => {
                let ffrecord = FfRecord::decode(&start, length)
                    .ok_or_else(|| wrong(&path, "contains no packed samples, or is truncated or damaged"))?;
                Format::FfRecord(ffrecord)
            }
        };
        // Exclude the header's own checksum, because a CRC over data and its CRC is constant.
        let known = if matches!(format, Format::Ours(_)) { HEADER - 4 } else { FFRECORD_HEADER };
        let header = start[..known].to_vec();
        let source = Source { path, file, direct: None, first: 0, first_page: 0, length, format, header };
        if let Format::FfRecord(ffrecord) = source.format
            && ffrecord.samples > 0
            && source.entries(0)?[0].offset != ffrecord.data()
        {
            return Err(wrong(&source.path, "contains no packed samples, or is damaged"));
        }
        Ok(source)
    }

    /// A fingerprint of the file's contents.
    fn identity(&self) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.length.to_le_bytes()), &self.header)
    }

    /// Switches sample reads to direct I/O, if the file system supports it. The index stays cached.
    fn bypass_cache(&mut self) {
        // In our format at least one page follows the last sample, so aligned reads stay within the
        // file.
        if let Format::Ours(_) = self.format {
            let flags = i32::try_from(OFlags::DIRECT.bits()).expect("a flag of open");
            self.direct = File::options().read(true).custom_flags(flags).open(&self.path).ok();
        }
    }

    fn samples(&self) -> u64 {
        match self.format {
            Format::Ours(header) => header.samples,
            Format::FfRecord(ffrecord) => ffrecord.samples,
        }
    }

    fn bytes(&self, from: u64, count: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; count];
        self.file.read_exact_at(&mut bytes, from).map_err(|error| self.read_error(error))?;
        Ok(bytes)
    }

    /// An index page and its samples also agree if both come from another data set that was copied over this one.
    fn check_unchanged(&self) -> Result<()> {
        if self.bytes(0, self.header.len())? == self.header {
            return Ok(());
        }
        Err(wrong(
            &self.path,
            "was overwritten while it was open: open it again, and replace data sets by renaming",
        ))
    }

    /// The error for a failed check: `what`, unless the whole file has changed.
    fn corruption(&self, what: &str) -> Error {
        self.check_unchanged().err().unwrap_or_else(|| wrong(&self.path, what))
    }

    fn read_error(&self, error: io::Error) -> Error {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => wrong(&self.path, "was truncated while it was open"),
            _ => at(&self.path)(error),
        }
    }

    /// The entries of one index page: `ROWS` of them, except on the last page.
    fn entries(&self, page: u64) -> Result<Vec<Entry>> {
        let first = page * ROWS as u64;
        let count = (self.samples() - first).min(ROWS as u64) as usize;
        let entries = match &self.format {
            Format::Ours(header) => {
                let bytes = self.bytes(header.index + page * PAGE as u64, PAGE)?;
                decode_page(page, &bytes, count, header)
            }
            Format::FfRecord(ffrecord) => {
                let checks = self.bytes(ffrecord.checks() + 4 * first, 4 * count)?;
                let ends = count + usize::from(first + (count as u64) < ffrecord.samples);
                ffrecord.entries(&checks, &self.bytes(ffrecord.offsets() + 8 * first, 8 * ends)?)
            }
        };
        entries.ok_or_else(|| {
            let (first, last) = (self.first + first, self.first + first + count as u64 - 1);
            self.corruption(&format!("is damaged: its index is invalid for samples {first} to {last}"))
        })
    }

    /// Verifies the checksum of the whole index.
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
            Format::FfRecord(ffrecord) => {
                let mut check = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32IsoHdlc);
                // Everything except the checksum itself.
                for from in (4..ffrecord.data()).step_by(PAGE) {
                    check.update(&self.bytes(from, PAGE.min((ffrecord.data() - from) as usize))?);
                }
                check.finalize()
                    == u64::from(u32::from_le_bytes(self.bytes(0, 4)?.try_into().expect("four bytes")))
            }
        };
        if right { Ok(()) } else { Err(self.corruption("is damaged: its index has a wrong checksum")) }
    }

    fn check(&self, content: &[u8]) -> u32 {
        match self.format {
            Format::Ours(_) => crc_fast::crc32_iscsi(content),
            Format::FfRecord(_) => crc_fast::crc32_iso_hdlc(content),
        }
    }

    /// Reads one request from one of the two descriptors.
    pub(super) fn fetch(&self, file: &File, extent: &Extent, to: &mut [u8]) -> Result<()> {
        file.read_exact_at(to, extent.offset).map_err(|error| self.read_error(error))
    }

    /// The first sample of a request with a wrong checksum.
    pub(super) fn find_damaged(
        &self,
        extent: &Extent,
        places: &[(usize, Entry)],
        read: &[u8],
    ) -> Option<usize> {
        extent.places.clone().find(|&place| {
            let entry = places[place].1;
            let from = (entry.offset - extent.offset) as usize;
            self.check(&read[from..from + entry.bytes as usize]) != entry.check
        })
    }

    pub(super) fn damaged(&self, sample: u64) -> Error {
        self.corruption(&format!("sample {sample} is damaged: checksum mismatch"))
    }
}

/// A read request that covers neighbouring samples.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) source: usize,
    pub(super) offset: u64,
    pub(super) bytes: u64,
    /// The indices of the samples that it covers.
    pub(super) places: Range<usize>,
}

impl Extent {
    /// Widens the request to the alignment of direct I/O.
    pub(super) fn align(&mut self) {
        let unit = ALIGNMENT as u64;
        let end = (self.offset + self.bytes).next_multiple_of(unit);
        self.offset -= self.offset % unit;
        self.bytes = end - self.offset;
    }
}

/// Coalesces sorted samples into requests.
pub(super) fn plan(places: &[(usize, Entry)]) -> Vec<Extent> {
    let mut extents: Vec<Extent> = Vec::new();
    for (at, &(source, entry)) in places.iter().enumerate() {
        let end = entry.offset + entry.bytes;
        if let Some(last) = extents.last_mut()
            && last.source == source
            && last.offset <= entry.offset
            && entry.offset <= last.offset + last.bytes + MAX_GAP
            && (end <= last.offset + MAX_COALESCED_BYTES || end <= last.offset + last.bytes)
        {
            last.bytes = last.bytes.max(end - last.offset);
            last.places.end = at + 1;
        } else {
            extents.push(Extent { source, offset: entry.offset, bytes: entry.bytes, places: at..at + 1 });
        }
    }
    extents
}

pub(super) fn threads(requests: usize) -> usize {
    requests.div_ceil(REQUESTS_PER_THREAD).min(MAX_THREADS)
}

/// Raises the soft limit on open files if the parts would fill half of it. Returns whether each can have a second
/// descriptor, for direct I/O.
fn reserve_descriptors(parts: u64) -> io::Result<bool> {
    let limit = getrlimit(Resource::Nofile);
    let [soft, hard] = [limit.current, limit.maximum].map(|limit| limit.unwrap_or(u64::MAX));
    let needed = parts + fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64;
    let wanted = 2 * (needed + parts);
    if needed + parts.min(MIN_FREE_DESCRIPTORS) > hard {
        return Err(Errno::MFILE.into());
    } else if wanted > soft {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted.min(hard)), ..limit })?;
    }
    Ok(wanted <= hard)
}

/// An opened data set.
pub(super) struct Records {
    pub(super) sources: Arc<[Source]>,
    /// The index of each file's first sample, followed by the total count.
    starts: Vec<u64>,
    /// `None` if samples should stay in the page cache.
    pub(super) rings: Option<Arc<Rings>>,
    index: PageCache,
}

impl Records {
    /// Opens a file, or a directory of parts. A data set larger than `cached` bytes bypasses the
    /// page cache.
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
        let has_spare_descriptors = reserve_descriptors(paths.len() as u64).map_err(at(path))?;
        let opened: Vec<OnceLock<Source>> = paths.iter().map(|_| OnceLock::new()).collect();
        parallel_for(threads(paths.len()), paths.len(), |each| -> Result<()> {
            let _ = opened[each].set(Source::open(paths[each].clone())?);
            Ok(())
        })?;
        let mut sources: Vec<Source> = opened.into_iter().filter_map(OnceLock::into_inner).collect();
        let bypasses_cache = sources.iter().map(|source| source.length).sum::<u64>() > cached;
        if bypasses_cache && has_spare_descriptors {
            sources.iter_mut().for_each(Source::bypass_cache);
        }
        let (mut starts, mut pages) = (vec![0], 0);
        for source in &mut sources {
            source.first = starts[starts.len() - 1];
            starts.push(source.first + source.samples());
            source.first_page = pages;
            pages += source.samples().div_ceil(ROWS as u64);
        }
        let rings = bypasses_cache.then(Rings::new);
        Ok(Records { sources: sources.into(), starts, rings, index: PageCache::new(pages) })
    }

    pub(super) fn samples(&self) -> u64 {
        self.starts[self.sources.len()]
    }

    pub(super) fn identity(&self) -> u32 {
        self.sources
            .iter()
            .fold(0, |all, source| crc32c::crc32c_append(all, &source.identity().to_le_bytes()))
    }

    /// Looks up sorted samples in the index.
    pub(super) fn find(&self, wanted: impl Iterator<Item = u64>) -> Result<Vec<(usize, Entry)>> {
        let place = |sample: u64| {
            let source = self.starts.partition_point(|start| *start <= sample) - 1;
            let number = sample - self.starts[source];
            (source, number / ROWS as u64, (number % ROWS as u64) as usize)
        };
        let places: Vec<_> = wanted.map(place).collect();
        let groups: Vec<_> = places.chunk_by(|one, next| (one.0, one.1) == (next.0, next.1)).collect();
        let number = |(source, page, _): (usize, u64, usize)| self.sources[source].first_page + page;
        let cached: Vec<_> = groups.iter().map(|group| self.index.get(number(group[0]))).collect();
        let missing = groups.iter().zip(&cached).filter(|(_, page)| page.is_none());
        let missing: Vec<_> = missing.map(|(group, _)| group[0]).collect();
        let mut touched: Vec<usize> = missing.iter().map(|place| place.0).collect();
        touched.dedup();
        let sources = self.sources.clone();
        let tasks = Tasks::start(missing.len(), threads(missing.len()).saturating_sub(1), move |each| {
            let (source, page, _) = missing[each];
            Ok(Arc::new(Page::new(&sources[source].entries(page)?)))
        });
        let mut read = tasks.finish()?.into_iter();
        // After the pages, because a copy overwrites the header first.
        touched.into_iter().try_for_each(|source| self.sources[source].check_unchanged())?;
        let mut found = Vec::with_capacity(places.len());
        for (group, page) in groups.into_iter().zip(cached) {
            let page = page.unwrap_or_else(|| {
                let page = read.next().expect("each missing page was read");
                self.index.insert(number(group[0]), page.clone());
                page
            });
            found.extend(group.iter().map(|&(source, _, row)| (source, page.entry(row))));
        }
        Ok(found)
    }

    /// Reads everything, and reports the first corruption found.
    pub(super) fn check(&self, threads: usize) -> Result<()> {
        for (number, source) in self.sources.iter().enumerate() {
            source.check_index()?;
            let pages = source.samples().div_ceil(ROWS as u64) as usize;
            parallel_for(threads, pages, |page| -> Result<()> {
                let places: Vec<_> =
                    source.entries(page as u64)?.into_iter().map(|entry| (number, entry)).collect();
                for extent in plan(&places) {
                    let mut content = vec![0; extent.bytes as usize];
                    source.fetch(&source.file, &extent, &mut content)?;
                    if let Some(place) = source.find_damaged(&extent, &places, &content) {
                        return Err(source.damaged(source.first + (page * ROWS + place) as u64));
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
        fn requests_cover_their_samples_and_stay_small(
            samples in prop::collection::vec((0..3usize, 0..3 * MAX_GAP, 0..2 * MAX_GAP), 0..60),
        ) {
            let mut ends = [0; 3];
            let mut places: Vec<(usize, Entry)> = samples.iter().map(|&(source, gap, bytes)| {
                let offset = ends[source] + gap;
                ends[source] = offset + bytes;
                (source, Entry { offset, bytes, check: 0 })
            }).collect();
            places.sort_by_key(|place| (place.0, place.1.offset));
            let extents = plan(&places);
            prop_assert_eq!(extents.iter().flat_map(|each| each.places.clone()).collect::<Vec<_>>(), (0..places.len()).collect::<Vec<_>>());
            for extent in &extents {
                prop_assert!(extent.bytes <= MAX_COALESCED_BYTES);
                for (source, entry) in &places[extent.places.clone()] {
                    prop_assert_eq!(*source, extent.source);
                    prop_assert!(extent.offset <= entry.offset && entry.offset + entry.bytes <= extent.offset + extent.bytes);
                }
            }
            for two in extents.windows(2).filter(|two| two[0].source == two[1].source) {
                let far = two[1].offset > two[0].offset + two[0].bytes + MAX_GAP;
                prop_assert!(far || two[1].offset + two[1].bytes > two[0].offset + MAX_COALESCED_BYTES);
            }
        }
    }
}

//! One batch of samples, from the start of its reads to its verified contents.

use std::mem::MaybeUninit;
use std::sync::Arc;

use super::format::Entry;
use super::pool::Tasks;
use super::reading::{Extent, Records, Source, plan, threads};
use super::ring::{Part, RingBatch};
use crate::data::{ALIGNMENT, Memory};
use crate::error::{Error, Kind, Result};
use crate::ring::ring_error;

/// Memory that is aligned for direct I/O, and not initialised.
struct Buffer {
    _owner: Vec<MaybeUninit<u8>>,
    memory: Memory,
}

impl Buffer {
    fn new(bytes: usize, samples: usize) -> Result<Buffer> {
        let mut owner: Vec<MaybeUninit<u8>> = Vec::new();
        owner.try_reserve_exact(bytes.saturating_add(ALIGNMENT)).map_err(|_| Error {
            kind: Kind::System(rustix::io::Errno::NOMEM.raw_os_error()),
            text: format!("out of memory reading {samples} samples ({bytes} bytes): use smaller batches, or check `ulimit -v`"),
        })?;
        let all = Memory { at: owner.as_mut_ptr().cast(), bytes: bytes + ALIGNMENT };
        Ok(Buffer { memory: all.slice(all.at.align_offset(ALIGNMENT), bytes), _owner: owner })
    }
}

/// The requests of a batch, and their layout in its memory.
struct Plan {
    sources: Arc<[Source]>,
    /// The samples in ascending order, each with its index in the data set and its position in the batch.
    samples: Vec<(u64, usize)>,
    /// The file and the entry of each of `samples`.
    places: Vec<(usize, Entry)>,
    extents: Vec<Extent>,
    /// The position of each extent in the memory, followed by the total size.
    starts: Vec<usize>,
}

impl Plan {
    fn new(
        sources: Arc<[Source]>,
        samples: Vec<(u64, usize)>,
        places: Vec<(usize, Entry)>,
        is_aligned: bool,
    ) -> Plan {
        let (mut extents, mut starts) = (plan(&places), vec![0]);
        for extent in &mut extents {
            if is_aligned && sources[extent.source].direct.is_some() {
                extent.align();
            }
            starts.push(starts[starts.len() - 1] + extent.bytes as usize);
        }
        Plan { sources, samples, places, extents, starts }
    }

    fn memory_of(&self, extent: usize, memory: Memory) -> Memory {
        memory.slice(self.starts[extent], self.extents[extent].bytes as usize)
    }

    fn verify(&self, extent: usize, content: &[u8]) -> Result<()> {
        let (extent, source) = (&self.extents[extent], &self.sources[self.extents[extent].source]);
        let damaged = source.find_damaged(extent, &self.places, content);
        damaged.map_or(Ok(()), |place| Err(source.damaged(self.samples[place].0)))
    }
}

enum Reads {
    Ring(Box<RingBatch>),
    Threads(Tasks<()>, Arc<Buffer>),
    /// Complete, and copied out of the ring.
    Copied(Buffer),
}

/// A batch whose reads have started.
pub(super) struct Batch {
    plan: Arc<Plan>,
    reads: Reads,
}

impl Batch {
    /// Starts to read samples. All indices must be valid. `is_prefetch`: the caller does not wait for them at once.
    pub(super) fn start(records: &Records, wanted: &[u64], is_prefetch: bool) -> Result<Batch> {
        let mut samples: Vec<(u64, usize)> = wanted.iter().copied().zip(0..).collect();
        samples.sort_unstable();
        let places = records.find(samples.iter().map(|sample| sample.0))?;
        // Ring reads need no alignment.
        let plan = Plan::new(records.sources.clone(), samples, places, false);
        // A single read is as fast without the ring.
        if let Some(rings) = records.rings.as_ref().filter(|_| plan.extents.len() > 1) {
            let parts = plan.extents.iter().map(|&Extent { source, offset, bytes, .. }| Part {
                number: source,
                file: &plan.sources[source].file,
                offset,
                bytes: bytes as usize,
            });
            if let Some(ring) = rings.start(&parts.collect::<Vec<_>>()) {
                return Ok(Batch { plan: Arc::new(plan), reads: Reads::Ring(Box::new(ring)) });
            }
        }
        Batch::start_on_threads(&plan, is_prefetch)
    }

    fn start_on_threads(plan: &Plan, is_prefetch: bool) -> Result<Batch> {
        let plan = Arc::new(Plan::new(plan.sources.clone(), plan.samples.clone(), plan.places.clone(), true));
        let count = plan.extents.len();
        let buffer = Arc::new(Buffer::new(plan.starts[count], plan.samples.len())?);
        // Read in request order. Ascending offsets would look sequential to the file system, and
        // trigger megabytes of useless readahead.
        let mut order: Vec<usize> = (0..count).collect();
        order.sort_by_cached_key(|&each| {
            plan.samples[plan.extents[each].places.clone()].iter().map(|sample| sample.1).min()
        });
        let (theirs, memory) = (plan.clone(), buffer.clone());
        let read = move |turn: usize| {
            let (plan, each) = (&theirs, order[turn]);
            let (extent, source) = (&plan.extents[each], &plan.sources[plan.extents[each].source]);
            // SAFETY: the task keeps the buffer alive, and only it uses this range before all tasks are done.
            let to = unsafe { plan.memory_of(each, memory.memory).bytes_mut() };
            source.fetch(source.direct.as_ref().unwrap_or(&source.file), extent, to)?;
            plan.verify(each, to)
        };
        let tasks = Tasks::start(count, threads(count).saturating_sub(usize::from(!is_prefetch)), read);
        Ok(Batch { plan, reads: Reads::Threads(tasks, buffer) })
    }

    /// Waits for the samples and verifies their checksums. The result is valid until the batch is dropped.
    /// With `is_kept`, it is private memory, which blocks no ring and survives a fork.
    pub(super) fn finish(&mut self, is_kept: bool) -> Result<Memory> {
        let ring = match &mut self.reads {
            Reads::Threads(tasks, buffer) => return tasks.finish().map(|_| buffer.memory),
            Reads::Copied(buffer) => return Ok(buffer.memory),
            Reads::Ring(ring) => ring,
        };
        let Some(memory) = ring.finish().map_err(ring_error)? else {
            // Ordinary reads yield a precise error.
            *self = Batch::start_on_threads(&self.plan, false)?;
            return self.finish(is_kept);
        };
        let copy = is_kept.then(|| Buffer::new(memory.bytes, self.plan.samples.len())).transpose()?;
        for extent in 0..self.plan.extents.len() {
            // SAFETY: the reads are complete, and this batch still has the ring.
            let content = unsafe { self.plan.memory_of(extent, memory).bytes() };
            self.plan.verify(extent, content)?;
            if let Some(copy) = &copy {
                // SAFETY: the buffer is new.
                unsafe { self.plan.memory_of(extent, copy.memory).bytes_mut() }.copy_from_slice(content);
            }
        }
        let Some(copy) = copy else { return Ok(memory) };
        let memory = copy.memory;
        self.reads = Reads::Copied(copy);
        Ok(memory)
    }

    /// The start and the end of each sample in the memory, in request order.
    pub(super) fn ranges(&self) -> Vec<(usize, usize)> {
        let Plan { samples, places, extents, starts, .. } = &*self.plan;
        let mut ranges = vec![(0, 0); samples.len()];
        for (extent, start) in extents.iter().zip(starts) {
            for place in extent.places.clone() {
                let Entry { offset, bytes, .. } = places[place].1;
                let start = start + (offset - extent.offset) as usize;
                ranges[samples[place].1] = (start, start + bytes as usize);
            }
        }
        ranges
    }
}

//! The decoder of the probe's status file, whose format is in `docs/formats.md`. The job can write anything into it.

use serde::Deserialize;

pub(super) const FILE_BYTES: usize = DETAILS.end();
pub(super) const MAGIC: &[u8] = b"FFProbe1";
/// An unknown number.
pub(super) const NONE: u64 = u64::MAX;
const SLOT_HEADER_BYTES: usize = 16;
const MAX_SAMPLES: usize = 128;

pub(super) const STEPS: Slots = Slots { start: 256, count: 2, bytes: 32 };
pub(super) const STATES: Slots = Slots { start: 512, count: 2, bytes: 256 };
pub(super) const SAMPLES: Slots = Slots { start: STATES.end(), count: 256, bytes: 128 };
pub(super) const DETAILS: Slots = Slots { start: SAMPLES.end(), count: 2, bytes: 32 << 10 };

/// An array of slots. Each has a checksum, because its writer can be stopped at any byte.
pub(super) struct Slots {
    start: usize,
    count: usize,
    bytes: usize,
}

impl Slots {
    const fn end(&self) -> usize {
        self.start + self.count * self.bytes
    }

    /// The position of the slot for a sequence number.
    pub(super) fn offset(&self, sequence: u64) -> usize {
        self.start + (sequence % self.count as u64) as usize * self.bytes
    }

    /// The sequence number and the payload of the slot for `sequence`, if it is valid.
    fn get<'a>(&self, file: &'a [u8], sequence: u64) -> Option<(u64, &'a [u8])> {
        let slot = file.get(self.offset(sequence)..)?.get(..self.bytes)?;
        let [head, sequence] = words(slot)?;
        let (checksum, length) = (head as u32, (head >> 32) as usize);
        let checked = slot.get(4..SLOT_HEADER_BYTES + length)?;
        (sequence > 0 && crc32fast::hash(checked) == checksum)
            .then(|| (sequence, &checked[SLOT_HEADER_BYTES - 4..]))
    }

    fn newest<'a>(&self, file: &'a [u8]) -> Option<(u64, &'a [u8])> {
        (0..self.count as u64).filter_map(|index| self.get(file, index)).max_by_key(|(sequence, _)| *sequence)
    }
}

fn words<const N: usize>(bytes: &[u8]) -> Option<[u64; N]> {
    let words: &[[u8; 8]; N] = bytes.as_chunks().0.first_chunk()?;
    Some(words.map(u64::from_le_bytes))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    /// In the process's own PID namespace.
    pub(super) pid: u32,
    pub(super) created_ns: u64,
    pub(super) pid_namespace: u64,
}

/// All times are since boot, and 0 is never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) steps: u64,
    pub(super) skipped_steps: u64,
    pub(super) resumed_step: Option<u64>,
    pub(super) first_step_ns: u64,
    pub(super) last_step_ns: u64,
    pub(super) last_progress_ns: u64,
    pub(super) phase: u64,
    pub(super) phase_since_ns: u64,
    pub(super) data_us: u64,
    pub(super) gc_us: u64,
    pub(super) checkpoint_us: u64,
    pub(super) compilation_us: u64,
    pub(super) evaluation_us: u64,
    pub(super) checkpoint_steps: u64,
    pub(super) checkpoint_ns: u64,
    pub(super) non_finite_step: Option<u64>,
    pub(super) workload: u64,
    pub(super) process_rank: u32,
    pub(super) world_size: u32,
    pub(super) has_exited: bool,
    pub(super) is_device_timed: bool,
    pub(super) is_pipelined: bool,
    pub(super) has_mixed_steps: bool,
}

impl State {
    fn decode(payload: &[u8]) -> Option<Self> {
        let word: [u64; 20] = words(payload)?;
        let known = |value| (value != NONE).then_some(value);
        Some(Self {
            steps: word[0],
            skipped_steps: word[1],
            resumed_step: known(word[2]),
            first_step_ns: word[3],
            last_step_ns: word[4],
            last_progress_ns: word[5],
            phase: word[6],
            phase_since_ns: word[7],
            data_us: word[8],
            gc_us: word[9],
            checkpoint_us: word[10],
            compilation_us: word[11],
            evaluation_us: word[12],
            checkpoint_steps: word[13],
            checkpoint_ns: word[14],
            non_finite_step: known(word[15]),
            workload: word[16],
            process_rank: word[17].try_into().ok()?,
            world_size: word[18].try_into().ok()?,
            has_exited: word[19] & 1 != 0,
            is_device_timed: word[19] & 2 != 0,
            is_pipelined: word[19] & 4 != 0,
            has_mixed_steps: word[19] & 8 != 0,
        })
    }

    /// Before the process joins a group, this is the rank in its environment.
    pub(super) fn rank(&self) -> Option<u32> {
        (self.world_size > 0).then_some(self.process_rank)
    }

    /// A launcher or a loader worker has a file only to record an exception.
    pub(super) fn is_of_trainer(&self) -> bool {
        self.steps > 0 || self.last_progress_ns > 0 || self.world_size > 1 || self.phase > 0
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Details {
    pub(super) error: Option<String>,
    pub(super) groups: Vec<Group>,
    pub(super) failure: Option<Exception>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Group {
    pub(super) name: String,
    pub(super) backend: String,
    pub(super) size: u32,
    pub(super) members: Vec<u32>,
    pub(super) enqueued: u64,
    pub(super) completed: u64,
    pub(super) operation: String,
    pub(super) location: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Exception {
    pub(super) at_ns: u64,
    pub(super) exception: String,
    pub(super) location: String,
    pub(super) traceback: String,
    pub(super) step: Option<u64>,
    pub(super) is_communication: bool,
}

/// The microseconds of one step: total, wait, data, garbage collection, other, run queue and CPU.
pub(super) type Sample = [u64; 7];

/// The bytes of a status file.
pub(super) struct ProbeFile<'a> {
    pub(super) header: Header,
    bytes: &'a [u8],
}

impl<'a> ProbeFile<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Option<Self> {
        let [pid, created_ns, pid_namespace] = words(bytes.strip_prefix(MAGIC)?)?;
        let header = Header { pid: pid.try_into().ok()?, created_ns, pid_namespace };
        (bytes.len() == FILE_BYTES).then_some(Self { header, bytes })
    }

    pub(super) fn state(&self) -> Option<State> {
        let mut state = State::decode(STATES.newest(self.bytes)?.1)?;
        // The probe writes each step at once, but the state only twice a second.
        if let Some((steps, payload)) = STEPS.newest(self.bytes).filter(|(steps, _)| *steps > state.steps)
            && let Some([end_ns]) = words(payload)
        {
            (state.steps, state.last_step_ns) = (steps, end_ns);
            state.last_progress_ns = state.last_progress_ns.max(end_ns);
        }
        Some(state)
    }

    pub(super) fn details(&self) -> Option<Details> {
        serde_json::from_slice(DETAILS.newest(self.bytes)?.1).ok()
    }

    /// The newest consecutive samples after step `known`, and the step of the first.
    pub(super) fn samples_after(&self, known: u64) -> Option<(u64, Vec<Sample>)> {
        let (newest, _) = SAMPLES.newest(self.bytes)?;
        let sample = |step| words(SAMPLES.get(self.bytes, step).filter(|(found, _)| *found == step)?.1);
        let steps = (known.checked_add(1)?..=newest).rev().take(MAX_SAMPLES);
        let mut samples: Vec<Sample> = steps.map_while(sample).collect();
        samples.reverse();
        Some((newest - (samples.len() as u64).checked_sub(1)?, samples))
    }
}

#[cfg(test)]
mod tests {
    use super::super::fuzzing::FileBuilder;
    use super::*;

    #[test]
    fn a_torn_slot_leaves_the_previous_value() {
        let mut bytes = FileBuilder::new(7, 1).steps(1..=4).0;
        assert_eq!(ProbeFile::new(&bytes).unwrap().state().unwrap().steps, 4);
        bytes[STATES.offset(4) + 20] ^= 1;
        bytes[SAMPLES.offset(4) + 20] ^= 1;
        let file = ProbeFile::new(&bytes).unwrap();
        assert_eq!(file.state().unwrap().steps, 3);
        assert_eq!(file.samples_after(1), Some((2, vec![[2; 7], [3; 7]])));
        assert_eq!(file.samples_after(3), None);
        assert!(ProbeFile::new(&bytes[..FILE_BYTES - 1]).is_none());
    }

    #[test]
    fn a_step_counts_if_it_is_newer_than_the_state() {
        let latest = |step| {
            let bytes = FileBuilder::new(7, 1).steps(1..=4).slot(&STEPS, step, &90_u64.to_le_bytes()).0;
            let state = ProbeFile::new(&bytes).unwrap().state().unwrap();
            [state.steps, state.last_step_ns, state.last_progress_ns]
        };
        assert_eq!([3, 6].map(latest), [[4, 0, 0], [6, 90, 90]]);
    }

    #[test]
    fn only_the_newest_samples_are_returned() {
        let bytes = FileBuilder::new(7, 1).steps(1..=300).0;
        let (first, samples) = ProbeFile::new(&bytes).unwrap().samples_after(0).unwrap();
        assert_eq!((first, samples.len(), samples[127]), (173, 128, [300; 7]));
    }
}

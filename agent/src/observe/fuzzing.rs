//! Fuzzing entry points for the input that a job gives to the agent: the probe's status file, and tracebacks.

use super::probe_file::{DETAILS, FILE_BYTES, MAGIC, ProbeFile, SAMPLES, STATES, STEPS, Slots};
use super::traceback;
use crate::spool::Line;
use firefly_types::fuzzing::Decoder;

const DETAILS_SEED: &str = r#"{"error": "e", "groups": [{"name": "0", "size": 2, "members": [0, 1], "enqueued": 3}],
    "failure": {"at_ns": 5, "exception": "ValueError: x", "step": null, "is_communication": true}}"#;
const TRACEBACK_SEED: &str = "[rank1]: Traceback (most recent call last):\n\
    [rank1]:   File \"train.py\", line 4, in main\n[rank1]:     f()\n[rank1]: ValueError: x\n";

/// The decoders of this crate.
pub const DECODERS: &[Decoder] = &[
    Decoder {
        name: "probe file",
        check: whole_file,
        seeds: || vec![FileBuilder::new(7, 1).steps(1..=2).0[..1536].into()],
    },
    Decoder {
        name: "probe slots",
        check: valid_slots,
        seeds: || vec![[&[0; 160], DETAILS_SEED.as_bytes()].concat()],
    },
    Decoder { name: "traceback", check: output, seeds: || vec![TRACEBACK_SEED.into()] },
];

/// The input is the start of a file.
fn whole_file(start: &[u8]) -> bool {
    let mut bytes = start.to_vec();
    bytes.resize(FILE_BYTES, 0);
    let Some(file) = ProbeFile::new(&bytes) else { return false };
    file.details();
    for known in [0, 1, u64::MAX] {
        assert!(
            file.samples_after(known).is_none_or(|(first, samples)| first > known && !samples.is_empty())
        );
    }
    file.state().is_some()
}

/// The input is the payloads, because a fuzzer rarely finds a valid checksum.
fn valid_slots(bytes: &[u8]) -> bool {
    let Some((state, details)) = bytes.split_first_chunk::<160>() else { return false };
    let sequence = state.first_chunk().map_or(1, |bytes| u64::from_le_bytes(*bytes).max(1));
    let file = FileBuilder::new(7, 1).slot(&STATES, sequence, state).slot(&SAMPLES, sequence, &state[..56]);
    let file = file.slot(&STEPS, sequence.saturating_add(1), &state[..usize::from(state[8] % 17)]);
    let file = file.slot(&DETAILS, sequence, &details[..details.len().min(4096)]);
    whole_file(&file.0) && ProbeFile::new(&file.0).is_some_and(|file| file.details().is_some())
}

fn output(bytes: &[u8]) -> bool {
    let line = |bytes: &[u8]| Line { stderr: true, raw: false, unix_ms: 1, bytes: bytes.into() };
    !traceback::find(&bytes.split(|byte| *byte == b'\n').map(line).collect::<Vec<_>>()).is_empty()
}

/// A status file under construction.
pub(super) struct FileBuilder(pub(super) Vec<u8>);

impl FileBuilder {
    pub(super) fn new(pid: u32, created_ns: u64) -> Self {
        let mut bytes = [MAGIC, &u64::from(pid).to_le_bytes(), &created_ns.to_le_bytes()].concat();
        bytes.resize(FILE_BYTES, 0);
        Self(bytes)
    }

    pub(super) fn slot(mut self, slots: &Slots, sequence: u64, payload: &[u8]) -> Self {
        let checked = [&(payload.len() as u32).to_le_bytes()[..], &sequence.to_le_bytes(), payload].concat();
        let slot = [&crc32fast::hash(&checked).to_le_bytes()[..], &checked].concat();
        self.0[slots.offset(sequence)..][..slot.len()].copy_from_slice(&slot);
        self
    }

    /// Records steps. Each duration in a sample is its step's number.
    pub(super) fn steps(self, steps: std::ops::RangeInclusive<u64>) -> Self {
        steps.fold(self, |file, step| {
            let state = [&step.to_le_bytes()[..], &[0; 152]].concat();
            file.slot(&STATES, step, &state).slot(&SAMPLES, step, &step.to_le_bytes().repeat(7))
        })
    }
}

#[test]
fn decoders_accept_their_seeds_and_survive_mutations() {
    firefly_types::fuzzing::smoke_test(DECODERS);
}

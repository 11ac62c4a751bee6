//! The parts of a job's goodput, with their names for users and for JSON.

use firefly_proto::scheduler::Goodput;
use serde_json::{Value, json};

/// The key and the title of each part. Productive time is first, and unknown time is last.
pub const PARTS: [(&str, &str); 8] = [
    ("productive", "productive"),
    ("startup", "start-up"),
    ("repeated", "repeated steps"),
    ("checkpoint", "checkpoints"),
    ("data", "waiting for data"),
    ("hang", "hangs"),
    ("straggler", "stragglers"),
    ("unknown", "unknown"),
];

/// Slot or GPU milliseconds, in the order of [`PARTS`].
pub fn parts(goodput: &Goodput) -> [u64; 8] {
    [
        goodput.productive_ms,
        goodput.startup_ms,
        goodput.repeated_ms,
        goodput.checkpoint_ms,
        goodput.data_ms,
        goodput.hang_ms,
        goodput.straggler_ms,
        goodput.unknown_ms,
    ]
}

/// The parts of a job or an attempt in wall time.
pub fn wall_ms(goodput: &Goodput) -> [u64; 8] {
    parts(goodput).map(|ms| ms / u64::from(goodput.slots.max(1)))
}

pub(crate) fn to_json(goodput: &Goodput) -> Value {
    let times = wall_ms(goodput);
    let mut value = json!({
        "allocated_ms": times.iter().sum::<u64>(),
        "repeated_steps": goodput.repeated_steps,
        "slots": goodput.slots,
        "lacks_probe": goodput.lacks_probe,
    });
    for ((key, _), ms) in PARTS.into_iter().zip(times) {
        value[format!("{key}_ms")] = ms.into();
    }
    value
}

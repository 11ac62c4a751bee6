//! The parts of a job's goodput, with their names for users and for JSON.

use firefly_proto::scheduler::Goodput;
use serde_json::{Value, json};

/// The key and the title of each part. The order is that of [`Goodput::parts`].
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

pub(crate) fn to_json(goodput: &Goodput) -> Value {
    let times = goodput.wall_ms();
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

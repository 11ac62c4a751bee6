//! Goodput as JSON: of a job, and of the cluster with its largest losses.
//!
//! `PARTS` in goodput.js has the order of [`wire::Goodput::parts`].

use firefly_proto::scheduler as wire;
use firefly_types::NodeId;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The maximum number of nodes or users listed.
const MAX_ROWS: usize = 20;

/// The goodput of a job or an attempt, in wall time.
pub(super) fn of_job(goodput: &wire::Goodput) -> Value {
    json!({ "times": goodput.wall_ms(), "repeated_steps": goodput.repeated_steps, "lacks_probe": goodput.lacks_probe })
}

/// The parts of an account's GPU time, or of its slot time if it has none.
pub(super) fn of_account(account: &wire::Account) -> [u64; 8] {
    let goodput = if account.gpu_ms > 0 { account.gpu_goodput } else { account.goodput };
    goodput.unwrap_or_default().parts()
}

pub(super) fn of_cluster(account: &wire::Account, losses: &[wire::Loss], days: u32) -> Value {
    let has_gpus = account.gpu_ms > 0;
    let largest = |name_of: fn(&wire::Loss) -> Option<String>| {
        let mut causes: BTreeMap<String, BTreeMap<&str, u64>> = BTreeMap::new();
        for loss in losses {
            let ms = if has_gpus { loss.gpu_ms } else { loss.slot_ms };
            if let Some(name) = name_of(loss).filter(|_| ms > 0) {
                *causes.entry(name).or_default().entry(&loss.cause).or_default() += ms;
            }
        }
        let mut rows: Vec<_> =
            causes.iter().map(|(name, causes)| (causes.values().sum::<u64>(), name, causes)).collect();
        rows.sort_by_key(|(ms, ..)| Reverse(*ms));
        let rows = rows.into_iter().take(MAX_ROWS).map(|(ms, name, causes)| {
            let main_cause = causes.iter().max_by_key(|(_, ms)| **ms).map(|(cause, _)| cause);
            json!({ "name": name, "ms": ms, "cause": main_cause })
        });
        rows.collect::<Vec<_>>()
    };
    json!({
        "days": days,
        "unit": if has_gpus { "GPU hours" } else { "rank hours" },
        "times": of_account(account),
        "nodes": largest(|loss| loss.node_id.map(|node| NodeId(node).to_string())),
        "users": largest(|loss| Some(loss.user.clone())),
    })
}

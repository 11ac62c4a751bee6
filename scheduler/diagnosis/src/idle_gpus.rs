//! The detection of a job that uses none of its GPUs.

use crate::output::{Context, Output};
use crate::ranks::{Rank, live, millis};
use crate::record::close;
use crate::text::duration;
use firefly_proto::scheduler::{Incident, IncidentKind};
use std::collections::BTreeSet;

pub(crate) fn tick(ranks: &[Rank], horizon: i64, context: &mut Context<'_>) {
    let used_at = ranks.iter().filter_map(|rank| rank.gpu_at).max();
    let now = context.now;
    if let Some(open) = context.record.open(IncidentKind::IdleGpus) {
        if let Some(used_at) =
            used_at.filter(|at| now.unix_time(*at) > open.began_unix_ms.midpoint(open.detected_unix_ms))
        {
            close(open, now.unix_time(used_at));
            context.outputs.push(Output::Log("the job uses its GPUs again".into()));
            context.store();
        }
        return;
    }
    let timeout = context.settings.idle_gpus_timeout_ms;
    let Some(since) = live(ranks).filter_map(|(_, rank)| rank.gpu_known_since).max().max(used_at) else {
        return;
    };
    if timeout == 0 || horizon - since < millis(timeout) {
        return;
    }
    // A node that cannot measure its GPUs may be using them.
    let measured: BTreeSet<u32> =
        live(ranks).filter_map(|(_, rank)| rank.gpu_known_since.map(|_| rank.node)).collect();
    if live(ranks).all(|(_, rank)| measured.contains(&rank.node)) {
        context.report(Incident {
            kind: IncidentKind::IdleGpus.into(),
            began_unix_ms: now.unix_time(since),
            lines: vec![format!("idle GPUs: the job has used none of its GPUs for {}", duration(timeout))],
            ..Incident::default()
        });
    }
}

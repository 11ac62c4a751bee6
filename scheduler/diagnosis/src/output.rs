//! What the detectors are given, and what they ask the driver to do.

use crate::record::Record;
use crate::time::Now;
use firefly_proto::scheduler::{Incident, RankStacks};

/// The job's options, combined with the site's defaults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settings {
    /// 0: it is learnt.
    pub hang_timeout_ms: u64,
    /// 0: the GPUs are not watched.
    pub idle_gpus_timeout_ms: u64,
    /// Inactivity is normal for the job.
    pub is_interactive: bool,
    /// The job is a role that waits for the requests of another, perhaps in a collective. No pause is a hang then.
    pub is_server: bool,
    /// A hang restarts the job.
    pub restarts: bool,
}

/// A task for the driver. Tasks take effect in order.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// The [`Record`] has changed.
    Store,
    /// A line for the job's log.
    Log(String),
    /// A new incident.
    Incident(Incident),
    /// Read the stacks of these ranks, and pass them to [`crate::Diagnosis::stacks`] with `request`.
    CollectStacks { request: u64, ranks: Vec<u32> },
    /// Keep the stacks of a hang for the user.
    SaveStacks(Vec<RankStacks>),
    /// End the attempt because it hangs.
    Restart { node: Option<u32>, reason: String },
    /// The attempt has made progress that its program did not report. `step` is 0 if it is unknown.
    Activity { step: u64 },
}

/// What the detectors share during a tick.
pub(crate) struct Context<'a> {
    pub(crate) record: &'a mut Record,
    pub(crate) settings: &'a Settings,
    pub(crate) epoch: u32,
    pub(crate) now: Now,
    pub(crate) outputs: Vec<Output>,
}

impl Context<'_> {
    pub(crate) fn store(&mut self) {
        if !self.outputs.contains(&Output::Store) {
            self.outputs.push(Output::Store);
        }
    }

    pub(crate) fn report(&mut self, incident: Incident) {
        let incident = Incident { epoch: self.epoch, detected_unix_ms: self.now.unix_ms, ..incident };
        self.record.add(incident.clone());
        self.store();
        self.outputs.push(Output::Incident(incident));
    }
}

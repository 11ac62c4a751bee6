//! The rank that a worker observes.

use crate::files::{Prepare, Status};
use crate::key::Key;
use crate::secrets::Secrets;
use crate::worker::Worker;
use crate::{shared_memory, state_file};
use scheduler_job::Masker;
use std::path::{Path, PathBuf};

pub(crate) struct Target {
    pub(crate) key: Key,
    pub(crate) dir: PathBuf,
    pub(crate) status: Status,
}

impl Target {
    pub(super) fn state_dir(&self) -> &Path {
        self.dir.ancestors().nth(2).unwrap_or(&self.dir)
    }

    /// The rank's `$FIREFLY_TRACE`. The job cannot replace it, because it cannot write to the parent.
    pub(super) fn trace_dir(&self) -> Option<PathBuf> {
        Some(shared_memory::dir(self.state_dir()).ok()?.join(self.key.to_string()))
    }

    pub(super) fn prepare(&self) -> Option<Prepare> {
        state_file::read(&self.dir.join("prepare.json")).ok()?
    }

    /// The masker of a rank that an earlier agent has started. Only its shim still has the secret variables.
    pub(super) fn recover_masker(&self, _: &Worker) -> Option<Masker> {
        Some(Secrets::of_running_shim(self.status.shim)?.masker(&self.prepare()?))
    }
}

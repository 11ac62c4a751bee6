//! The identity of a rank.

use firefly_types::{AttemptEpoch, JobId, Rank};
use serde::{Deserialize, Serialize};

/// Names one process of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RankKey {
    /// Job.
    pub job: JobId,
    /// Attempt.
    pub epoch: AttemptEpoch,
    /// Process.
    pub rank: Rank,
}

impl std::fmt::Display for RankKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}/{}/{}", self.job, self.epoch, self.rank)
    }
}

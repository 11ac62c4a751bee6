//! Requests about snapshot schedules.

use crate::cache::changes::Scope;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;

impl Fs3 {
    /// Sets or replaces a directory's schedule. One without rules removes the schedule, and keeps its snapshots.
    pub async fn set_snapshot_schedule(
        &self,
        who: &Credentials,
        schedule: &SnapshotSchedule,
    ) -> Result<(), FsError> {
        let (meta, what) = (&self.shared.meta, "setting a snapshot schedule");
        // The directory's creation may be deferred.
        meta.delegations.flush().await?;
        let request =
            |caller| SetSnapshotScheduleRequest { caller: Some(caller), schedule: Some(schedule.clone()) };
        let _: SetSnapshotScheduleReply =
            meta.change(what, method::SET_SNAPSHOT_SCHEDULE, (who, Scope::Nothing), request).await?;
        Ok(())
    }

    /// All schedules that `who` may see, by inode number.
    pub async fn snapshot_schedules(&self, who: &Credentials) -> Result<Vec<SnapshotSchedule>, FsError> {
        let (meta, mut all) = (&self.shared.meta, Vec::<SnapshotSchedule>::new());
        loop {
            let after = all.last().map_or(0, |schedule| schedule.inode_id);
            let request = |caller| ListSnapshotSchedulesRequest { caller: Some(caller), after };
            let page: ListSnapshotSchedulesReply =
                meta.ask("listing snapshot schedules", method::LIST_SNAPSHOT_SCHEDULES, who, request).await?;
            all.extend(page.schedules);
            if page.end {
                return Ok(all);
            }
        }
    }
}

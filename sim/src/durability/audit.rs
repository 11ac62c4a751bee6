//! Checks of `fsck` reports against the workload's files.

use super::{Rule, Violation, Workload};
use firefly_types::InodeId;
use fs3_client::fsck::Report;
use fs3_client::{Credentials, Fs3, FsError};
use fs3_core::snapshots::is_read_only;
use std::collections::BTreeSet;

async fn fsck(fs: &Fs3) -> Result<Report, FsError> {
    fs.fsck(&Credentials::ROOT, &|_| ()).await
}

/// The paths that have lost data, without those in the trash and in snapshots.
fn damaged_paths(report: &Report) -> BTreeSet<String> {
    let damaged =
        report.damaged_files.iter().filter(|file| file.findings.has_loss() && !file.name.is_in_trash);
    let live = damaged.filter(|file| !is_read_only(InodeId(file.name.inode_id)));
    live.filter_map(|file| file.name.path.clone()).collect()
}

impl Workload {
    /// Runs `fsck` beside the programs and the faults. It may fail, but it may name only paths that have had a damaged file.
    pub async fn fsck_beside_programs(&self, fs: &Fs3) -> Result<(), Violation> {
        let Ok(report) = fsck(fs).await else { return Ok(()) };
        self.count("fsck runs during the workload");
        match damaged_paths(&report).iter().find(|path| !self.was_ever_damaged(path)) {
            Some(path) => Err(self.false_alarm(path, &report)),
            None => Ok(()),
        }
    }

    /// Checks all files, and that `fsck` names exactly those that cannot be read. The workload must be paused, without an outage.
    /// `fs` must be a new client, because another may have cached data that storage has lost.
    pub async fn audit(&self, fs: &Fs3) -> Result<Report, Violation> {
        let mut unreadable = self.verify(fs).await?;
        loop {
            let report = fsck(fs).await;
            let report =
                report.map_err(|error| Violation::new(Rule::NoErrorWithoutLoss, format!("fsck: {error}")))?;
            let named = damaged_paths(&report);
            let Some(path) = named.symmetric_difference(&unreadable).next().cloned() else {
                self.count(if named.is_empty() {
                    "audits of a healthy cluster"
                } else {
                    "audits that found damage"
                });
                return Ok(report);
            };
            // Erasure coding repairs a file if it had read the chunk before that was destroyed.
            let before = std::mem::replace(&mut unreadable, self.verify(fs).await?);
            if before != unreadable {
                continue;
            }
            if named.contains(&path) {
                return Err(self.false_alarm(&path, &report));
            }
            let detail = format!("fsck omits {path}, which cannot be read: {report:?}");
            return Err(self.explain(&path, Violation::new(Rule::FsckFindsDamage, detail)));
        }
    }

    fn false_alarm(&self, path: &str, report: &Report) -> Violation {
        let file = report.damaged_files.iter().find(|file| file.name.path.as_deref() == Some(path));
        let detail = format!("fsck names {path}, which is intact: {file:?}");
        self.explain(path, Violation::new(Rule::FsckSparesSoundFiles, detail))
    }
}

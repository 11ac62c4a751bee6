//! The storage, listing and permissions of snapshot schedules.

use super::lifecycle::{check_exclusions, may_see_path, path_of};
use crate::error::{MetaError, if_exists};
use crate::limits::{MAX_READDIR_BYTES, check_limit};
use crate::op::Op;
use crate::schema::{ScheduleRecord, SnapshotRecord, keys};
use firefly_proto::meta as wire;
use firefly_types::InodeId;
use fs3_core::schedule::{self, Rule};
use prost::Message;

const MAX_SCHEDULES: usize = 1024;
const MAX_SCHEDULES_PER_USER: usize = 128;

/// A validated request to set a schedule. Without rules, it removes the schedule.
#[derive(Clone, Debug)]
pub(crate) struct NewSchedule {
    pub(crate) dir: InodeId,
    pub(crate) rules: Vec<Rule>,
    exclude: Vec<String>,
}

impl NewSchedule {
    pub(crate) fn from_wire(wanted: wire::SnapshotSchedule) -> Result<Self, MetaError> {
        let rule = |wire::SnapshotRule { name, interval_s, keep }| Rule { name, interval_s, keep };
        let rules: Vec<Rule> = wanted.rules.into_iter().map(rule).collect();
        schedule::check(&rules).map_err(MetaError::Invalid)?;
        check_exclusions(&wanted.exclude)?;
        Ok(Self { dir: InodeId(wanted.inode_id), rules, exclude: wanted.exclude })
    }
}

impl ScheduleRecord {
    /// Whether the snapshot counts for the retention of this rule of the schedule of `dir`.
    pub(crate) fn manages(&self, dir: InodeId, rule: &Rule, snapshot: &SnapshotRecord) -> bool {
        snapshot.root == dir && snapshot.rule == rule.name && (self.uid == 0 || self.uid == snapshot.uid)
    }
}

pub(crate) fn get(op: &mut Op<'_>, dir: InodeId) -> Result<Option<ScheduleRecord>, MetaError> {
    op.tx.get(&keys::schedule(dir))?.map(|bytes| ScheduleRecord::decode(&bytes)).transpose()
}

/// All schedules, by directory.
pub(crate) fn all(op: &mut Op<'_>) -> Result<Vec<(InodeId, ScheduleRecord)>, MetaError> {
    let stored = op.all(keys::schedules())?;
    stored.iter().map(|(key, value)| Ok((keys::inode_number(key)?, ScheduleRecord::decode(value)?))).collect()
}

/// The path of a directory. `None`: it or a directory above it is in the trash or deleted.
pub(crate) fn live_path(op: &mut Op<'_>, dir: InodeId) -> Result<Option<Vec<u8>>, MetaError> {
    if_exists(op.directory(dir).and_then(|dir| path_of(op, dir)))
}

/// Whether the directory can never come back. One in the trash has no inode record, but keeps its times.
pub(crate) fn is_purged(op: &mut Op<'_>, dir: InodeId) -> Result<bool, MetaError> {
    Ok(op.tx.get(&keys::inode(dir))?.is_none() && op.tx.get(&keys::dir_times(dir))?.is_none())
}

/// Sets, replaces or removes a schedule. Its snapshots stay.
pub(crate) fn set(op: &mut Op<'_>, new: &NewSchedule) -> Result<(), MetaError> {
    let (key, old) = (keys::schedule(new.dir), get(op, new.dir)?);
    if old.as_ref().is_some_and(|old| old.uid == 0) {
        op.cred.need_root("change a snapshot schedule that root has set")?;
    }
    // A schedule can outlive its directory, or the directory's owner can change.
    let is_own = |old: &ScheduleRecord| op.cred.is_root() || old.uid == op.cred.uid;
    if new.rules.is_empty() && op.cred.grant().is_none() && old.as_ref().is_some_and(is_own) {
        op.tx.delete(&key);
        return Ok(());
    }
    let dir = op.directory(new.dir)?;
    op.cred.need_owner(&dir, "change the snapshot schedule of another user's directory")?;
    if new.rules.is_empty() {
        op.tx.delete(&key);
        return Ok(());
    }
    // Under root squash, the caller can own a directory without having its uid.
    let uid = if op.cred.is_root() { 0 } else { dir.uid };
    let mut others = all(op)?;
    others.retain(|(other, _)| *other != new.dir);
    let own = others.iter().filter(|(_, other)| uid != 0 && other.uid == uid).count();
    check_limit("a user's schedule count", own + 1, MAX_SCHEDULES_PER_USER)?;
    check_limit("a schedule count", others.len() + 1, MAX_SCHEDULES)?;
    let path = path_of(op, dir)?;
    op.tx.put(
        &key,
        &ScheduleRecord { uid, path, rules: new.rules.clone(), exclude: new.exclude.clone() }.encode(),
    );
    Ok(())
}

/// One page of the schedules that the caller may see. `failure` tells why a directory's last snapshot failed.
pub(crate) fn list(
    op: &mut Op<'_>,
    after: InodeId,
    failure: impl Fn(InodeId) -> Option<String>,
) -> Result<wire::ListSnapshotSchedulesReply, MetaError> {
    let (mut schedules, mut bytes) = (Vec::new(), 0);
    for (dir, ScheduleRecord { uid, path, rules, exclude }) in all(op)? {
        if dir <= after {
            continue;
        }
        if bytes > MAX_READDIR_BYTES {
            return Ok(wire::ListSnapshotSchedulesReply { schedules, end: false });
        }
        let (live, error) = match live_path(op, dir) {
            Ok(None) => (None, Some("paused while the directory is in the trash or being deleted".into())),
            Ok(live) => (live, failure(dir)),
            // A path that has become too long must not hide the other schedules.
            Err(error) if error.is_answer() => (None, Some(error.to_string())),
            Err(error) => return Err(error),
        };
        let is_reached = op.cred.grant().is_none() || live.is_some() && op.reaches(dir)?;
        if !is_reached || !may_see_path(op, uid, live.as_ref().unwrap_or(&path))? {
            continue;
        }
        let rule = |Rule { name, interval_s, keep }| wire::SnapshotRule { name, interval_s, keep };
        let schedule = wire::SnapshotSchedule {
            inode_id: dir.0,
            rules: rules.into_iter().map(rule).collect(),
            exclude,
            uid,
            path: live.unwrap_or(path),
            error: error.unwrap_or_default(),
        };
        bytes += schedule.encoded_len();
        schedules.push(schedule);
    }
    Ok(wire::ListSnapshotSchedulesReply { schedules, end: true })
}

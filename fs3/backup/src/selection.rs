//! The choice of backups for a restore, a recovery, a check and retention. It is pure, and compares no dates.

#[cfg(test)]
mod tests;

use crate::catalog::{Backup, Listing};
use std::collections::{BTreeSet, HashSet};
use std::path::Path;

/// The backups to keep. The rules apply to each directory and cluster, and their results add up.
#[derive(Clone, Debug, Default)]
pub struct ForgetOptions {
    /// The newest backups. At least one is kept.
    pub keep_last: u32,
    /// The newest backup of each of the last hours that have one.
    pub keep_hourly: u32,
    /// The same for days, in UTC.
    pub keep_daily: u32,
    /// The same for weeks.
    pub keep_weekly: u32,
    /// The same for months.
    pub keep_monthly: u32,
    /// Consider only the backups of this directory.
    pub path: Option<String>,
    /// Consider only the backups of this cluster.
    pub cluster: Option<String>,
    /// Consider only the backups with this tag.
    pub tag: Option<String>,
    /// Remove the backups with these full IDs, in place of applying the rules.
    pub ids: Vec<String>,
    /// Change nothing.
    pub dry_run: bool,
}

impl ForgetOptions {
    pub(crate) fn considers(&self, backup: &Backup) -> bool {
        self.path.as_ref().is_none_or(|path| *path == backup.path)
            && self.cluster.as_ref().is_none_or(|cluster| *cluster == backup.cluster)
            && self.tag.as_ref().is_none_or(|tag| backup.tags.contains(tag))
    }

    /// The backups of a history that the rules keep. One with a wrong date takes one place in each rule, and no more.
    fn apply<'a>(&self, history: &[&'a Backup]) -> Vec<&'a Backup> {
        let mut kept: Vec<_> = history.iter().copied().take(self.keep_last.max(1) as usize).collect();
        for (count, format) in [
            (self.keep_hourly, "%F %H"),
            (self.keep_daily, "%F"),
            (self.keep_weekly, "%G %V"),
            (self.keep_monthly, "%Y %m"),
        ] {
            let mut periods = HashSet::new();
            // As in restic, the oldest backup takes a place that is left.
            let newest_of_period = history.iter().enumerate().filter(|(at, backup)| {
                periods.insert(backup.file.time.timestamp().strftime(format).to_string())
                    || at + 1 == history.len()
            });
            kept.extend(newest_of_period.map(|(_, backup)| *backup).take(count as usize));
        }
        kept
    }
}

/// The backups that a purpose can use.
#[derive(Clone, Copy, Debug)]
pub enum Scope<'a> {
    /// Those of this directory.
    Directory(&'a str),
    /// Those of a directory at or above this path.
    Containing(&'a Path),
    /// Those of `/` that describe their cluster.
    Recoverable,
}

/// The newest backup of a history, and the older ones that can fill its gaps.
fn sources<'a>(history: &[&'a Backup]) -> Vec<&'a Backup> {
    let Some((newest, older)) = history.split_first() else { return Vec::new() };
    let (mut sources, mut gaps) = (vec![*newest], newest.gaps.clone());
    for backup in older {
        if gaps.0.iter().any(|gap| !backup.gaps.covers(gap)) {
            gaps = gaps.intersection(&backup.gaps);
            sources.push(backup);
        }
    }
    sources
}

impl Listing {
    /// The backups of a cluster, or of all, that are in the scope. The newest is first.
    pub fn history(&self, cluster: Option<&str>, scope: Scope<'_>) -> Vec<&Backup> {
        let is_in_scope = |backup: &&Backup| match scope {
            Scope::Directory(path) => backup.path == path,
            Scope::Containing(path) => path.starts_with(&backup.path),
            Scope::Recoverable => backup.path == "/" && !backup.description.is_empty(),
        };
        let newest_first = self.backups.iter().rev().filter(is_in_scope);
        newest_first.filter(|backup| cluster.is_none_or(|cluster| backup.cluster == cluster)).collect()
    }

    /// The IDs of the backups that the options remove.
    pub(crate) fn expired<'a>(&'a self, options: &ForgetOptions) -> HashSet<&'a str> {
        let considered = self.backups.iter().filter(|backup| options.considers(backup));
        let id = |backup: &'a Backup| backup.id.as_str();
        if !options.ids.is_empty() {
            return considered.filter(|backup| options.ids.contains(&backup.id)).map(id).collect();
        }
        // Backups without a record may be those of several clusters.
        let considered = considered.filter(|backup| !backup.cluster.is_empty());
        let groups: BTreeSet<_> = considered.clone().map(|backup| (&backup.cluster, &backup.path)).collect();
        let mut expired: HashSet<_> = considered.map(id).collect();
        for (cluster, path) in groups {
            let mut all = self.history(Some(cluster), Scope::Directory(path));
            all.retain(|backup| options.considers(backup));
            // An incomplete backup never takes the place of a complete one.
            let complete: Vec<_> = all.iter().copied().filter(|backup| backup.complete).collect();
            let recoverable = sources(&self.history(Some(cluster), Scope::Recoverable));
            for backup in [options.apply(&all), options.apply(&complete), sources(&all), recoverable].concat()
            {
                expired.remove(id(backup));
            }
        }
        expired
    }
}

//! The status files in a rank's `$FIREFLY_TRACE`, and their conversion into reports.

use super::probe_file::{Details, Exception, FILE_BYTES, Header, NONE, ProbeFile, Sample, State};
use super::processes::{self, Stat};
use super::text::{self, MAX_LINE_BYTES, MAX_NAME_BYTES};
use crate::worker::Worker;
use firefly_proto::scheduler as wire;
use firefly_types::procfs;
use scheduler_job::Masker;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::io::Read;
use std::os::unix::fs::{DirEntryExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Further entries of the directory are ignored.
const MAX_ENTRIES: usize = 100_000;
/// The files that one sample reads.
const MAX_FILES: usize = 256;
const MAX_GROUPS: usize = 64;
/// An ended process is reported this often, in case that a report is lost. Then its file is no longer read.
const REPORTS_AFTER_EXIT: u8 = 3;

/// The latest valid content of one file.
#[derive(Clone, Default)]
pub(super) struct Probed {
    header: Header,
    /// In the agent's PID namespace.
    pub(super) pid: u32,
    pub(super) state: State,
    details: Details,
    /// The last step whose sample has been taken.
    sampled: u64,
    new_samples: Option<(u64, Vec<Sample>)>,
    /// 0 while the process lives.
    reports_since_exit: u8,
}

/// The processes of a rank that have a status file, by the file's inode.
#[derive(Clone, Default)]
pub(super) struct Trainers {
    current: BTreeMap<u64, Probed>,
    retired: BTreeSet<u64>,
}

impl Trainers {
    /// Reads the files. `processes` are the rank's.
    pub(super) fn update(&mut self, worker: &Worker, dir: &Path, processes: &[Stat]) {
        let Ok(owner) = dir.symlink_metadata().map(|meta| meta.uid()) else { return };
        let entries = fs::read_dir(dir).into_iter().flatten().flatten().take(MAX_ENTRIES);
        let mut previous = std::mem::take(&mut self.current);
        for entry in entries.take_while(|_| worker.has_time()) {
            let is_status = entry.file_name().as_encoded_bytes().ends_with(b".probe");
            if !is_status || self.retired.contains(&entry.ino()) {
                continue;
            }
            let Some(bytes) = read(&entry, owner) else { continue };
            let Some(file) = ProbeFile::new(&bytes) else { continue };
            let mut probed =
                previous.remove(&entry.ino()).filter(|p| p.header == file.header).unwrap_or_default();
            probed.update(&file, processes);
            if probed.reports_since_exit <= REPORTS_AFTER_EXIT {
                self.current.insert(entry.ino(), probed);
            } else if self.retired.len() < MAX_ENTRIES {
                self.retired.insert(entry.ino());
            }
            if self.current.len() == MAX_FILES {
                break;
            }
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Probed> {
        self.current.values()
    }

    /// The state of a live process that trains.
    pub(super) fn state_of(&self, pid: u32) -> Option<&State> {
        let probed = self.iter().find(|probed| probed.pid == pid && probed.reports_since_exit == 0)?;
        Some(&probed.state).filter(|state| state.is_of_trainer())
    }

    /// The rank of the trainer that a process is, or descends from.
    pub(super) fn process_rank(&self, pid: u32, processes: &[Stat]) -> Option<u32> {
        let parent = |pid: &u32| Some(processes.iter().find(|process| process.pid == *pid)?.parent);
        let mut ancestors = std::iter::successors(Some(pid), parent).take(processes.len());
        ancestors.find_map(|pid| self.state_of(pid))?.rank()
    }
}

/// Reads a regular file of the directory's owner. Root must not follow a link, or block on a FIFO.
fn read(entry: &fs::DirEntry, owner: u32) -> Option<Vec<u8>> {
    entry.file_type().ok().filter(fs::FileType::is_file)?;
    // The job can replace the entry after that check.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
    let mut file = OpenOptions::new().read(true).custom_flags(flags).open(entry.path()).ok()?;
    file.metadata().ok().filter(|meta| meta.is_file() && meta.uid() == owner)?;
    let mut bytes = vec![0; FILE_BYTES];
    file.read_exact(&mut bytes).ok().map(|()| bytes)
}

/// The ID of a file's writer, unless that has ended.
fn find_writer(header: &Header, processes: &[Stat]) -> Option<u32> {
    let is_writer = |process: &Stat| {
        !process.has_ended() && processes::from_ticks(process.start).as_nanos() <= header.created_ns.into()
    };
    if header.pid_namespace == 0 || Some(header.pid_namespace) == processes::pid_namespace(std::process::id())
    {
        // The list can miss a process whose parent is exiting.
        return Stat::read(header.pid).filter(is_writer).map(|process| process.pid);
    }
    let inner_id = |pid| processes::inner_id(&procfs::read(&format!("/proc/{pid}/status")).ok()?);
    let mut pids = processes.iter().filter(|process| is_writer(process)).map(|process| process.pid);
    pids.find(|pid| {
        processes::pid_namespace(*pid) == Some(header.pid_namespace) && inner_id(*pid) == Some(header.pid)
    })
}

impl Probed {
    fn update(&mut self, file: &ProbeFile<'_>, processes: &[Stat]) {
        self.header = file.header;
        self.state = file.state().unwrap_or(self.state);
        if let Some(details) = file.details() {
            self.details = details;
        }
        self.new_samples = file.samples_after(self.sampled);
        if let Some((first, samples)) = &self.new_samples {
            self.sampled = first + (samples.len() as u64 - 1);
        }
        match find_writer(&file.header, processes) {
            Some(pid) => (self.pid, self.reports_since_exit) = (pid, 0),
            None => self.reports_since_exit += 1,
        }
        if self.pid == 0 {
            self.pid = file.header.pid;
        }
    }

    pub(super) fn created_ns(&self) -> u64 {
        self.header.created_ns
    }

    pub(super) fn exception(&self) -> Option<&Exception> {
        self.details.failure.as_ref()
    }

    /// The report, if the process trains. `at_ms` converts a time since boot. Without a masker it has no text.
    pub(super) fn report(
        &self,
        masker: Option<&Masker>,
        at_ms: impl Fn(u64) -> u64,
    ) -> Option<wire::Trainer> {
        let state =
            Some(&self.state).filter(|state| state.is_of_trainer() || self.details.error.is_some())?;
        let clean = |text: &str, max| masker.map(|masker| text::line(masker, text, max)).unwrap_or_default();
        let has_exited = state.has_exited || self.reports_since_exit > 0;
        let groups = self.details.groups.iter().filter(|_| !has_exited).take(MAX_GROUPS);
        let groups = groups.map(|group| wire::GroupProgress {
            name: clean(&group.name, MAX_NAME_BYTES),
            backend: clean(&group.backend, MAX_NAME_BYTES),
            size: group.size,
            members: group.members.clone(),
            enqueued: group.enqueued,
            completed: group.completed,
            operation: clean(&group.operation, MAX_NAME_BYTES),
            location: clean(&group.location, MAX_LINE_BYTES),
        });
        let phase = i32::try_from(state.phase).ok().and_then(|phase| wire::Phase::try_from(phase).ok());
        let checkpoint =
            wire::ReportedStep { step: state.checkpoint_steps, at_ms: at_ms(state.checkpoint_ns) };
        Some(wire::Trainer {
            pid: self.pid,
            process_rank: state.process_rank,
            world_size: state.world_size,
            steps: state.steps,
            skipped_steps: state.skipped_steps,
            resumed_step: state.resumed_step,
            first_step_at_ms: at_ms(state.first_step_ns),
            last_step_at_ms: at_ms(state.last_step_ns),
            last_progress_at_ms: at_ms(state.last_progress_ns),
            phase: phase.unwrap_or_default().into(),
            phase_since_at_ms: at_ms(state.phase_since_ns),
            data_us: state.data_us,
            gc_us: state.gc_us,
            checkpoint_us: state.checkpoint_us,
            compilation_us: state.compilation_us,
            evaluation_us: state.evaluation_us,
            checkpoint: (state.checkpoint_ns > 0).then_some(checkpoint),
            non_finite_step: state.non_finite_step,
            samples: self.new_samples.as_ref().map(|(first, samples)| columns(*first, samples)),
            groups: groups.collect(),
            error: clean(self.details.error.as_deref().unwrap_or_default(), MAX_LINE_BYTES),
            workload: state.workload,
            has_exited,
            is_device_timed: state.is_device_timed,
            is_pipelined: state.is_pipelined,
            has_mixed_steps: state.has_mixed_steps,
            cpu_ms: None,
            io_bytes: None,
        })
    }
}

fn columns(first: u64, samples: &[Sample]) -> wire::StepSamples {
    let [total_us, wait_us, data_us, gc_us, other_us, run_queue_us, cpu_us] = std::array::from_fn(|index| {
        let is_known = samples.iter().any(|sample| sample[index] != NONE);
        samples.iter().filter(|_| is_known).map(|sample| sample[index]).collect()
    });
    wire::StepSamples { first, total_us, wait_us, data_us, gc_us, other_us, run_queue_us, cpu_us }
}

#[cfg(test)]
mod tests {
    use super::super::fuzzing::FileBuilder;
    use super::*;

    fn reports(trainers: &mut Trainers, dir: &Path) -> Vec<wire::Trainer> {
        trainers.update(&Worker::for_test(), dir, &[]);
        trainers.iter().filter_map(|probed| probed.report(None, |ns| ns)).collect()
    }

    #[test]
    fn each_sample_is_reported_once_and_an_ended_process_is_retired() {
        let (dir, mut trainers) = (tempfile::tempdir().unwrap(), Trainers::default());
        let write = |created_ns, steps| {
            fs::write(
                dir.path().join("1.probe"),
                FileBuilder::new(std::process::id(), created_ns).steps(1..=steps).0,
            )
        };
        let mut totals = || {
            let trainer = reports(&mut trainers, dir.path()).pop()?;
            Some((trainer.samples.unwrap_or_default().total_us, trainer.has_exited))
        };
        write(u64::MAX, 2).unwrap();
        assert_eq!(totals(), Some((vec![1, 2], false)));
        assert_eq!(totals(), Some((vec![], false)));
        write(u64::MAX, 3).unwrap();
        assert_eq!(totals(), Some((vec![3], false)));
        // This process is younger than the file, so it has only inherited the writer's ID.
        write(1, 1).unwrap();
        assert_eq!(totals(), Some((vec![1], true)));
        assert_eq!(std::iter::from_fn(totals).count(), usize::from(REPORTS_AFTER_EXIT) - 1);
    }

    #[test]
    fn links_and_fifos_are_not_read_and_files_are_limited() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let bytes = FileBuilder::new(7, 1).steps(1..=1).0;
        fs::write(path("target"), &bytes).unwrap();
        std::os::unix::fs::symlink("target", path("1.probe")).unwrap();
        crate::files::mkfifo(&path("2.probe")).unwrap();
        fs::write(path("3.probe"), &bytes[..4096]).unwrap();
        assert_eq!(reports(&mut Trainers::default(), dir.path()), []);
        (0..=MAX_FILES).for_each(|number| fs::write(path(&format!("1{number}.probe")), &bytes).unwrap());
        assert_eq!(reports(&mut Trainers::default(), dir.path()).len(), MAX_FILES);
    }
}

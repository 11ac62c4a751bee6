//! The paths that a rank needs before it is prepared: its output files, its code and its cluster directory.
//!
//! They are requested from a [`PathHelper`]. A path that does not respond ends the attempt with a storage fault, well
//! before the scheduler's start timeout would blame the node. Only an outage of the cluster's own file system is waited out.

use super::output_file::{OutputFile, file_name};
use super::path_helper::{Answer, PathHelper, Request};
use super::{code, streams::Streams};
use crate::files::Prepare;
use crate::sys::Credentials;
use firefly_types::STATE;
use scheduler_job::mount_points;
use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(20);
/// It runs from the scheduler's order. Later, truncation could destroy the output of other ranks, which may start after
/// [`TIMEOUT`], or of the next attempt, if this node was lost meanwhile.
const TRUNCATION_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
enum Purpose {
    /// The file of standard output, of standard error, or of both.
    Output([bool; 2]),
    Snapshot,
    ClusterDirectory,
}

#[derive(PartialEq, Eq)]
pub(super) enum Progress {
    Waiting,
    /// The cluster's file system is slow. The rank reports that it is prepared, and starts late.
    Delayed,
    Done,
}

pub(super) struct JobPaths {
    helper: Option<PathHelper>,
    /// The requests without an answer, in order.
    pending: VecDeque<(Purpose, Request)>,
    user: Option<Credentials>,
    /// `None` once the rank is delayed.
    deadline: Option<Instant>,
    /// The error of [`Self::poll`] is that a file system does not respond.
    pub(super) has_timed_out: bool,
}

impl JobPaths {
    pub(super) fn request(prepare: &Prepare, user: Option<Credentials>) -> Result<Self, String> {
        let pending = requests(prepare);
        let all: Vec<_> = pending.iter().map(|(_, request)| request).collect();
        let helper = (!all.is_empty()).then(|| PathHelper::start(user.as_ref(), &all)).transpose();
        let helper = helper.map_err(|error| format!("cannot open the job's files: {error}"))?;
        Ok(Self { helper, pending, user, deadline: Some(Instant::now() + TIMEOUT), has_timed_out: false })
    }

    pub(super) fn socket(&self) -> Option<BorrowedFd<'_>> {
        self.helper.as_ref().map(PathHelper::socket)
    }

    /// Applies the answers that have arrived.
    pub(super) fn poll(&mut self, prepare: &mut Prepare, streams: &mut Streams) -> Result<Progress, String> {
        while let Some((purpose, request)) = self.pending.pop_front() {
            let Some(answer) = self.helper.as_ref().and_then(PathHelper::poll) else {
                let path = path_of(&request, 0);
                self.pending.push_front((purpose, request));
                return self.wait_for(&path, prepare, streams);
            };
            self.apply(purpose, &request, answer, prepare, streams)?;
        }
        Ok(Progress::Done)
    }

    fn wait_for(
        &mut self,
        path: &Path,
        prepare: &Prepare,
        streams: &mut Streams,
    ) -> Result<Progress, String> {
        if self.deadline.take_if(|deadline| Instant::now() >= *deadline).is_some() {
            let problem =
                format!("{}: its file system has not responded for {} s", path.display(), TIMEOUT.as_secs());
            if !mount_points(&prepare.mount_source).iter().any(|root| path.starts_with(root)) {
                self.has_timed_out = true;
                return Err(format!("cannot open {problem}; check the mount on this node"));
            }
            streams.log(&format!("ff: warning: the job is waiting for {problem}"));
        }
        Ok(if self.deadline.is_some() { Progress::Waiting } else { Progress::Delayed })
    }

    fn apply(
        &mut self,
        purpose: Purpose,
        request: &Request,
        answer: Answer,
        prepare: &mut Prepare,
        streams: &mut Streams,
    ) -> Result<(), String> {
        match purpose {
            Purpose::Output(targets) => {
                let path = path_of(request, 0);
                let failed = |error: std::io::Error| match error.raw_os_error() {
                    Some(libc::ENXIO) => format!(
                        "cannot write to {}: {error}; a FIFO needs a reader before the job starts",
                        path.display()
                    ),
                    _ => format!("cannot write to {}: {error}", path.display()),
                };
                let (was_too_late, file) = answer.map_err(failed)?;
                let file = file.ok_or_else(|| failed(rustix::io::Errno::MFILE.into()))?;
                let is_on_fs3 = crate::mounts::has_file(&prepare.mount_source, &file);
                let file =
                    OutputFile::new(file, path.clone(), self.user.clone(), is_on_fs3).map_err(failed)?;
                streams.add_file(targets, &file);
                if was_too_late > 0 {
                    streams.log(&format!(
                        "ff: warning: {} keeps its earlier content, because opening it took too long",
                        path.display()
                    ));
                }
            }
            Purpose::Snapshot => {
                if let Ok((_, Some(reason))) = &answer {
                    let reason = std::io::read_to_string(reason).unwrap_or_default();
                    return Err(format!(
                        "cannot copy the output of the job's dependencies into its code snapshot: {reason}"
                    ));
                }
                code::use_snapshot(prepare, answer.ok().map(|(index, _)| path_of(request, index)))?
            }
            // Without the submitter's directory, commands find the machine's cluster by themselves.
            Purpose::ClusterDirectory if answer.is_err() => drop(prepare.env.remove(STATE)),
            Purpose::ClusterDirectory => {}
        }
        Ok(())
    }
}

fn requests(prepare: &Prepare) -> VecDeque<(Purpose, Request)> {
    let Prepare { output, error, .. } = prepare;
    let host = firefly_types::procfs::host_name().unwrap_or_default();
    let timeout = match prepare.orphan_lease_ms {
        0 => TRUNCATION_TIMEOUT,
        lease_ms => TRUNCATION_TIMEOUT.min(Duration::from_millis(lease_ms)),
    };
    let truncate_before = (prepare.epoch == 1 && !prepare.append).then_some(prepare.ordered_after + timeout);
    let is_one_file = error.is_empty() || error == output;
    let files =
        [(output, [true, is_one_file]), (if is_one_file { &String::new() } else { error }, [false, true])];
    let mut requests = VecDeque::new();
    for (pattern, targets) in files.into_iter().filter(|(pattern, _)| !pattern.is_empty()) {
        let path = file_name(pattern, prepare, &host);
        requests.push_back((Purpose::Output(targets), Request::Output { path, truncate_before }));
    }
    if !prepare.snapshot.is_empty() {
        let roots = mount_points(&prepare.mount_source).into_iter().chain(prepare.shared_dir.clone());
        let paths = roots.map(|root| root.join(&prepare.snapshot)).collect();
        requests.push_back((
            Purpose::Snapshot,
            Request::Snapshot { paths, shared_dir: prepare.shared_dir.clone() },
        ));
    }
    if let Some(dir) = prepare.env.get(STATE) {
        requests
            .push_back((Purpose::ClusterDirectory, Request::Find(vec![Path::new(dir).join("cluster.toml")])));
    }
    requests
}

fn path_of(request: &Request, index: usize) -> PathBuf {
    match request {
        Request::Output { path, .. } => path.clone(),
        Request::Find(paths) | Request::Snapshot { paths, .. } => {
            paths.get(index).cloned().unwrap_or_default()
        }
    }
}

//! The socket on which a shim starts further processes in its rank: for `ff job exec`, `forward` and `ssh`, and for
//! steps that run in a container.
//!
//! A client sends one line, an [`Entry`]. The shim starts a session process as the job's user and hands it the
//! connection (`crate::steps::session`). Only root and the job's user can connect.

use super::launch;
use crate::container::{Bases, Namespace, Pending, PinNamespace};
use crate::files::{self, Prepare};
use crate::observe::delivery;
use crate::sys::{self, Process};
use scheduler_job::program::program;
use scheduler_job::steps::session_client::{Entry, SESSION, SOCKET, acceptance, refusal, with_socket_path};
use scheduler_job::variables::VISIBLE_DEVICES;
use scheduler_job::{OutputMode, nccl};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Clients that have no session yet. Further ones wait in the socket's backlog.
const MAX_WAITING: usize = 16;
const MAX_ENTRY_BYTES: u64 = 4 << 20;
const ENTRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Each costs a mount and a loop device, outside the job's limits.
const MAX_CONTAINERS: usize = 32;

struct Client {
    stream: UnixStream,
    connected: Instant,
    line: Vec<u8>,
    has_closed: bool,
    /// The entry, and the helper that builds its container.
    building: Option<(Entry, Pending)>,
}

#[derive(Default)]
pub(super) struct Sessions {
    rank_dir: PathBuf,
    /// `None` if the socket cannot be created. The rank runs without it.
    listener: Option<UnixListener>,
    waiting: Vec<Client>,
    started: Vec<Process>,
    /// The sessions that run a command of the owner, and not a step of the job.
    pub(super) interactive: Vec<Process>,
    has_started_one: bool,
    image_server: Option<Process>,
    pub(super) bases: Bases,
    /// The namespace with the rank's pinned snapshots.
    pub(super) pinned: Option<PinNamespace>,
    /// A new client that wants the rank's output, and the number of frames that it already has.
    pub(super) reader: Option<(UnixStream, u64)>,
}

impl Sessions {
    pub(super) fn open(rank_dir: &Path) -> Self {
        let control = files::of_user(rank_dir).join("control");
        // The socket must not be open to others even for a moment. The shim has one thread here.
        let umask = rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o177));
        let listener = with_socket_path(&control, |path| UnixListener::bind(path));
        rustix::process::umask(umask);
        let listener = listener
            .and_then(|listener| listener.set_nonblocking(true).map(|()| listener))
            .inspect_err(|error| firefly_types::eprintln!("cannot create the socket for sessions: {error}"));
        Self { rank_dir: rank_dir.to_owned(), listener: listener.ok(), ..Self::default() }
    }

    /// Lets the job's user connect.
    pub(super) fn admit(&self, prepare: &Prepare) {
        let path = files::of_user(&self.rank_dir).join("control").join(SOCKET);
        let uid = (!prepare.user.is_empty()).then_some(prepare.uid);
        // After a failure, steps in containers report that they cannot connect.
        let _ = std::os::unix::fs::chown(path, uid, None);
    }

    /// The descriptors that become readable when there is work for [`Sessions::serve`].
    pub(super) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let clients = self.waiting.iter().map(|client| match &client.building {
            Some((_, helper)) => helper.output.as_fd(),
            None => client.stream.as_fd(),
        });
        clients.chain(self.listener.iter().filter(|_| self.waiting.len() < MAX_WAITING).map(AsFd::as_fd))
    }

    /// Whether a session has been open since the last call.
    pub(super) fn was_used(&mut self) -> bool {
        self.started.retain(|process| sys::exists(*process));
        std::mem::take(&mut self.has_started_one) || !self.started.is_empty()
    }

    /// Accepts clients, and starts the sessions that are ready. Never blocks on a client. `env` is that of the rank's
    /// command. While no command runs, only a client that wants the output is served.
    pub(super) fn serve(
        &mut self,
        prepare: &Prepare,
        env: Option<&BTreeMap<String, String>>,
        own: Option<&Namespace>,
    ) {
        while self.waiting.len() < MAX_WAITING
            && let Some(Ok((stream, _))) = self.listener.as_ref().map(UnixListener::accept)
            && stream.set_nonblocking(true).is_ok()
        {
            self.waiting.push(Client {
                stream,
                connected: Instant::now(),
                line: Vec::new(),
                has_closed: false,
                building: None,
            });
        }
        for mut client in std::mem::take(&mut self.waiting) {
            let entry = if client.building.is_none() { client.read_entry() } else { Ok(None) };
            let advanced = match (entry, env) {
                (Ok(Some(Entry { output: Some(position), .. })), _) => {
                    if position.epoch == prepare.epoch && prepare.output_mode == Some(OutputMode::Attached) {
                        self.reader = Some((client.stream, position.frames));
                        continue;
                    }
                    Err("no command can attach to the output of this attempt".into())
                }
                (Ok(entry), Some(env)) => self.advance(&mut client, entry, prepare, env, own),
                (Ok(_), None) if client.has_closed || client.building.is_some() => {
                    Err("the rank is not running".into())
                }
                (Ok(_), None) => Ok(None),
                (Err(cause), _) => Err(cause),
            };
            match advanced {
                Ok(None) => self.waiting.push(client),
                Ok(Some(process)) => {
                    self.started.retain(|process| sys::exists(*process));
                    self.started.push(process);
                    self.has_started_one = true;
                }
                // The client may have gone.
                Err(cause) => drop(client.stream.write_all(&refusal(cause))),
            }
        }
    }

    /// The client's session process, once it can be started.
    fn advance(
        &mut self,
        client: &mut Client,
        entry: Option<Entry>,
        prepare: &Prepare,
        env: &BTreeMap<String, String>,
        own: Option<&Namespace>,
    ) -> Result<Option<Process>, String> {
        let failed = |entry: &Entry, cause: &dyn std::fmt::Display| match entry.changes_images {
            true => format!("cannot change images: {cause}"),
            false => format!("cannot start the container: {cause}"),
        };
        if let Some((entry, helper)) = &mut client.building {
            let built = helper.poll(&mut self.bases).transpose().map_err(|cause| failed(entry, &cause))?;
            let Some(namespace) = built else { return Ok(None) };
            let Some(container) = &mut entry.container else {
                let served = self.serve_images(&client.stream, prepare, namespace);
                return served.map(Some).map_err(|cause| failed(entry, &cause));
            };
            container.keep_env.push(VISIBLE_DEVICES.into());
            // The job's or the image's LD_PRELOAD is chosen without the probe.
            delivery::set_path(&mut entry.env, None);
            // A path that the batch script has set itself does not describe the submitting machine.
            let exported =
                entry.env.get("PYTHONPATH").filter(|path| env.get("PYTHONPATH") != Some(path)).cloned();
            namespace.add_variables(&mut entry.env, container, true);
            if let Some(path) = exported {
                entry.env.entry("PYTHONPATH".into()).or_insert(path);
            }
            delivery::set_path(&mut entry.env, delivery::directory(env));
            nccl::preload(&mut entry.env)?;
            let pinned = self.pinned.as_ref();
            return spawn(
                &client.stream,
                prepare,
                &entry.env,
                Some(&namespace),
                pinned,
                namespace.prefix(container),
            )
            .map(Some);
        }
        let Some(mut entry) = entry else { return Ok(None) };
        if entry.changes_images {
            prepare.imports.check_allowed().map_err(|cause| failed(&entry, &cause))?;
            entry.container = None;
        } else if entry.container.is_none() {
            let mut merged = env.clone().into_iter().chain(entry.env).collect();
            delivery::set_path(&mut merged, delivery::directory(env));
            nccl::preload(&mut merged)?;
            let session = spawn(&client.stream, prepare, &merged, own, self.pinned.as_ref(), &[])?;
            self.interactive.retain(|process| sys::exists(*process));
            self.interactive.push(session);
            return Ok(Some(session));
        }
        if self.bases.count() > MAX_CONTAINERS {
            let cause = format!("the job has exceeded the limit of {MAX_CONTAINERS} on this node");
            return Err(failed(&entry, &cause));
        }
        let helper = Pending::start(
            &self.rank_dir,
            entry.container.as_ref(),
            &prepare.working_directory,
            &entry.env,
            self.pinned.as_ref(),
        )
        .map_err(|cause| failed(&entry, &cause))?;
        client.building = Some((entry, helper));
        Ok(None)
    }

    fn serve_images(
        &mut self,
        mut stream: &UnixStream,
        prepare: &Prepare,
        scratch: Namespace,
    ) -> io::Result<Process> {
        if self.image_server.is_some_and(sys::exists) {
            return Err(io::Error::other("this job is already changing one"));
        }
        let mut command = prepare.imports.command(prepare, stream, scratch)?;
        stream.write_all(&acceptance())?;
        stream.set_nonblocking(false)?;
        let started = command.spawn();
        if started.is_err() {
            stream.set_nonblocking(true)?;
        }
        Ok(*self.image_server.insert(sys::identify(started?.id().cast_signed())))
    }
}

impl Client {
    /// The entry, once it is complete. The client sends nothing after it until the session has replied.
    fn read_entry(&mut self) -> Result<Option<Entry>, String> {
        let allowed = MAX_ENTRY_BYTES.saturating_sub(self.line.len() as u64);
        let read = (&self.stream).take(allowed).read_to_end(&mut self.line);
        let may_continue = read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock);
        self.has_closed = !may_continue;
        if !self.line.ends_with(b"\n") && may_continue && self.connected.elapsed() < ENTRY_TIMEOUT {
            return Ok(None);
        }
        serde_json::from_slice(&self.line)
            .map(Some)
            .map_err(|error| format!("invalid session request: {error}"))
    }
}

fn spawn(
    stream: &UnixStream,
    prepare: &Prepare,
    env: &BTreeMap<String, String>,
    namespace: Option<&Namespace>,
    pinned: Option<&PinNamespace>,
    entrypoint: &[String],
) -> Result<Process, String> {
    let failed = |error: io::Error| format!("cannot start a process in the job: {error}");
    let mut command = program(namespace.is_some());
    command
        .args(["steps", SESSION])
        .args(entrypoint)
        .env_clear()
        .envs(scheduler_job::variables::for_process(env));
    command
        .stdin(OwnedFd::from(stream.try_clone().map_err(failed)?))
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    launch::confine(&mut command, prepare, &launch::directory(prepare, env, namespace), namespace, pinned)?;
    let spawned = super::spawn::start(command, |error| failed(error).into());
    Ok(sys::identify(spawned.map_err(|failure| failure.message)?.pid))
}

//! The shim's side of a helper.

use super::bases::{Base, Bases};
use super::environment::{self, Variables};
use super::helper::{Holder, REQUEST_VARIABLE, Reply, Request};
use super::pins::PinNamespace;
use super::volume::Limiter;
use super::{Context, Namespace};
use crate::state_file;
use crate::sys::{self, Process};
use firefly_proto::scheduler::Container;
use scheduler_job::program::program;
use std::collections::btree_map::Entry;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStdin, ChildStdout, Stdio};

/// A namespace that a helper is building.
pub(crate) struct Pending {
    helper: Process,
    _input: Option<ChildStdin>,
    pub(crate) output: ChildStdout,
    received: Vec<u8>,
}

impl Pending {
    /// Without a container, the result is the host's namespace with a volume for an import.
    pub(crate) fn start(
        rank_dir: &Path,
        container: Option<&Container>,
        directory: &str,
        env: &Variables,
        pinned: Option<&PinNamespace>,
    ) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("the agent of this node does not run as root".into());
        }
        let request = Request {
            rank_dir: rank_dir.into(),
            container: container.cloned(),
            directory: directory.into(),
            paths: environment::paths(env),
        };
        let mut command = program(false);
        command
            .args(["shim", "--container"])
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env(REQUEST_VARIABLE, serde_json::to_string(&request).context("encode the request")?);
        // The container then copies the mounts of the snapshots.
        pinned.map(|pinned| pinned.enter_before(&mut command)).transpose()?;
        // SAFETY: the function makes only async-signal-safe system calls.
        unsafe { command.pre_exec(|| sys::become_rank(None, c"/")) };
        #[allow(clippy::zombie_processes, reason = "the shim reaps all of its children")]
        let child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start the helper")?;
        let helper = sys::identify(child.id().cast_signed());
        let output = child.stdout.ok_or("the helper has no output")?;
        sys::set_nonblocking(&output).context("start the helper")?;
        Ok(Self { helper, _input: child.stdin, output, received: Vec::new() })
    }

    /// The container, once the helper has replied. `bases` keeps the base namespaces open for the rank's lifetime.
    pub(crate) fn poll(&mut self, bases: &mut Bases) -> Option<Result<Namespace, String>> {
        let is_closed = self.output.read_to_end(&mut self.received).is_ok();
        (is_closed || self.received.ends_with(b"\n")).then(|| {
            let reply: Result<Reply, String> = serde_json::from_slice(&self.received)
                .map_err(|_| "the helper has exited; see the rank's shim.log")?;
            self.adopt(reply?, bases).context("take over the container")
        })
    }

    fn adopt(&self, reply: Reply, bases: &mut Bases) -> io::Result<Namespace> {
        let open = |fd| Holder { process: self.helper, fd }.open();
        if let Entry::Vacant(entry) = bases.by_dir.entry(reply.base_dir) {
            let (base, process) = (open(reply.base)?, sys::identify(std::process::id().cast_signed()));
            let record = serde_json::to_vec(&Holder { process, fd: base.as_raw_fd() })?;
            state_file::replace(&entry.key().join(format!("holder.{}", process.pid)), &record, 0o600)?;
            let limiter = Limiter::new(reply.layer.volume, open(reply.root)?)?;
            entry.insert(Base { _namespace: base, limiter, reports_full: reply.is_container });
            bases.warnings.extend(reply.layer.warning);
        }
        let Reply { directory, entrypoint, environment, .. } = reply;
        Ok(Namespace { file: open(reply.namespace)?, directory, entrypoint, environment })
    }
}

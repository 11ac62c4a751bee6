//! Containers. A container is a mount namespace, and nothing else differs from a job on the host.
//!
//! ```text
//! image on fs3 -> loop device -> squashfs --+-> overlay -> OCI runtime -> base namespace
//!              writable layer on a volume --+                                  | copy, add the bind mounts
//!                                                                       namespace of a rank or step
//! ```
//!
//! A helper process of the shim ([`helper_main`]) builds the namespaces as root. The ranks of an attempt on one node
//! share the base. The shim holds them open and starts commands in them. No mount is visible on the host, so
//! everything but the volume's file vanishes with the last process.

mod bases;
mod binds;
mod cdi;
mod environment;
mod helper;
mod imports;
mod layer;
mod mount_cache;
mod ownership;
mod pending;
mod pins;
mod runtime;
mod support;
mod syscalls;
mod volume;

pub(crate) use bases::Bases;
pub(crate) use helper::helper_main;
pub(crate) use mount_cache::keep_images_mounted;
pub(crate) use pending::Pending;
pub(crate) use pins::{Location, PendingPins, PinNamespace, helper_main as pin_helper_main};
pub(crate) use support::{unsupported_reason, unwritable_reason};

use crate::cleaner;
use crate::tmp::names;
use environment::{Environment, Variables};
use firefly_proto::scheduler::Container;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A container that commands can be started in.
pub(crate) struct Namespace {
    pub(crate) file: File,
    pub(crate) directory: String,
    /// The image's entrypoint, whether or not the job uses it.
    entrypoint: Vec<String>,
    environment: Environment,
}

impl Namespace {
    /// Turns a job's variables into those of its commands in the container.
    pub(crate) fn add_variables(&self, env: &mut Variables, container: &Container, is_slurm: bool) {
        self.environment.apply(env, container, is_slurm);
        env.insert("PWD".into(), self.directory.clone());
        env.insert(scheduler_job::variables::IN_CONTAINER.into(), "1".into());
    }

    /// The words that precede a command.
    pub(crate) fn prefix(&self, container: &Container) -> &[String] {
        if container.entrypoint { &self.entrypoint } else { &[] }
    }

    /// Passes a command that has only its arguments so far to the entrypoint, if the job asks for that.
    pub(crate) fn wrap(&self, command: Command, container: &Container) -> Command {
        let Some((program, arguments)) = self.prefix(container).split_first() else { return command };
        let mut wrapped = Command::new(program);
        wrapped.args(arguments).arg(command.get_program()).args(command.get_args());
        wrapped
    }

    /// The message for a command that cannot be started.
    pub(crate) fn start_error(&self, program: &str, container: &Container, error: &std::io::Error) -> String {
        let image = &container.image;
        match self.entrypoint.first() {
            Some(entrypoint) if container.entrypoint => {
                format!("cannot run the entrypoint {entrypoint:?} in the image {image}: {error}")
            }
            Some(_) => format!(
                "cannot run {program:?} in the image {image}: {error}; to pass it to the image's entrypoint, add \
                 --entrypoint, or --container-entrypoint with Slurm commands"
            ),
            None => format!("cannot run {program:?} in the image {image}: {error}"),
        }
    }
}

fn layers_dir(state_dir: &Path) -> PathBuf {
    state_dir.join("containers")
}

/// Removes the writable layers of the attempts that are no longer known.
pub(crate) fn sweep(state_dir: &Path, is_known: impl Fn(&str) -> bool) {
    let root = layers_dir(state_dir);
    names(&root).iter().filter(|name| !is_known(name)).for_each(|name| cleaner::discard(&root.join(name)));
}

/// Adds the failed operation to an error.
trait Context<T> {
    fn context(self, operation: impl std::fmt::Display) -> Result<T, String>;
}

impl<T, E: std::fmt::Display> Context<T> for Result<T, E> {
    fn context(self, operation: impl std::fmt::Display) -> Result<T, String> {
        self.map_err(|error| format!("cannot {operation}: {error}"))
    }
}

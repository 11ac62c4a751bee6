//! Containers. A container is a mount namespace, and nothing else differs from a job on the host.
//!
//! ```text
//! image on fs3 -> loop device -> squashfs --+-> overlay -> OCI runtime -> base namespace
//!                 writable layer on disk ---+                                  | copy, add the bind mounts
//!                                                                       namespace of a rank or step
//! ```
//!
//! A helper process of the shim ([`helper_main`]) builds the namespaces as root. The ranks of an attempt on one node
//! share the base. The shim holds them open and starts commands in them. No mount is visible on the host, so
//! everything but the writable layer vanishes with the last process.

mod binds;
mod cdi;
mod helper;
mod imports;
mod layer;
mod runtime;
mod syscalls;

pub(crate) use helper::{Pending, helper_main};

use crate::cleaner;
use crate::tmp::names;
use firefly_proto::scheduler::Container;
use scheduler_job::program::COMMANDS;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// A container that commands can be started in.
pub(crate) struct Namespace {
    pub(crate) file: File,
    pub(crate) directory: String,
    /// The variables of the image and of the GPU driver.
    env: BTreeMap<String, String>,
}

impl Namespace {
    /// Adds the image's variables to a job's. As with pyxis, the image overrides a Slurm job, which brings the
    /// submitter's whole environment.
    pub(crate) fn add_variables(
        &self,
        env: &mut BTreeMap<String, String>,
        container: &Container,
        is_slurm: bool,
    ) {
        let mut image = self.env.clone();
        image.entry("PATH".into()).or_insert_with(|| DEFAULT_PATH.into());
        for (name, value) in image {
            let is_kept = env.contains_key(&name) && (!is_slurm || container.keep_env.contains(&name));
            if !is_kept {
                env.insert(name, value);
            }
        }
        env.insert("PWD".into(), self.directory.clone());
        env.entry("PATH".into()).and_modify(|path| *path += &format!(":{COMMANDS}"));
    }
}

/// Whether this node can run containers.
pub(crate) fn is_supported() -> bool {
    rustix::process::geteuid().is_root() && runtime::find().is_some()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_overrides_only_the_variables_of_slurm_jobs() {
        let map = |value: &str| ["A", "B", "PATH"].map(|name| (name.to_owned(), value.to_owned())).into();
        let namespace =
            Namespace { file: tempfile::tempfile().unwrap(), directory: "/".into(), env: map("image") };
        let container = Container { keep_env: vec!["B".into()], ..Container::default() };
        let values = |is_slurm| {
            let mut env = map("job");
            namespace.add_variables(&mut env, &container, is_slurm);
            env.into_values().collect::<Vec<_>>()
        };
        assert_eq!(values(false), ["job", "job", "job:/.firefly/bin", "/"]);
        assert_eq!(values(true), ["image", "job", "image:/.firefly/bin", "/"]);
    }
}

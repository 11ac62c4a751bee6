//! The options of pyxis, Slurm's container plugin.

use anyhow::Result;
use firefly_context::Usage;
use firefly_proto::scheduler::Container;
use scheduler_client::image_name;
use scheduler_job::Mount;

/// Options common to `sbatch`, `srun` and `salloc`.
#[derive(clap::Args, Clone, Debug, Default)]
pub(super) struct ContainerOptions {
    /// Run in this image, as listed by `ff image ls`
    #[arg(long, value_name = "NAME")]
    container_image: Option<String>,
    /// Bind mounts, separated by commas
    #[arg(long, value_name = "SOURCE[:TARGET[:ro]]", value_delimiter = ',')]
    container_mounts: Vec<Mount>,
    /// Working directory in the container [default: the image's WORKDIR]
    #[arg(long, value_name = "DIR")]
    container_workdir: Option<String>,
    /// Name the container, so that later steps can use its writable layer without --container-image
    #[arg(long, value_name = "NAME")]
    container_name: Option<String>,
    /// Variables that keep your values, even if the image sets them
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    container_env: Vec<String>,
    /// Mount your home directory
    #[arg(long, overrides_with = "no_container_mount_home")]
    container_mount_home: bool,
    /// Do not mount your home directory, which is the default
    #[arg(long)]
    no_container_mount_home: bool,
    /// Make the image read-only
    #[arg(long, overrides_with = "container_writable")]
    container_readonly: bool,
    /// Give the container a writable layer, which is the default
    #[arg(long)]
    container_writable: bool,
    /// Ignored: the job runs as its user, who owns the image's files
    #[arg(long, hide = true, overrides_with = "no_container_remap_root")]
    pub(super) container_remap_root: bool,
    /// Always the case
    #[arg(long, hide = true)]
    no_container_remap_root: bool,
    /// Always the case
    #[arg(long, hide = true)]
    no_container_entrypoint: bool,
}

impl ContainerOptions {
    /// The container, if the options ask for one. Only a step can refer to an earlier one by its name.
    pub(super) fn container(&self, is_step: bool) -> Result<Option<Container>> {
        if self.container_image.is_none() && !(is_step && self.container_name.is_some()) {
            let has_effect = self.container_name.is_some()
                || self.container_workdir.is_some()
                || !self.container_mounts.is_empty()
                || self.container_readonly;
            return match has_effect {
                true => Err(Usage("the --container options require --container-image".into()).into()),
                false => Ok(None),
            };
        }
        Ok(Some(Container {
            image: self.container_image.as_deref().map(image_name).unwrap_or_default(),
            digest: String::new(),
            mounts: self.container_mounts.iter().map(Mount::to_string).collect(),
            workdir: self.container_workdir.clone().unwrap_or_else(|| ".".into()),
            keep_env: self.container_env.clone(),
            read_only: self.container_readonly,
            mount_home: self.container_mount_home,
            name: self.container_name.clone().unwrap_or_default(),
            entrypoint: false,
        }))
    }
}

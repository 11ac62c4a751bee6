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
    container_remap_root: bool,
    /// Always the case
    #[arg(long, hide = true)]
    no_container_remap_root: bool,
    /// Pass the command to the image's ENTRYPOINT
    #[arg(long, overrides_with = "no_container_entrypoint")]
    container_entrypoint: bool,
    /// Do not use the image's ENTRYPOINT, which is the default
    #[arg(long)]
    no_container_entrypoint: bool,
    /// Always the case
    #[arg(long, hide = true)]
    container_entrypoint_log: bool,
}

/// The value of `PYXIS_CONTAINER_<NAME>`, which is the default of the option of that name.
fn variable(name: &str) -> Option<String> {
    std::env::var(format!("PYXIS_CONTAINER_{name}")).ok().filter(|value| !value.is_empty())
}

fn switch(variable: impl Fn(&str) -> Option<String>, name: &str) -> Result<Option<bool>, Usage> {
    let parse = |value: String| match value.to_ascii_lowercase().as_str() {
        "1" | "true" | "yes" | "y" => Ok(true),
        "0" | "false" | "no" | "n" => Ok(false),
        _ => Err(Usage(format!("invalid PYXIS_CONTAINER_{name}={value}: use 1 or 0"))),
    };
    variable(name).map(parse).transpose()
}

impl ContainerOptions {
    /// Whether the user asks to be root in a container, which has no effect.
    pub(super) fn remaps_root(&self) -> bool {
        let is_default =
            !self.no_container_remap_root && matches!(switch(variable, "REMAP_ROOT"), Ok(Some(true)));
        self.container_remap_root || (is_default && matches!(self.container(true), Ok(Some(_))))
    }

    /// The container, if the options or their variables ask for one. Only a step can refer to an earlier one by its name.
    pub(super) fn container(&self, is_step: bool) -> Result<Option<Container>> {
        Ok(self.with_defaults(is_step, variable)?)
    }

    fn with_defaults(
        &self,
        is_step: bool,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Container>, Usage> {
        let image = self.container_image.clone().or_else(|| variable("IMAGE"));
        let name = self.container_name.clone().or_else(|| variable("NAME")).unwrap_or_default();
        let (name, flag) = name.split_once(':').unwrap_or((&name, ""));
        let image = match flag {
            "" | "auto" | "create" | "no_exec" => image,
            // The container must exist, so the node gets no image to create one from.
            "exec" if is_step => None,
            "exec" => return Err(Usage(format!("--container-name={name}:exec requires a step of a job"))),
            _ => {
                return Err(Usage(format!(
                    "invalid flag {flag:?} in --container-name: use auto, create, exec or no_exec"
                )));
            }
        };
        if image.is_none() && (!is_step || name.is_empty()) {
            let has_effect = !name.is_empty()
                || self.container_workdir.is_some()
                || !self.container_mounts.is_empty()
                || self.container_readonly
                || self.container_entrypoint;
            return match has_effect {
                true => Err(Usage("the --container options require --container-image".into())),
                false => Ok(None),
            };
        }
        if variable("SAVE").is_some() {
            return Err(Usage(
                "PYXIS_CONTAINER_SAVE is not supported: unset it, and import a new image".into(),
            ));
        }
        let list = |name: &str, given: Vec<String>| match variable(name) {
            Some(text) if given.is_empty() => text.split(',').map(str::to_owned).collect(),
            _ => given,
        };
        let mounts = list("MOUNTS", self.container_mounts.iter().map(Mount::to_string).collect());
        let mounts: Result<_, String> =
            mounts.iter().map(|text| Ok(text.parse::<Mount>()?.to_string())).collect();
        let choice = |on: bool, off: bool, default: Option<bool>| on || (!off && default == Some(true));
        let read_only = switch(&variable, "WRITABLE")?.map(|is_on| !is_on).or(switch(&variable, "READONLY")?);
        let (home, entrypoint) = (switch(&variable, "MOUNT_HOME")?, switch(&variable, "ENTRYPOINT")?);
        Ok(Some(Container {
            image: image.as_deref().map(image_name).unwrap_or_default(),
            digest: String::new(),
            mounts: mounts.map_err(|cause| Usage(format!("PYXIS_CONTAINER_MOUNTS: {cause}")))?,
            workdir: self
                .container_workdir
                .clone()
                .or_else(|| variable("WORKDIR"))
                .unwrap_or_else(|| ".".into()),
            keep_env: list("ENV", self.container_env.clone()),
            read_only: choice(self.container_readonly, self.container_writable, read_only),
            mount_home: choice(self.container_mount_home, self.no_container_mount_home, home),
            name: name.to_owned(),
            entrypoint: choice(self.container_entrypoint, self.no_container_entrypoint, entrypoint),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: ContainerOptions,
    }

    /// The container of a step. `variables` are words such as `IMAGE=a`.
    fn step(options: &str, variables: &str) -> Result<Option<Container>, String> {
        let variable = |name: &str| {
            variables.split(' ').find_map(|word| Some(word.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };
        let line = Line::parse_from(["srun"].into_iter().chain(options.split_whitespace()));
        line.options.with_defaults(true, variable).map_err(|usage| usage.0)
    }

    #[test]
    fn variables_are_the_defaults_of_the_options() {
        let variables =
            "IMAGE=a MOUNTS=/x,/y:/z WORKDIR=/w NAME=n ENV=A,B READONLY=1 MOUNT_HOME=yes ENTRYPOINT=true";
        let same = "--container-image=a --container-mounts=/x,/y:/z --container-workdir=/w --container-name=n \
                    --container-env=A,B --container-readonly --container-mount-home --container-entrypoint";
        assert_eq!(step("", variables), step(same, ""));
        let other = "--container-image=b --container-mounts=/b --container-workdir=/b --container-name=b \
                     --container-env=C --container-writable --no-container-mount-home --no-container-entrypoint";
        assert_eq!(step(other, variables), step(other, ""));
        assert_eq!(step("", "MOUNTS=/x ENTRYPOINT=1"), Ok(None));
        for (variable, cause) in
            [("SAVE=/a", "not supported"), ("WRITABLE=2", "use 1 or 0"), ("MOUNTS=/", "mount")]
        {
            assert!(step("--container-image=a", variable).unwrap_err().contains(cause), "{variable}");
        }
    }

    #[test]
    fn a_flag_is_not_part_of_the_name() {
        let named = |name: &str| {
            let container = step(&format!("--container-image=a --container-name={name}"), "").ok()??;
            Some((container.name, container.image))
        };
        assert_eq!(named("c:no_exec"), Some(("c".into(), "a:latest".into())));
        assert_eq!(named("c:exec"), Some(("c".into(), String::new())));
        assert_eq!(named("c:other"), None);
    }
}

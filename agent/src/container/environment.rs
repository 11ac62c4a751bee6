//! The variables of a command in a container: those of the job, of the image, and of the submitting machine.

use super::syscalls::as_user;
use crate::sys::Credentials;
use firefly_proto::scheduler::Container;
use scheduler_job::program::COMMANDS;
use scheduler_job::variables::is_host_setting;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

pub(super) type Variables = BTreeMap<String, String>;

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Programs fail if one of these names a path that the container lacks.
const PATH_SETTINGS: [&str; 7] =
    ["TMPDIR", "TMP", "TEMP", "SSL_CERT_FILE", "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"];

/// The job's variables that [`Environment::inspect`] needs.
pub(super) fn paths(env: &Variables) -> Variables {
    let names = PATH_SETTINGS.into_iter().chain(["HOME"]);
    names.filter_map(|name| Some((name.to_owned(), env.get(name)?.clone()))).collect()
}

/// A container's effect on a job's variables.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Environment {
    /// The variables of the image and of the GPU driver.
    image: Variables,
    /// The job's variables whose paths the container lacks.
    dangling: Vec<String>,
    /// The job's home directory, if it is mounted from the host.
    host_home: Option<String>,
}

impl Environment {
    /// This process must be in the container. `home` applies if the job does not set `HOME`.
    pub(super) fn inspect(
        image: Variables,
        paths: &Variables,
        home: &str,
        user: Option<&Credentials>,
    ) -> Self {
        let device = |path: &str| as_user(user, || std::fs::metadata(path)).map(|found| found.dev()).ok();
        let is_dangling = |name: &&str| paths.get(*name).is_some_and(|path| device(path).is_none());
        let home = paths.get("HOME").map_or(home, String::as_str);
        Self {
            image,
            dangling: PATH_SETTINGS.into_iter().filter(is_dangling).map(str::to_owned).collect(),
            host_home: device(home).filter(|found| Some(*found) != device("/")).map(|_| home.to_owned()),
        }
    }

    /// A Slurm job brings the submitter's whole environment. As with pyxis, the image overrides that. Any other job has
    /// only the variables that are meant for it.
    pub(super) fn apply(&self, env: &mut Variables, container: &Container, is_slurm: bool) {
        let is_meant = |name: &String| !is_slurm || container.keep_env.contains(name);
        env.retain(|name, _| is_meant(name) || !(is_host_setting(name) || self.dangling.contains(name)));
        let mut image = self.image.clone();
        image.entry("PATH".into()).or_insert_with(|| DEFAULT_PATH.into());
        for (name, value) in image {
            if !(env.contains_key(&name) && is_meant(&name)) {
                env.insert(name, value);
            }
        }
        env.entry("PATH".into()).and_modify(|path| *path += &format!(":{COMMANDS}"));
        // The host's packages in ~/.local would replace those of the image.
        if self.host_home.as_ref().is_some_and(|home| env.get("HOME").is_none_or(|own| own == home))
            && !env.contains_key("PYTHONUSERBASE")
        {
            env.entry("PYTHONNOUSERSITE".into()).or_insert_with(|| "1".into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(names: &str, value: &str) -> Variables {
        names.split_whitespace().map(|name| (name.to_owned(), value.to_owned())).collect()
    }

    fn apply(environment: &Environment, names: &str, kept: &str, is_slurm: bool) -> Variables {
        let mut env = variables(names, "job");
        environment.apply(
            &mut env,
            &Container { keep_env: vec![kept.into()], ..Container::default() },
            is_slurm,
        );
        env
    }

    #[test]
    fn the_image_overrides_only_the_variables_of_slurm_jobs() {
        let environment = Environment { image: variables("A B PATH", "image"), ..Environment::default() };
        let values = |is_slurm| Vec::from_iter(apply(&environment, "A B PATH", "B", is_slurm).into_values());
        assert_eq!(values(false), ["job", "job", "job:/.firefly/bin"]);
        assert_eq!(values(true), ["image", "job", "image:/.firefly/bin"]);
    }

    #[test]
    fn the_settings_of_the_host_enter_only_by_name() {
        let environment = Environment { dangling: vec!["TMPDIR".into()], ..Environment::default() };
        let all = "LANG LC_TIME PATH PYTHONHOME PYTHONPATH SSL_CERT_FILE TMPDIR";
        let names =
            |is_slurm| Vec::from_iter(apply(&environment, all, "PYTHONPATH", is_slurm).into_keys()).join(" ");
        assert_eq!(names(true), "PATH PYTHONPATH SSL_CERT_FILE");
        assert_eq!(names(false), all);
    }

    #[test]
    fn python_ignores_a_home_directory_of_the_host_unless_the_job_decides() {
        let setting = |host_home: Option<&str>, names| {
            let environment =
                Environment { host_home: host_home.map(str::to_owned), ..Environment::default() };
            apply(&environment, names, "", false).remove("PYTHONNOUSERSITE")
        };
        assert_eq!(setting(Some("job"), "HOME").unwrap(), "1");
        assert_eq!(setting(Some("job"), "PYTHONNOUSERSITE").unwrap(), "job");
        assert_eq!([setting(None, "HOME"), setting(Some("/other"), "HOME")], [None, None]);
    }
}

//! The delivery of the probe: its sources in a directory of the rank, and that directory first in `PYTHONPATH`.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

type Variables = BTreeMap<String, String>;

/// Each file's path below `agent/probe`, and its text.
const SOURCES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/probe_sources.rs"));
/// The end of the directory's path, which identifies it in `PYTHONPATH`.
pub(super) const DIR_SUFFIX: &str = "/firefly-probe";
const PYTHONPATH: &str = "PYTHONPATH";

/// Writes the sources below `parent`, in which the job cannot write. Returns the entry for `PYTHONPATH`.
pub(crate) fn install(parent: &Path) -> io::Result<String> {
    let parent = parent.to_str().filter(|path| !path.contains(':'));
    let parent =
        parent.ok_or_else(|| io::Error::other("PYTHONPATH cannot hold the path of the state directory"))?;
    let root = format!("{parent}{DIR_SUFFIX}");
    // The shim has the job's umask, so each mode is set explicitly.
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    for (name, text) in SOURCES {
        let mut path = Path::new(parent).to_owned();
        for part in Path::new(&DIR_SUFFIX[1..]).iter().chain(Path::new(name).parent().into_iter().flatten()) {
            path.push(part);
            fs::create_dir_all(&path).and_then(|()| set_mode(&path, 0o755))?;
        }
        let path = Path::new(&root).join(name);
        fs::write(&path, text).and_then(|()| set_mode(&path, 0o644))?;
    }
    Ok(root)
}

/// The probe's directory in a rank's environment.
pub(crate) fn directory(env: &Variables) -> Option<&str> {
    env.get(PYTHONPATH)?.split(':').find(|entry| entry.ends_with(DIR_SUFFIX))
}

/// Makes `dir` the first and only directory of a probe in `PYTHONPATH`. Steps and nested jobs inherit the directory of
/// another rank, which may not exist on this node.
pub(crate) fn set_path(env: &mut Variables, dir: Option<&str>) {
    if dir.is_none() && directory(env).is_none() {
        return;
    }
    let path = env.remove(PYTHONPATH).unwrap_or_default();
    // Python ignores an empty variable, but takes an empty entry for the working directory.
    let own = path.split(':').filter(|entry| !path.is_empty() && !entry.ends_with(DIR_SUFFIX));
    let entries: Vec<&str> = dir.into_iter().chain(own).collect();
    if !entries.is_empty() {
        env.insert(PYTHONPATH.into(), entries.join(":"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jobs_entries_follow_the_probe_unchanged() {
        let path = |own: Option<&str>, dir| {
            let mut env = Variables::from_iter(own.map(|own| (PYTHONPATH.into(), own.into())));
            set_path(&mut env, dir);
            env.remove(PYTHONPATH)
        };
        let probe = Some("/r0/firefly-probe");
        assert_eq!(path(None, probe).as_deref(), probe);
        assert_eq!(path(Some(""), probe).as_deref(), probe);
        assert_eq!(path(Some("/a::b"), probe).unwrap(), "/r0/firefly-probe:/a::b");
        assert_eq!(path(Some("/a:/r1/firefly-probe:/b"), probe).unwrap(), "/r0/firefly-probe:/a:/b");
        assert_eq!(path(Some("/r1/firefly-probe:/b"), None).unwrap(), "/b");
        assert_eq!(path(Some("/r1/firefly-probe"), None), None);
        assert_eq!(path(Some(""), None).unwrap(), "");
    }

    #[test]
    fn every_user_can_read_the_sources() {
        let parent = tempfile::tempdir().unwrap();
        let dir = install(parent.path()).unwrap();
        let mode = |name| fs::metadata(Path::new(&dir).join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!([".", "sitecustomize.py"].map(mode), [0o755, 0o644]);
        assert!(install(&parent.path().join("a:b")).is_err());
    }
}

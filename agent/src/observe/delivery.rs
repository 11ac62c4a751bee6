//! The delivery of the probe: its files in a directory of the rank, and its library last in `LD_PRELOAD`.

use rustix::fs::{StatVfsMountFlags, statvfs};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

type Variables = BTreeMap<String, String>;

/// Each file's path below `agent/probe`, and its text.
const SOURCES: &[(&str, &str)] = include!(concat!(env!("OUT_DIR"), "/probe_sources.rs"));
const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/preload.so"));
const LIBRARY_SUFFIX: &str = "/preload.so";
/// The end of the directory's path, which identifies it in a variable.
pub(super) const DIR_SUFFIX: &str = "/firefly-probe";
const PRELOAD: &str = "LD_PRELOAD";
const SEPARATORS: [char; 2] = [':', ' '];

/// Writes the files below `parent`, in which the job cannot write. Returns their directory.
pub(crate) fn install(parent: &Path) -> io::Result<String> {
    let parent = parent.to_str().filter(|path| !path.contains(SEPARATORS));
    let parent =
        parent.ok_or_else(|| io::Error::other("the state directory's path has a space or a colon"))?;
    let root = format!("{parent}{DIR_SUFFIX}");
    fs::create_dir_all(&root)?;
    // Most systems mount /run in that way.
    if statvfs(&root)?.f_flag.contains(StatVfsMountFlags::NOEXEC) {
        mount("firefly-probe", &root, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, c"size=4m,mode=755")
            .map_err(|_| io::Error::other(format!("{parent} is mounted with noexec")))?;
    }
    // The shim has the job's umask, so each mode is set explicitly.
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode));
    let sources = SOURCES.iter().map(|(name, text)| (*name, text.as_bytes()));
    for (name, bytes) in sources.chain([(&LIBRARY_SUFFIX[1..], LIBRARY)]) {
        let path = Path::new(&root).join(name);
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir).and_then(|()| set_mode(dir, 0o755))?;
        }
        fs::write(&path, bytes).and_then(|()| set_mode(&path, 0o644))?;
    }
    Ok(root)
}

/// Removes the mount of [`install`], if there is one.
pub(crate) fn release(dir: &str) {
    let _ = unmount(dir, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW);
}

fn directory_of(entry: &str) -> Option<&str> {
    entry.strip_suffix(LIBRARY_SUFFIX).filter(|dir| dir.ends_with(DIR_SUFFIX))
}

/// The probe's directory in a rank's environment.
pub(crate) fn directory(env: &Variables) -> Option<&str> {
    env.get(PRELOAD)?.split(SEPARATORS).find_map(directory_of)
}

/// Makes `dir` the only probe of an environment. Steps and nested jobs inherit the directory of another rank, which may
/// not exist on this node.
pub(crate) fn set_path(env: &mut Variables, dir: Option<&str>) {
    if dir.is_none() && directory(env).is_none() {
        return;
    }
    let (list, library) =
        (env.remove(PRELOAD).unwrap_or_default(), dir.map(|dir| format!("{dir}{LIBRARY_SUFFIX}")));
    let own = list.split(SEPARATORS).filter(|entry| !entry.is_empty() && directory_of(entry).is_none());
    let entries: Vec<&str> = own.chain(library.as_deref()).collect();
    if !entries.is_empty() {
        env.insert(PRELOAD.into(), entries.join(":"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn the_jobs_libraries_precede_the_only_probe() {
        let list = |own: Option<&str>, dir| {
            let mut env = Variables::from_iter(own.map(|own| (PRELOAD.into(), own.into())));
            set_path(&mut env, dir);
            assert_eq!(directory(&env), dir);
            env.remove(PRELOAD)
        };
        let (probe, inherited) = (Some("/r0/firefly-probe"), Some("a /r1/firefly-probe/preload.so:b"));
        assert_eq!(list(None, probe).unwrap(), "/r0/firefly-probe/preload.so");
        assert_eq!(list(inherited, probe).unwrap(), "a:b:/r0/firefly-probe/preload.so");
        assert_eq!(list(inherited, None).unwrap(), "a:b");
        assert_eq!(list(Some("/r1/firefly-probe/preload.so"), None), None);
        assert_eq!(list(Some(""), None).unwrap(), "");
    }

    #[test]
    fn every_user_can_read_the_sources() {
        let parent = tempfile::tempdir().unwrap();
        let dir = install(parent.path()).unwrap();
        let mode = |name| fs::metadata(Path::new(&dir).join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!([".", "sitecustomize.py", "preload.so"].map(mode), [0o755, 0o644, 0o644]);
        assert!(install(&parent.path().join("a:b")).is_err());
    }

    #[test]
    fn python_has_the_probe_and_the_same_path_whatever_a_script_exports() {
        const SHOW: &str = "import os, sys; print(sys.path, repr(os.environ.get('PYTHONPATH'))); \
            sys.exit(hasattr(sys.meta_path[0], 'is_firefly_probe'))";
        let parent = tempfile::tempdir().unwrap();
        let dir = install(parent.path()).unwrap();
        let paths = ["", ".", "${PYTHONPATH:-.}", "$PYTHONPATH:vendor"]
            .map(|path| format!("export PYTHONPATH={path};"));
        for export in paths.iter().map(String::as_str).chain([
            "",
            "LD_PRELOAD=libm.so.6",
            "env LD_PRELOAD=libm.so.6",
            "echo ${LD_PRELOAD-unset}; LD_PRELOAD=libm.so.6 bash -c 'echo $LD_PRELOAD';",
            "python3 -Ic 'import os; os.system(\"echo ${PYTHONPATH-unset}\")';",
            "for flags in -I '-X utf8 -BE' '-Wignore -S'; do python3 $flags -c 'import os; print(os.getenv(\"PYTHONPATH\"))'; done;",
        ]) {
            let [probed, plain] = [Some(dir.as_str()), None].map(|dir| {
                let mut env = Variables::from([("FIREFLY_TRACE".into(), "/unused".into())]);
                set_path(&mut env, dir);
                let script = format!("unset PYTHONPATH; {export} python3 -c \"{SHOW}\"");
                Command::new("sh").args(["-c", &script]).envs(env).output().unwrap()
            });
            assert_eq!((probed.status.code(), plain.status.code()), (Some(1), Some(0)), "{export}");
            assert_eq!((probed.stdout, probed.stderr), (plain.stdout, plain.stderr), "{export}");
        }
    }

    #[test]
    fn a_script_that_sets_ld_preload_keeps_the_library_in_front_of_nccl() {
        let parent = tempfile::tempdir().unwrap();
        let dir = install(parent.path()).unwrap();
        // The loader only warns of an empty file.
        let library = parent.path().join("libffnccl.so").display().to_string();
        fs::write(&library, "").unwrap();
        let mut env = Variables::from(
            [("FIREFLY_TRACE", "/unused"), ("FIREFLY_NCCL", "auto"), (PRELOAD, &library)]
                .map(|(name, value)| (name.into(), value.into())),
        );
        set_path(&mut env, Some(&dir));
        for (assignment, expected) in [
            ("", library.clone()),
            ("LD_PRELOAD=libm.so.6", format!("{library}:libm.so.6")),
            ("LD_PRELOAD=libm.so.6 FIREFLY_NCCL=", "libm.so.6".into()),
        ] {
            let script = format!("{assignment} printenv LD_PRELOAD");
            let ran = Command::new("sh").args(["-c", &script]).envs(&env).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&ran.stdout), format!("{expected}:{dir}{LIBRARY_SUFFIX}\n"));
        }
    }

    #[test]
    fn a_makefile_can_set_a_default_library_and_its_python_has_the_probe() {
        const MAKEFILE: &str = "export LD_PRELOAD ?= libm.so.6\nall: ; @python3 -Wignore::ImportWarning -c \
            'import sys; print(\"$(LD_PRELOAD)\", hasattr(sys.meta_path[0], \"is_firefly_probe\"))'";
        let parent = tempfile::tempdir().unwrap();
        let mut env = Variables::from([("FIREFLY_TRACE".into(), "/unused".into())]);
        set_path(&mut env, Some(&install(parent.path()).unwrap()));
        fs::write(parent.path().join("Makefile"), MAKEFILE).unwrap();
        let ran =
            Command::new("make").arg("-s").current_dir(&parent).env_remove("MAKEFLAGS").envs(env).output();
        assert_eq!(String::from_utf8_lossy(&ran.unwrap().stdout), "libm.so.6 True\n");
    }
}

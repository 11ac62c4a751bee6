//! The settings in a squashfs file of enroot, which keeps `ENV` in `/etc/environment`, and `WORKDIR` and `ENTRYPOINT` in
//! the script `/etc/rc`.

use crate::tools::{output, tool};
use anyhow::{Context as _, Result, bail};
use scheduler_job::remove_tree;
use scheduler_job::store::Manifest;
use std::path::{Component, Path, PathBuf};

const MAX_LINKS: usize = 8;

/// Reads the settings, and fails if the file is damaged. `dir` is scratch space.
pub(crate) async fn manifest(image: &Path, dir: &Path) -> Result<Manifest> {
    Ok(parse(&read(image, "etc/environment", dir).await?, &read(image, "etc/rc", dir).await?))
}

fn parse(environment: &str, script: &str) -> Manifest {
    let unquoted = |value: &str| {
        value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value).to_owned()
    };
    let variables =
        environment.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('='));
    let workdir = script.lines().find_map(|line| line.strip_prefix("cd \"")?.split('"').next());
    // The line quotes the entrypoint for a shell. The whole script would also change the directory.
    let line = script.lines().map(str::trim).find(|line| {
        let words = line.strip_prefix("exec ").and_then(|rest| rest.strip_suffix("\"$@\""));
        words.is_some_and(|words| !words.trim().is_empty())
    });
    let entrypoint = line.iter().flat_map(|line| ["/bin/sh", "-c", line, "sh"]).map(str::to_owned);
    Manifest {
        env: variables.map(|(name, value)| (name.to_owned(), unquoted(value))).collect(),
        workdir: workdir.unwrap_or_default().to_owned(),
        entrypoint: Some(entrypoint.collect()),
        ..Manifest::default()
    }
}

/// The text of a file in the image, which is empty if the file is missing. It is extracted, because `unsquashfs -cat`
/// requires squashfs-tools 4.5.
async fn read(image: &Path, file: &str, dir: &Path) -> Result<String> {
    let (root, mut path) = (dir.join("extracted"), PathBuf::from(file));
    for _ in 0..MAX_LINKS {
        remove_tree(&root)?;
        let mut command = tool("unsquashfs");
        command.args(["-no-progress", "-no-xattrs", "-d"]).args([&root, image, &path]);
        output(&mut command).await.context("the squashfs file is damaged")?;
        match follow_link(&root, &path) {
            Some(target) => path = target,
            None if !root.join(&path).is_file() => return Ok(String::new()),
            None => return Ok(String::from_utf8_lossy(&std::fs::read(root.join(path))?).into_owned()),
        }
    }
    bail!("its /{file} is a loop of symbolic links")
}

/// Replaces the first symbolic link in a path below `root` with its target. The result stays below `root`.
fn follow_link(root: &Path, path: &Path) -> Option<PathBuf> {
    let ancestors: Vec<&Path> = path.ancestors().collect();
    let (link, target) =
        ancestors.iter().rev().find_map(|part| Some((part, root.join(part).read_link().ok()?)))?;
    let mut resolved = PathBuf::new();
    for part in link.parent()?.join(target).join(path.strip_prefix(link).ok()?).components() {
        match part {
            Component::Normal(name) => resolved.push(name),
            Component::ParentDir => drop(resolved.pop()),
            _ => {}
        }
    }
    Some(resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_script_supplies_the_directory_and_the_entrypoint() {
        let script = |words: &str| {
            format!(
                "cd \"/w\" && true\nif [ $# -gt 0 ]; then\n    exec {words} \"$@\"\nelse\n    exec 'bash'\nfi\n"
            )
        };
        let manifest = parse("# A=0\nB=\"1 2\"\n", &script("'/a b' '-x'"));
        assert_eq!((manifest.workdir.as_str(), manifest.env), ("/w", [("B".into(), "1 2".into())].into()));
        assert_eq!(manifest.entrypoint.unwrap(), ["/bin/sh", "-c", "exec '/a b' '-x' \"$@\"", "sh"]);
        assert_eq!(parse("", &script("")).entrypoint, Some(Vec::new()));
    }

    #[test]
    fn a_link_never_leads_to_a_file_of_this_machine() {
        let root = tempfile::tempdir().unwrap();
        for (target, resolved) in [("/usr/etc", "usr/etc/rc"), ("../../x", "x/rc")] {
            std::os::unix::fs::symlink(target, root.path().join("etc")).unwrap();
            assert_eq!(follow_link(root.path(), "etc/rc".as_ref()), Some(resolved.into()));
            std::fs::remove_file(root.path().join("etc")).unwrap();
        }
    }
}

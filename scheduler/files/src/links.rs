//! The symbolic links of a code snapshot, which must lead where those of its working directory do.

use crate::worktree::Worktree;
use std::io;
use std::iter::repeat_n;
use std::path::{Component, Path, PathBuf};

/// Where a link leads.
#[derive(Debug, PartialEq)]
pub(crate) enum Target {
    /// Its text is right in the snapshot too.
    Unchanged(PathBuf),
    /// This copied file or directory, relative to the working directory.
    Copy(PathBuf),
    /// This absolute path, which the link reached by leaving the working directory.
    Outside(PathBuf),
}

impl Target {
    /// Reads the link `name` below `source`, which must be a canonical path.
    pub(crate) fn of(source: &Path, name: &Path, tree: &Worktree) -> io::Result<Self> {
        let link = source.join(name);
        let text = link.read_link()?;
        let parents =
            text.components().take_while(|part| matches!(part, Component::CurDir | Component::ParentDir));
        let rest: PathBuf = text.components().skip(parents.clone().count()).collect();
        let levels = parents.filter(|part| *part == Component::ParentDir).count();
        // A later `..` follows a name that may itself be a link, so only the file system knows where it leads.
        let is_plain = rest.components().all(|part| matches!(part, Component::Normal(_)));
        if is_plain && levels < name.components().count() {
            return Ok(Self::Unchanged(text));
        }
        let inside =
            link.canonicalize().ok().and_then(|path| Some(path.strip_prefix(source).ok()?.to_owned()));
        Ok(match inside.filter(|path| tree.contains(path)) {
            Some(path) => Self::Copy(path),
            None if text.is_absolute() => Self::Unchanged(text),
            None => Self::Outside(link.ancestors().nth(levels + 1).unwrap_or("/".as_ref()).join(rest)),
        })
    }
}

/// The text of a link at `link` that leads to `target`. Both are relative to the same directory.
pub(crate) fn relative(link: &Path, target: &Path) -> PathBuf {
    let parents = repeat_n(Component::ParentDir, link.components().count().saturating_sub(1));
    let text: PathBuf = parents.chain(target.components()).collect();
    if text.as_os_str().is_empty() { ".".into() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

    #[test]
    fn a_link_leads_to_the_copy_or_to_the_original() {
        let scratch = tempfile::tempdir().unwrap();
        let top = scratch.path().canonicalize().unwrap();
        let source = top.join("project");
        fs::create_dir_all(source.join("lib")).unwrap();
        fs::write(source.join("lib/a.py"), "").unwrap();
        fs::write(source.join("ignored"), "").unwrap();
        symlink(".", source.join("self")).unwrap();
        let tree =
            Worktree { files: vec!["lib/a.py".into()], dirs: vec!["lib".into()], ..Worktree::default() };
        let absolute = |path: &str| source.join(path).display().to_string();
        let cases = [
            ("lib/link", "./a.py".into(), Target::Unchanged("./a.py".into())),
            ("lib/link", "../missing".into(), Target::Unchanged("../missing".into())),
            ("link", "../data".into(), Target::Outside(top.join("data"))),
            ("lib/link", "./../../data/set".into(), Target::Outside(top.join("data/set"))),
            ("link", "self/..".into(), Target::Outside(source.join("self/.."))),
            ("link", "../".repeat(100) + "data", Target::Outside("/data".into())),
            ("link", "../project/lib".into(), Target::Copy("lib".into())),
            ("link", absolute("lib/a.py"), Target::Copy("lib/a.py".into())),
            ("lib/link", absolute(""), Target::Copy("".into())),
            ("link", absolute("ignored"), Target::Unchanged(source.join("ignored"))),
            ("link", "../project/link".into(), Target::Outside(source.join("link"))),
        ];
        for (name, text, expected) in cases {
            symlink(&text, source.join(name)).unwrap();
            assert_eq!(Target::of(&source, name.as_ref(), &tree).unwrap(), expected, "{name} -> {text}");
            fs::remove_file(source.join(name)).unwrap();
        }
        assert_eq!(relative("a/b/link".as_ref(), "c".as_ref()), Path::new("../../c"));
        assert_eq!(relative("link".as_ref(), "".as_ref()), Path::new("."));
    }
}

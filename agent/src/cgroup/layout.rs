//! Parser for the location of this process in the cgroup hierarchies, as `/proc` reports it.

use firefly_mountinfo::MountEntry;
use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path, PathBuf};

/// This process's cgroup directory in each hierarchy.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct OwnCgroups {
    /// cgroup v2: the mount point, and this process's directory under it.
    pub(crate) unified: Option<(PathBuf, PathBuf)>,
    /// cgroup v1, by controller.
    pub(crate) by_controller: BTreeMap<String, PathBuf>,
}

impl OwnCgroups {
    /// Reads `/proc/self/cgroup` and the mount table.
    pub(crate) fn read() -> io::Result<Self> {
        Ok(Self::parse(&std::fs::read_to_string("/proc/self/cgroup")?, &firefly_mountinfo::read()?))
    }

    fn parse(groups: &str, mounts: &[MountEntry]) -> Self {
        let mut own = Self::default();
        for mount in mounts.iter().filter_map(Mount::of) {
            for line in groups.lines() {
                let mut parts = line.splitn(3, ':').skip(1);
                let (Some(controllers), Some(path)) = (parts.next(), parts.next()) else { continue };
                let Some(dir) = mount.dir(path) else { continue };
                match mount.controllers {
                    None if controllers.is_empty() => own.unified = Some((mount.point.into(), dir)),
                    Some(here) => {
                        let both =
                            here.split(',').filter(|name| controllers.split(',').any(|other| other == *name));
                        own.by_controller.extend(both.map(|name| (name.to_owned(), dir.clone())));
                    }
                    None => {}
                }
            }
        }
        own
    }
}

struct Mount<'a> {
    /// The cgroup at the root of the mount.
    root: &'a Path,
    point: &'a Path,
    /// The mount options, which include the controllers. `None` for cgroup v2.
    controllers: Option<&'a str>,
}

impl<'a> Mount<'a> {
    fn of(entry: &'a MountEntry) -> Option<Self> {
        let controllers = match entry.fs_type.as_str() {
            "cgroup2" => None,
            "cgroup" => Some(entry.fs_options.as_str()),
            _ => return None,
        };
        Some(Self { root: &entry.root, point: &entry.mountpoint, controllers })
    }

    /// The directory of a cgroup under this mount, or `None` if the cgroup is outside it.
    fn dir(&self, path: &str) -> Option<PathBuf> {
        let below = Path::new(path).strip_prefix(self.root).ok()?;
        let is_inside = below.components().all(|part| matches!(part, Component::Normal(_)));
        is_inside.then(|| self.point.components().chain(below.components()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const V1_MOUNTS: &str = "33 32 0:30 / /sys/fs/cgroup/cpu,cpuacct rw,relatime - cgroup cgroup rw,cpu,cpuacct\n\
                       36 32 0:33 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
                       41 32 0:38 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n\
                       42 32 0:39 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                       25 1 0:22 / / rw - ext4 /dev/vda rw\n";

    #[test]
    fn finds_own_cgroup_in_each_hierarchy() {
        let groups = "4:memory:/jobs/x\n3:cpu,cpuacct:/\n2:name=systemd:/a\n0::/b\n";
        let own = OwnCgroups::parse(groups, &firefly_mountinfo::parse(V1_MOUNTS.as_bytes()));
        let dir = |name: &str| own.by_controller.get(name).map(|path| path.to_str().unwrap());
        assert_eq!(dir("memory"), Some("/sys/fs/cgroup/memory/jobs/x"));
        assert_eq!(dir("cpu"), Some("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(dir("pids"), None);
        let unified = ("/sys/fs/cgroup/unified".into(), "/sys/fs/cgroup/unified/b".into());
        assert_eq!(own.unified, Some(unified));
    }

    #[test]
    fn ignores_cgroups_outside_a_containers_mount() {
        let mounts = "9 8 0:1 /docker/c1 /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let mounts = firefly_mountinfo::parse(mounts.as_bytes());
        let own = |groups| OwnCgroups::parse(groups, &mounts).by_controller.remove("memory");
        assert_eq!(own("4:memory:/docker/c1"), Some("/sys/fs/cgroup/memory".into()));
        assert_eq!(own("4:memory:/docker/c1/a"), Some("/sys/fs/cgroup/memory/a".into()));
        assert_eq!(own("4:memory:/docker/c2"), None);
        assert_eq!(own("4:memory:/docker/c1/../c2"), None);
    }

    proptest! {
        #[test]
        fn arbitrary_text_never_escapes_the_mount(groups in "[0-9:a,/. \n-]{0,60}", mounts in "([0-9]|cgroup2?|[ /a.-]|\n|rw,a){0,40}") {
            let own = OwnCgroups::parse(&groups, &firefly_mountinfo::parse(mounts.as_bytes()));
            for dir in own.by_controller.values() {
                prop_assert!(!dir.components().any(|part| part == Component::ParentDir));
            }
        }
    }
}

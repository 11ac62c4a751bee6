//! `ff fs put` and `get`, and the Rust API below them.

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually, ff, ran};
use fs3_client::path::ACL_XATTR;
use fs3_client::{Credentials, SetAttr};
use fs3_vfs::copy::{self, Request};
use fs3_vfs::{Replace, Vfs};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tokio::runtime::Runtime;

const MIB: u64 = 1 << 20;

pub(crate) fn small_cluster() -> Cluster {
    Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() })
}

pub(crate) fn contents(seed: u64, bytes: u64) -> Vec<u8> {
    let mut data = vec![0; bytes as usize];
    rand::Rng::fill_bytes(&mut <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(seed), &mut data);
    data
}

/// Files of inline and chunked sizes in five directories.
pub(crate) fn make_tree(root: &Path, files: u64) {
    for n in 0..files {
        let path = root.join(format!("d{}/sub/f{n}", n % 5));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents(n, if n == 7 { 3 * MIB + 1 } else { n * 997 % 40_000 })).unwrap();
    }
}

/// The mode, a file's mtime, and the contents or the link's target.
type Entry = (u32, (i64, i64), Vec<u8>);

fn snapshot(root: &Path) -> BTreeMap<PathBuf, Entry> {
    let (mut found, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let metadata = path.symlink_metadata().unwrap();
        let (mtime, data) = if metadata.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            Default::default()
        } else if metadata.is_symlink() {
            ((0, 0), fs::read_link(&path).unwrap().as_os_str().as_bytes().to_vec())
        } else {
            ((metadata.mtime(), metadata.mtime_nsec()), fs::read(&path).unwrap())
        };
        found.insert(path.strip_prefix(root).unwrap().to_owned(), (metadata.mode(), mtime, data));
    }
    found
}

#[track_caller]
pub(crate) fn assert_same_tree(one: &Path, other: &Path) {
    let (one, other) = (snapshot(one), snapshot(other));
    let differing: Vec<_> =
        one.keys().chain(other.keys()).filter(|path| one.get(*path) != other.get(*path)).collect();
    assert!(differing.is_empty(), "these differ: {differing:?}");
}

fn transfer(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json", "fs"], args].concat()).ok()).unwrap()
}

fn connect(cluster: &Cluster, runtime: &Runtime) -> Vfs {
    runtime.block_on(Vfs::connect(Some(cluster.local.state()), "test")).unwrap()
}

#[test]
fn a_tree_survives_a_round_trip_and_resuming_copies_only_changes() {
    let cluster = small_cluster();
    let (source, back) = (cluster.dir().join("source"), cluster.dir().join("back"));
    let (from, to) = (source.to_str().unwrap(), back.to_str().unwrap());
    make_tree(&source, 300);
    let latin = source.join(OsStr::from_bytes(b"gr\xf6\xdfe"));
    fs::create_dir(&latin).unwrap();
    fs::write(latin.join(OsStr::from_bytes(&[0xff; 255])), "long").unwrap();
    symlink(latin.file_name().unwrap(), source.join("link")).unwrap();
    fs::create_dir(source.join("empty")).unwrap();
    fs::set_permissions(source.join("d0/sub/f5"), Permissions::from_mode(0o400)).unwrap();
    fs::set_permissions(source.join("empty"), Permissions::from_mode(0o555)).unwrap();

    assert_eq!(transfer(&cluster, &["put", "-r", from, "/tree"])["files"], 301);
    assert_eq!(transfer(&cluster, &["get", "-r", "/tree", to])["files"], 301);
    assert_same_tree(&source, &back);

    fs::write(source.join("d1/sub/f1"), contents(1000, 997)).unwrap();
    cluster.ff(&["fs", "put", "-r", "--resume", from, "/tree"]).fails(2, "pass -T");
    for args in [["put", "-rT", "--resume", from, "/tree"], ["get", "-rT", "--resume", "/tree", to]] {
        let summary = transfer(&cluster, &args);
        assert_eq!([&summary["files"], &summary["bytes"], &summary["skipped_files"]], [1, 997, 300]);
    }
    assert_same_tree(&source, &back);
    assert_eq!(transfer(&cluster, &["put", "-rT", from, "/tree"])["files"], 301);

    // As with `cp`, a final dot stands for the contents.
    transfer(&cluster, &["put", "-r", &format!("{from}/d1/."), "/tree/d2"]);
    transfer(&cluster, &["get", "-r", "/tree/d2/./", &format!("{to}/d3")]);
    assert_eq!(fs::read(back.join("d3/sub/f1")).unwrap(), contents(1000, 997));

    cluster.ff(&["fs", "put", from, "/other"]).fails(1, "use -r");
    cluster.ff(&["fs", "put", "-rT", from, "/tree/d1/sub/f1"]).fails(1, "not a directory");
    cluster.ff(&["fs", "put", &format!("{from}/d1/sub/f1"), "/absent/"]).fails(1, "not a directory");
    cluster.ff(&["fs", "get", "/tree/d1/sub/f1", "/tree/d1/sub/f1", to]).fails(1, "same name");
    assert!(Command::new("mkfifo").arg(source.join("fifo")).status().unwrap().success());
    cluster.ff(&["fs", "put", "-r", from, "/other"]).fails(1, "not a regular file");
    cluster.ff(&["fs", "stat", "/other"]).fails(1, "no such file");
}

#[test]
fn a_killed_put_leaves_only_complete_files_and_resumes() {
    let cluster = small_cluster();
    let runtime = Runtime::new().unwrap();
    let fs = connect(&cluster, &runtime);
    let [source, partial, back] = ["source", "partial", "back"].map(|name| cluster.dir().join(name));
    make_tree(&source, 600);
    let mut put = Command::new(ff());
    put.arg("--state").arg(cluster.local.state()).args(["fs", "put", "-r"]).arg(&source).arg("/tree");
    let mut child = put.stdout(Stdio::null()).spawn().unwrap();
    eventually("the first files are complete", || {
        let listings = (0..5).filter_map(|n| runtime.block_on(fs.read_dir(format!("/tree/d{n}/sub"))).ok());
        listings.flatten().any(|entry| entry.name.as_bytes().starts_with(b"f"))
    });
    child.kill().unwrap();
    child.wait().unwrap();

    put.args(["-T", "--resume"]);
    transfer(&cluster, &["get", "-r", "/tree", partial.to_str().unwrap()]);
    let expected = snapshot(&source);
    for (path, file) in snapshot(&partial) {
        let is_partial = path.file_name().is_some_and(|name| name.as_bytes().starts_with(b".ff-part-"));
        assert!(is_partial || expected[&path] == file, "{path:?} is incomplete");
    }
    put.stdout(Stdio::piped());
    assert!(ran(put).ok().contains("already copied"));
    transfer(&cluster, &["get", "-r", "/tree", back.to_str().unwrap()]);
    assert_same_tree(&source, &back);
}

/// Abandons a copy without cleanup once it has transferred 66 MiB.
fn interrupt(cluster: &Cluster, is_put: bool, from: &Path, to: &Path) {
    let runtime = Runtime::new().unwrap();
    let fs = connect(cluster, &runtime);
    let request = Request { paths: vec![(from.to_owned(), to.to_owned())], resume: false };
    let reached = tokio::sync::Notify::new();
    let progress = |done, _| {
        if done >= 66 * MIB {
            reached.notify_one();
        }
    };
    runtime.block_on(async {
        let copy = async {
            if is_put {
                copy::put(&fs, &request, &progress).await
            } else {
                copy::get(&fs, &request, &progress).await
            }
        };
        tokio::select! {
            biased;
            () = reached.notified() => {}
            copied = copy => panic!("the copy was not interrupted: {copied:?}"),
        }
        fs.shutdown().await.unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn slow_a_large_file_resumes_at_its_last_sync_unless_the_source_has_changed() {
    let cluster = small_cluster();
    let [source, back] = ["source", "back"].map(|name| cluster.dir().join(name));
    let (from, to) = (source.join("large"), back.join("large"));
    [&source, &back].iter().for_each(|directory| fs::create_dir(directory).unwrap());
    fs::write(&from, contents(1, 72 * MIB)).unwrap();
    let put = ["put", "--resume", from.to_str().unwrap(), "/large"];
    let get = ["get", "--resume", "/large", to.to_str().unwrap()];

    interrupt(&cluster, true, &from, Path::new("/large"));
    cluster.ff(&["fs", "stat", "/large"]).fails(1, "no such file");
    assert_eq!(transfer(&cluster, &put)["bytes"], 8 * MIB);
    interrupt(&cluster, false, Path::new("/large"), &to);
    assert!(!to.exists());
    assert_eq!(transfer(&cluster, &get)["bytes"], 8 * MIB);
    assert_same_tree(&source, &back);

    // The change keeps the size and the modification time.
    cluster.ff(&["fs", "rm", "/large"]).ok();
    interrupt(&cluster, true, &from, Path::new("/large"));
    let file = File::options().write(true).open(&from).unwrap();
    let mtime = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"changed", 0).and_then(|()| file.set_modified(mtime)).unwrap();
    assert_eq!(transfer(&cluster, &put)["bytes"], 72 * MIB);
    assert!(!cluster.ff(&["fs", "ls", "/"]).ok().contains(".ff-part-"));
    transfer(&cluster, &["get", "/large", to.to_str().unwrap()]);
    assert_same_tree(&source, &back);
}

#[test]
fn the_library_works_by_path_and_checks_permissions() {
    let cluster = small_cluster();
    let runtime = Runtime::new().unwrap();
    let (fs, other) = (connect(&cluster, &runtime), connect(&cluster, &runtime));
    runtime.block_on(async {
        let directory = Path::new(OsStr::from_bytes(b"/a/\xff"));
        fs.create_dir_all(directory, 0o755).await.unwrap();
        fs.symlink(directory, "/link").await.unwrap();
        fs.write("/link/file", b"old").await.unwrap();
        let new = fs.create("link/../../link/file", Replace::Yes).await.unwrap();
        new.write_at(0, b"new").await.unwrap();
        assert_eq!(other.read(directory.join("file")).await.unwrap(), b"old");
        new.commit().await.unwrap();
        assert_eq!(other.read("/link/file").await.unwrap(), b"new");

        fs.set_mode("/link/file", 0o600).await.unwrap();
        let stranger = Vfs::new(fs.client().clone(), Credentials::user(54_321, 54_321));
        assert_eq!(stranger.read("/link/file").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(stranger.write("/link/file", b"").await.unwrap_err().kind(), ErrorKind::PermissionDenied);

        let source = cluster.dir().join("growing");
        std::fs::write(&source, "one").unwrap();
        let request = Request { paths: vec![(source.clone(), "/link/file".into())], resume: false };
        let grow = |done, _| {
            if done > 0 {
                std::fs::write(&source, "one two").unwrap();
            }
        };
        let error = copy::put(&fs, &request, &grow).await.unwrap_err();
        assert!(error.to_string().contains("changed during the copy"), "{error}");
        assert_eq!(other.read("/link/file").await.unwrap(), b"new");
        assert_eq!(other.read_dir("/link").await.unwrap().len(), 1);

        fs.remove_all("/a").await.unwrap();
        let error = other.read("/link/file").await.unwrap_err();
        assert_eq!(error.to_string(), "cannot open /link/file: no such file or directory");
    });
}

#[test]
fn a_copy_without_the_group_or_the_acl_of_its_source_admits_nobody_else() {
    let (cluster, runtime) = (small_cluster(), Runtime::new().unwrap());
    let client = connect(&cluster, &runtime).client().clone();
    let ann = Vfs::new(client.clone(), Credentials { umask: 0, ..Credentials::user(4001, 4001) });
    let root = Vfs::new(client.clone(), Credentials { umask: 0, ..Credentials::ROOT });
    // Everybody may read, except for user 4002.
    let entries =
        [(1u16, 6u16, u32::MAX), (2, 0, 4002), (4, 4, u32::MAX), (16, 4, u32::MAX), (32, 4, u32::MAX)];
    let entries = entries
        .map(|(tag, rights, id)| [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat());
    let acl = [2u32.to_le_bytes().to_vec(), entries.concat()].concat();
    let (source, copy) = (cluster.dir().join("source"), cluster.dir().join("copy"));
    fs::create_dir_all(source.join("directory")).unwrap();
    let modes = [("group", 0o660), ("public", 0o664), ("directory", 0o750)];
    for (name, mode) in modes {
        fs::write(source.join(name), "").ok();
        fs::set_permissions(source.join(name), Permissions::from_mode(mode)).unwrap();
    }
    runtime.block_on(async {
        for (directory, mode, expected) in
            [("/plain", 0o777, [0o600, 0o644, 0o700]), ("/team", 0o2777, [0o660, 0o664, 0o750])]
        {
            root.create_dir(directory, 0o777).await.unwrap();
            root.set_mode(directory, mode).await.unwrap();
            let paths = vec![(source.clone(), format!("{directory}/new").into())];
            copy::put(&ann, &Request { paths, resume: false }, &|_, _| ()).await.unwrap();
            for ((name, _), expected) in modes.into_iter().zip(expected) {
                let found = ann.metadata(format!("{directory}/new/{name}")).await.unwrap().mode;
                assert_eq!(found & 0o777, expected, "{directory} {name}");
            }
        }
        let public = Path::new("/plain/new/public");
        let id = ann.metadata(public).await.unwrap().inode;
        client.setxattr(ann.credentials(), id, ACL_XATTR, &acl, 0).await.unwrap();
        let request =
            |from: &Path, to: &Path| Request { paths: vec![(from.into(), to.into())], resume: false };
        copy::get(&ann, &request(public, &copy), &|_, _| ()).await.unwrap();
        assert_eq!(copy.metadata().unwrap().mode() & 0o777, 0o600);
        copy::put(&ann, &request(&source.join("public"), public), &|_, _| ()).await.unwrap();
        assert_eq!(ann.metadata(public).await.unwrap().mode & 0o777, 0o600);
    });
}

#[test]
fn a_move_into_a_quota_keeps_the_group_or_changes_nothing() {
    let cluster = small_cluster();
    let runtime = Runtime::new().unwrap();
    let client = connect(&cluster, &runtime).client().clone();
    let root = Vfs::new(client.clone(), Credentials::ROOT);
    let ann = Vfs::new(client.clone(), Credentials { groups: vec![77], ..Credentials::user(4001, 4001) });
    runtime.block_on(async {
        for directory in ["/from", "/team"] {
            root.create_dir(directory, 0o777).await.unwrap();
        }
        for (directory, files) in [("small", 1), ("large", 9)] {
            ann.create_dir(format!("/from/{directory}"), 0o755).await.unwrap();
            for file in 0..files {
                ann.write(format!("/from/{directory}/{file}"), b"x").await.unwrap();
            }
        }
        let change = SetAttr { gid: Some(77), mode: Some(0o640), ..SetAttr::default() };
        let id = ann.metadata("/from/small/0").await.unwrap().inode;
        client.setattr(ann.credentials(), id, &change).await.unwrap();
    });
    cluster.ff(&["fs", "quota", "set", "/team", "--files", "8", "--wait"]).ok();
    runtime.block_on(async {
        copy::rename_or_copy(&ann, "/from/small".as_ref(), "/team/small".as_ref()).await.unwrap();
        let moved = ann.metadata("/team/small/0").await.unwrap();
        assert_eq!((moved.gid, moved.mode), (77, 0o640));
        let refused = copy::rename_or_copy(&ann, "/from/large".as_ref(), "/team/large".as_ref()).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::QuotaExceeded);
        for (directory, entries) in [("/team", 1), ("/from", 1), ("/from/large", 9)] {
            assert_eq!(ann.read_dir(directory).await.unwrap().len(), entries, "{directory}");
        }
    });
}

#[test]
fn overwriting_needs_write_permission_and_keeps_the_identity_of_the_file() {
    let cluster = small_cluster();
    let runtime = Runtime::new().unwrap();
    let client = connect(&cluster, &runtime).client().clone();
    let [root, ann] = [0, 4001].map(|id| Vfs::new(client.clone(), Credentials::user(id, id)));
    let overwrite = async |fs: &Vfs, path: &str, contents: &[u8]| {
        let file = fs.overwrite(path).await?;
        file.write_at(0, contents).await?;
        file.commit().await
    };
    let of_bob = async |path: &str, mode| {
        root.write(path, b"old contents").await.unwrap();
        let id = root.metadata(path).await.unwrap().inode;
        let change = SetAttr { uid: Some(4002), gid: Some(4002), mode: Some(mode), ..SetAttr::default() };
        client.setattr(&Credentials::ROOT, id, &change).await.unwrap();
        id
    };
    runtime.block_on(async {
        for (directory, mode) in [("/open", 0o777), ("/sticky", 0o1777), ("/closed", 0o755)] {
            root.create_dir(directory, mode).await.unwrap();
            let (protected, shared) = (format!("{directory}/protected"), format!("{directory}/shared"));
            of_bob(&protected, 0o644).await;
            let source = cluster.dir().join("source");
            std::fs::write(&source, "new").unwrap();
            let request = Request { paths: vec![(source, protected.clone().into())], resume: false };
            for refused in [
                overwrite(&ann, &protected, b"new").await,
                ann.write(&protected, b"new").await,
                copy::put(&ann, &request, &|_, _| ()).await.map(drop),
            ] {
                assert_eq!(refused.unwrap_err().kind(), ErrorKind::PermissionDenied, "{directory}");
            }
            assert_eq!(root.read(&protected).await.unwrap(), b"old contents");

            of_bob(&shared, 0o666).await;
            for (fs, contents) in [(&ann, &b"ann"[..]), (&root, b"root")] {
                overwrite(fs, &shared, contents).await.unwrap();
                let now = root.metadata(&shared).await.unwrap();
                assert_eq!((now.uid, now.gid, now.mode), (4002, 4002, 0o666), "{directory}");
                assert_eq!(root.read(&shared).await.unwrap(), contents);
            }
            assert_eq!(root.read_dir(directory).await.unwrap().len(), 2);
        }

        // Only this ACL lets Ann write: the owner, user 4001, the group, the mask and others.
        let entries =
            [(1u16, 6u16, u32::MAX), (2, 6, 4001), (4, 0, u32::MAX), (16, 6, u32::MAX), (32, 0, u32::MAX)];
        let entries = entries.map(|(tag, rights, id)| {
            [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
        });
        let acl = [2u32.to_le_bytes().to_vec(), entries.concat()].concat();
        client
            .setxattr(&Credentials::ROOT, of_bob("/open/acl", 0o600).await, ACL_XATTR, &acl, 0)
            .await
            .unwrap();
        for fs in [&root, &ann] {
            overwrite(fs, "/open/acl", b"new").await.unwrap();
            let id = root.metadata("/open/acl").await.unwrap().inode;
            assert_eq!(client.getxattr(&Credentials::ROOT, id, ACL_XATTR).await.unwrap(), acl);
        }

        client
            .link(&Credentials::ROOT, of_bob("/first", 0o644).await, fs3_client::ROOT, b"second")
            .await
            .unwrap();
        overwrite(&root, "/first", b"both").await.unwrap();
        assert_eq!(root.read("/second").await.unwrap(), b"both");

        ann.symlink("/first", "/sticky/trap").await.unwrap();
        let redirected = overwrite(&root, "/sticky/trap", b"").await;
        assert_eq!(redirected.unwrap_err().kind(), ErrorKind::PermissionDenied);
    });
}

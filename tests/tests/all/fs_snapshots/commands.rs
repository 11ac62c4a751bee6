//! `ff fs snapshot`, and access to snapshots without a mount.

use super::{ANN, shell, snapshot, try_shell};
use firefly_tests::member::Members;
use firefly_tests::{Cluster, ff};
use fs3_mount::MountProcess;
use fs3_vfs::{Replace, Vfs};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

fn json(cluster: &Cluster, arguments: &str) -> Value {
    serde_json::from_str(&snapshot(cluster, &format!("{arguments} --json")).ok()).unwrap()
}

/// One field of each element of an array.
fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

pub(super) fn the_library_follows_the_same_rules(cluster: &Cluster, p: &Path) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let fs = Vfs::connect(Some(cluster.local.state()), "test").await.unwrap();
        assert_eq!(fs.read("/p/.snapshots/one/a/b/link").await.unwrap(), b"1\n");
        assert_eq!(fs.read("/p/a/.snapshots/one/../two/hard").await.unwrap(), b"2\n");
        assert_eq!(fs.read("/p/a/.snapshots/one/../../hard").await.unwrap(), b"3\n");
        assert!(fs.read_dir("/p").await.unwrap().iter().all(|entry| entry.name != ".snapshots"));
        for path in [".snapshots/one/f", ".snapshots/one/a"] {
            let inode = fs.metadata(Path::new("/p").join(path)).await.unwrap().inode;
            assert_eq!(inode, fs::metadata(p.join(path)).unwrap().ino());
        }
        for refused in [
            fs.write("/p/.snapshots/one/f", b"").await,
            fs.create_dir_all("/p/.snapshots/three/a", 0o755).await,
            fs.set_mode("/p/.snapshots/one/f", 0o777).await,
            fs.remove_all("/p/.snapshots").await,
            fs.remove_all("/p/.snapshots/one").await,
            fs.rename("/p/.snapshots/one/f", "/p/new", Replace::Yes).await,
        ] {
            assert_eq!(refused.unwrap_err().errno(), libc::EROFS);
        }
        fs.shutdown().await.unwrap();
    });
    cluster.ff(&["fs", "clone", "/p/.snapshots/one", "/p/clone"]).ok();
    shell(p, "diff -r .snapshots/one clone; rm -r clone");
}

pub(super) fn users_and_keys_see_no_more_than_before(cluster: &Cluster, p: &Path) {
    try_shell(ANN, p, "cat .snapshots/one/f .snapshots/one/private/file").fails(1, "Permission denied");
    let members = Members::of(cluster);
    members.ff(ANN, &["fs", "snapshot", "create", "/p", "mine"]).fails(1, "another user's directory");
    members.ff(ANN, &["fs", "snapshot", "delete", "/p", "one"]).fails(1, "another user's snapshot");
    members.ff(ANN, &["fs", "snapshot", "versions", "/p/private/file"]).fails(1, "permission denied");

    let state = cluster.dir().join("key");
    fs::create_dir(&state).unwrap();
    fs::copy(cluster.local.state().join("cluster.toml"), state.join("cluster.toml")).unwrap();
    fs::write(state.join("secret"), cluster.ff(&["fs", "key", "create", "a", "--path", "/p/a"]).ok())
        .unwrap();
    shell(&state, "chmod 600 secret");
    let mount = MountProcess::start(&ff(), &state, &state.join("mnt")).unwrap();
    let p = mount.mountpoint().join("p");
    assert_eq!(
        shell(&p, "cd a/.snapshots; ls; ls one; cat one/hard two/b/same"),
        "one\ntwo\nb\nhard\n1\nsame\n"
    );
    shell(&p, "test ! -e .snapshots/one/f; test ! -e a/.snapshots/one/b/link");
    let versions = members.ff_in(0, &state, &["fs", "snapshot", "versions", "/p/a/hard"]).ok();
    assert!(versions.contains("one") && versions.contains("two"), "{versions}");
}

pub(super) fn diff_versions_and_restore(cluster: &Cluster, mount: &Path) {
    shell(
        mount,
        "mkdir -p q/dir/sub q/gone/deep; cd q; chmod 700 gone
         for name in edited saved moved dir/inner dir/sub/kept gone/deep/file; do echo old >$name; done",
    );
    snapshot(cluster, "create /q old --protect").ok();
    snapshot(cluster, "create /q old").fails(1, "already has a snapshot named");
    snapshot(cluster, "create /q again").ok();
    shell(
        mount,
        "cd q; echo new >edited; echo new >tmp; mv tmp saved; mkdir added; mv moved added; mv dir renamed
         echo new >renamed/inner; rm -r gone",
    );
    snapshot(cluster, "create /q new").ok();
    let common = "R dir/ -> renamed/\nM renamed/inner\nM saved\n";
    assert_eq!(
        snapshot(cluster, "diff /q old new").ok(),
        format!("M ./\nA added/\nM edited\nD gone/\nD moved\n{common}")
    );
    assert_eq!(
        snapshot(cluster, "diff -r /q new old").ok(),
        "M ./\nD added/\nR renamed/ -> dir/\nM dir/inner\nM edited\nA gone/\nA gone/deep/\nA gone/deep/file\n\
         R added/moved -> moved\nM saved\n"
    );
    assert_eq!(json(cluster, "diff /q old again"), json!([]));
    snapshot(cluster, "delete /q/renamed old").fails(1, "was taken of /q");

    let versions = json(cluster, "versions /q/edited");
    assert_eq!(column(&versions, "snapshots"), json!([["old", "again"], ["new"]]));
    assert_eq!(column(&versions, "current"), json!([false, true]));
    for path in ["/q/gone/deep/file", "/q/dir/inner"] {
        assert_eq!(
            column(&json(cluster, &format!("versions {path}")), "snapshots"),
            json!([["old", "again"]])
        );
    }
    // The inner snapshot keeps its name, also on a path through a symbolic link.
    shell(mount, "ln -s renamed/sub q/link");
    snapshot(cluster, "create /q/renamed old").ok();
    let names = &json(cluster, "versions /q/link/kept")[0]["snapshots"];
    assert!(names[0].as_str().unwrap().starts_with("old@") && names[3] == "old", "{names}");
    snapshot(cluster, "delete /q/renamed old").ok();
    snapshot(cluster, "versions /q/never").fails(1, "no snapshot has it");

    assert_eq!(json(cluster, "restore /q/edited old")["path"], "/q/edited.restored-old");
    assert_eq!(json(cluster, "restore /q/edited old")["path"], "/q/edited.restored-old.2");
    assert_eq!(json(cluster, "restore /q/saved old --in-place")["kept"], "/q/saved.before-restore");
    snapshot(cluster, "restore /q/edited old --to /q/saved").fails(1, "already exists");
    snapshot(cluster, "restore /q/gone/deep/file new").fails(1, "does not have this path");
    snapshot(cluster, "restore /q/gone/deep/file old").ok();
    let restored =
        "cd q; cat edited edited.restored-old saved saved.before-restore gone/deep/file; stat -c %a gone";
    assert_eq!(shell(mount, restored), "new\nold\nold\nnew\nold\n700\n");

    shell(mount, "mv q r");
    assert_eq!(column(&json(cluster, "list /r/added"), "current_path"), json!(["/r"]));
    assert_eq!(json(cluster, "restore /r/dir old --to /dir")["names"], 4);
    shell(mount, "rm -r r");
    let listed = json(cluster, "list /q");
    assert_eq!(column(&listed, "protected"), json!([true, false, false]));
    assert_eq!(column(&listed, "current_path"), json!([null, null, null]));
    assert_eq!(json(cluster, "restore /q old")["path"], "/q");
    assert_eq!(shell(mount, "cat q/gone/deep/file dir/inner"), "old\nold\n");
    snapshot(cluster, "delete /q old --force").fails(1, "it is protected");
    snapshot(cluster, "unprotect /q old").ok();
    snapshot(cluster, "delete /q old").ok();
    snapshot(cluster, "delete /q old").fails(1, "has no snapshot named");
}

//! The `.snapshots` directories of a mount.

use super::{shell, snapshot, try_shell};
use firefly_tests::{Cluster, eventually};
use fs3_client::Credentials;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{DirEntryExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

/// Creates /p with the snapshots `one` and `two`. The file `f` differs in both, and in the live tree.
pub(super) fn populate(cluster: &Cluster, here: &Path, there: &Path) {
    shell(
        here,
        "mkdir -p p/a/b p/private p/cache; cd p; seq 400000 >big; cp /bin/true program; echo same >a/b/same
         ln -s ../../f a/b/link; echo secret >private/file; chmod 700 private; echo 1 >f; ln f a/hard",
    );
    // The other node has the whole directory in its caches.
    shell(there, "ls -lR p; test ! -e p/.snapshots");
    snapshot(cluster, "create /p one --exclude cache").ok();
    shell(
        there,
        "test ! -e p/.snapshots/two; test ! -e p/.snapshots/one/cache; test ! -e p/cache/.snapshots",
    );
    // With the same size and time, only the change time tells the versions apart.
    shell(here, "echo 2 >p/f; touch -r p/.snapshots/one/f p/f");
    snapshot(cluster, "create /p two --exclude cache").ok();
    shell(here, "echo 3 >p/f; printf X | dd of=p/big conv=notrunc");
    let seen = shell(
        there,
        "cd p; ls .snapshots; cat .snapshots/one/f a/.snapshots/two/hard a/.snapshots/one/../two/hard f",
    );
    assert_eq!(seen, "one\ntwo\n1\n2\n2\n3\n");
}

pub(super) fn programs_tell_versions_apart(cluster: &Cluster, p: &Path) {
    let inode = |path: &str| fs::metadata(p.join(path)).unwrap().ino();
    assert_eq!(inode(".snapshots/one/big"), inode(".snapshots/two/big"));
    assert_ne!(inode(".snapshots/one/a/b/same"), inode("a/b/same"));
    assert_ne!(inode(".snapshots/one/a"), inode(".snapshots/two/a"));
    for dir in [".snapshots", ".snapshots/one", "a/.snapshots/two"] {
        for entry in fs::read_dir(p.join(dir)).unwrap().map(Result::unwrap) {
            assert_eq!(entry.ino(), entry.metadata().unwrap().ino(), "{entry:?}");
        }
    }
    try_shell(0, p, "cmp .snapshots/one/f .snapshots/two/f").fails(1, "cmp");
    let differing = shell(p, "cd .snapshots; diff -rq --no-dereference one two | cut -d' ' -f2");
    assert_eq!(differing, "one/a/hard\none/f\n");
    assert_eq!(shell(p, "(ls -AR; find; du -a; tar c . | tar t) | grep -c snapshots || true"), "0\n");
    assert_eq!(shell(p, "find .snapshots -name same | sort; du -s .snapshots >&2").lines().count(), 2);
    let copies = format!(
        "out={}; mkdir $out $out/tar; cp -a .snapshots $out/cp; rsync -aH .snapshots/ $out/rsync
         tar cC .snapshots . | tar xC $out/tar
         for copy in $out/*; do
             diff -r .snapshots $copy; test $copy/one/f -ef $copy/one/a/hard; cat $copy/one/f $copy/two/f
         done",
        cluster.dir().join("copies").display()
    );
    assert_eq!(shell(p, &copies), "1\n2\n".repeat(3));
    shell(p, "cp .snapshots/one/big clone; seq 400000 | cmp - clone; cp .snapshots/one/a/b/same a/b/same");
    assert!(cluster.ff(&["fs", "stat", "/p/clone"]).ok().contains("shared  3 chunks"));
    shell(p, "rm -r clone private; test -e .snapshots/one/private/file");
}

pub(super) fn changes_are_refused(p: &Path) {
    for change in [
        "echo >>one/f",
        "truncate -s0 one/f",
        "touch one/f",
        "touch one/new",
        "chmod 777 one/a",
        "mkdir three",
        "ln -s f one/new",
        "ln one/f ../new",
        "ln ../f one/new",
        "mv ../f one/f",
        "mv one/f ../new",
        "rm -r one",
        "rmdir ../.snapshots",
        "mv ../.snapshots ../new",
    ] {
        let refused = try_shell(0, &p.join(".snapshots"), change);
        assert!(refused.code != 0 && refused.err.contains("Read-only file system"), "{}", refused.err);
    }
}

pub(super) fn every_kind_of_read_works(here: &Path, there: &Path) {
    let path = there.join(".snapshots/one/big");
    let expected = shell(there, "seq 400000").into_bytes();
    assert!(fs::read(&path).unwrap() == expected);
    let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(&path).unwrap();
    let mut bytes = [0; 4096];
    direct.read_exact_at(&mut bytes, 4096).unwrap();
    assert_eq!(bytes, expected[4096..8192]);
    let mut ring = fs3ring::Ring::open(&direct, 1, 4096).unwrap();
    ring.read(ring.add(&direct).unwrap(), 0, 0, 4096, 0).unwrap();
    ring.wait(1, None).unwrap();
    ring.copy(0, &mut bytes);
    assert_eq!((ring.take().unwrap().result, &bytes[..]), (4096, &expected[..4096]));
    // The loader maps the program.
    assert_eq!(shell(there, ".snapshots/one/program; cat .snapshots/one/a/b/link"), "1\n");
    direct.lock().unwrap();
    try_shell(0, here, "flock -n big true; flock -n .snapshots/one/big true").fails(1, "flock -n .snapshots");
}

pub(super) fn paths_are_cached(cluster: &Cluster, here: &Path, there: &Path) {
    let requests = firefly_tests::metadata_requests;
    shell(here, "mkdir many; cd many; for n in $(seq 50); do echo $n >$n; done");
    snapshot(cluster, "create /many s").ok();
    // Polls count too.
    for script in ["cd many/.snapshots/s; cat *", "cat many/.snapshots/s/*"] {
        eventually("reading 50 files needs fewer than 10 requests", || {
            let before = requests(there);
            assert_eq!(shell(there, script).lines().count(), 50);
            requests(there) - before < 10
        });
    }
}

pub(super) fn each_path_keeps_its_place(cluster: &Cluster, mount: &Path) {
    let paths = [".snapshots/one/a/b", "a/.snapshots/one/b", "a/b/.snapshots/one"]
        .map(|path| mount.join("p").join(path));
    let script = "while read line; do /bin/pwd; (cd -P ..; /bin/pwd); cat same; done 2>&1";
    let start = |dir| {
        let mut command = Command::new("sh");
        command.args(["-c", script]).current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.spawn().unwrap()
    };
    let mut shells = paths.each_ref().map(start);
    let mut check = || {
        shells.iter_mut().for_each(|shell| shell.stdin.as_mut().unwrap().write_all(b"\n\n\n").unwrap());
        for (shell, path) in shells.iter_mut().zip(&paths) {
            let lines = BufReader::new(shell.stdout.as_mut().unwrap()).lines().take(9);
            let expected = [path.to_str().unwrap(), path.parent().unwrap().to_str().unwrap(), "same"];
            assert_eq!(lines.map(Result::unwrap).collect::<Vec<_>>(), expected.repeat(3));
            assert_eq!(fs::read_dir(path).unwrap().count(), 2);
        }
    };
    check();
    let open = File::open(mount.join("p/.snapshots/two/big")).unwrap();
    assert!(cluster.ff(&["fs", "remount", mount.to_str().unwrap()]).ok().contains("was handed over"));
    check();
    let mut bytes = [0; 7];
    open.read_exact_at(&mut bytes, open.metadata().unwrap().len() - 7).unwrap();
    assert_eq!(&bytes, b"400000\n");
    shells.iter_mut().for_each(|shell| assert!(shell.wait().unwrap().success()));
}

pub(super) fn a_real_entry_wins(here: &Path, there: &Path) {
    // The files before it earn the directory a delegation.
    shell(
        here,
        "mkdir own; cd own; touch $(seq 40); mkdir .snapshots; echo own >.snapshots/file; cat .snapshots/file",
    );
    assert_eq!(shell(there, "cat own/.snapshots/file"), "own\n");
    try_shell(0, there, "tar cC own .snapshots | tar xC a").fails(2, "Read-only file system");
    shell(here, "mv -T own/.snapshots a/.snapshots");
    assert_eq!(shell(there, "ls a/.snapshots"), "file\n");
    assert_eq!(shell(here, "rm -r own a/.snapshots; ls a/.snapshots"), "one\ntwo\n");
}

pub(super) fn a_deleted_snapshot_is_never_read_again(cluster: &Cluster, here: &Path, there: &Path) {
    let path = there.join(".snapshots/one");
    let (file, dir) = (File::open(path.join("big")).unwrap(), File::open(path.join("a")).unwrap());
    assert_eq!(shell(there, "cat .snapshots/one/f"), "1\n");
    // The start of `ff` would outlast the cached path.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (fs, who) = (cluster.client().await, Credentials::ROOT);
        let id = fs.resolve(&who, b"/p/.snapshots/one", false).await.unwrap().snapshot_id;
        assert!(path.exists());
        fs.delete_snapshot(&who, id, false).await.unwrap();
        assert!(!path.exists());
    });
    snapshot(cluster, "create /p one").ok();
    for p in [here, there] {
        assert_eq!(shell(p, "cat .snapshots/one/f; head -c1 .snapshots/one/big"), "3\nX");
    }
    eventually("the open file is stale", || {
        let mut byte = [0];
        match file.read_exact_at(&mut byte, 0) {
            Ok(()) => assert_eq!(&byte, b"1"),
            Err(error) => return error.raw_os_error() == Some(libc::ESTALE),
        }
        false
    });
    eventually("the open directory is stale", || {
        dir.metadata().is_err_and(|error| error.raw_os_error() == Some(libc::ESTALE))
    });
    snapshot(cluster, "delete /p one").ok();
    snapshot(cluster, "delete /p two").ok();
    shell(there, "test ! -e .snapshots; mkdir .snapshots");
}

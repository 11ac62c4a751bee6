//! Path arguments of commands, as typed in a shell inside and outside mounts.

use firefly_local::Shape;
use firefly_tests::{Cluster, ff, ran};
use std::process::Command;

#[test]
fn commands_understand_paths_as_the_shell_does() {
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 0, ..Shape::default() };
    let [mut cluster, mut other] = [(); 2].map(|()| Cluster::start_shape(&shape));
    let (mount, foreign, outside) = (cluster.mount(), other.mount(), cluster.dir().to_owned());
    let search = format!("{}:{}", ff().parent().unwrap().display(), std::env::var("PATH").unwrap());
    let sh = |script: &str| {
        // The script's own mounts end with its namespace.
        let mut command = Command::new("unshare");
        command.args(["--mount", "bash", "-ec", script]).current_dir(&outside);
        command.env("PATH", &search).env("FIREFLY_STATE", cluster.local.state());
        command.env("M", &mount).env("FOREIGN", &foreign).env("OUT", &outside);
        ran(command)
    };
    let in_project = |script: &str| sh(&format!("cd $M/project; {script}"));
    sh("mkdir bind; ln -s $M/project link; cd $M; mkdir -p {.,project}/{runs,data} shared project/sub/deep
        echo root > data/f; echo own > project/data/f; echo shared > shared/f
        ln -s $M/project/data project/absolute; ln -s sub/deep project/relative; ln -s /etc project/out")
    .ok();

    let own = "./data/f ../project/data/f $M/project/data/f /project/data/f fs3://project/data/f absolute/f \
               relative/../../data/f $OUT/link/data/f";
    assert_eq!(in_project(&format!("ff fs cat {own}")).ok(), "own\n".repeat(8));
    assert_eq!(
        in_project("ff fs cat /data/f shared/f; cd ..; ff fs cat data/f").ok(),
        "root\nshared\nroot\n"
    );
    assert_eq!(sh("ff fs cat data/f ./data/f link/data/f").ok(), "root\nroot\nown\n");
    assert_eq!(sh("mount --bind $M/project bind; cd bind; ff fs cat ./data/f").ok(), "own\n");
    for (script, error) in [
        ("ff fs rm -r sub data", "both /project/data and /data"),
        ("ff fs rm -r ./shared", "/project/shared"),
        ("ff fs rm -r .", "does not name a directory entry"),
        ("ff fs rm -r missing/../data", "does not lead"),
        ("ff fs cat out/passwd", "does not lead"),
        ("mount -t tmpfs none sub; ff fs rm -r ./sub/deep", "does not lead"),
        ("mount --bind . $OUT/bind; cd $OUT/bind; ff fs rm -r ../data", "does not lead"),
        ("umount -l $M; ff fs rm -r ./data", "deleted or unmounted"),
        ("cd $FOREIGN; ff fs rm -r ./data", "another cluster"),
        ("ff fs rm -r $FOREIGN/data", "another cluster"),
    ] {
        in_project(script).fails(1, error);
    }

    in_project(
        "ff fs trash on .; ff fs quota set . --files 99; ff fs snapshot create . s --exclude $PWD/sub/deep
        test -e .snapshots/s/sub -a ! -e .snapshots/s/sub/deep -a ! -e ../.snapshots/s
        ff fs key create k --path .; ff fs key ls | grep /project; ff fs quota ls | grep /project
        ff fs put data/f new; ff fs clone new shared; cmp new shared; rm shared
        ff fs get -r absolute $OUT; test -f $OUT/absolute/f; ff fs rm absolute; test -d data",
    )
    .ok();
    assert_eq!(
        in_project("ff fs rm -r ./runs 2>&1; test -d ../runs -a ! -e runs").ok(),
        "ff: ./runs is /project/runs in fs3\n"
    );
    in_project("ff fs snapshot restore runs s --in-place").fails(1, "ambiguous");
    in_project("ff fs trash restore ./runs; rmdir runs; ff fs snapshot restore ./runs s; test -d runs").ok();

    let at_terminal =
        |answer| in_project(&format!("echo {answer} | script -qec 'ff fs rm -r shared' /dev/null"));
    assert!(at_terminal("n").out.contains("not confirmed") && mount.join("shared").exists());
    assert!(at_terminal("y").ok().contains("/shared") && !mount.join("shared").exists());

    cluster.signal_mount(libc::SIGSTOP);
    let beside_hung_mount = sh("ff fs cat $M/data/f");
    cluster.signal_mount(libc::SIGCONT);
    assert_eq!(beside_hung_mount.ok(), "root\n");

    // A directory of fs3 with the mount point's path keeps its released meaning.
    sh("mkdir -p $M$M/data; ff fs rm -r $M/data; test ! -e $M$M/data").ok();
    sh("ff fs rm -r $M/data").fails(1, "fs3://data");
    assert_eq!(sh("ff fs cat $M/data/f").ok(), "root\n");
}

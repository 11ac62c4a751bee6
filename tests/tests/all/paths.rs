//! Path arguments of commands, as typed in a shell inside and outside mounts.

use firefly_local::Shape;
use firefly_tests::{Cluster, Ran, ff, ran};
use std::path::PathBuf;
use std::process::Command;

const PATH: &str = " /project/data";
const QUOTED: &str = "\"/project/data";

/// Every use of a path in fs3, and the output or error which shows that it took `$P` for `/project/data`. The sequence
/// can be repeated.
const COMMANDS: &[(&str, &str)] = &[
    (r#"fs ls "$P""#, "own"),
    (r#"fs stat "$P""#, PATH),
    (r#"fs summary "$P""#, PATH),
    (r#"--json fs df "$P""#, QUOTED),
    (r#"fs info "$P""#, PATH),
    (r#"fs cat "$P""#, PATH),
    (r#"fs get "$P" $OUT/copy"#, PATH),
    (r#"fs clone "$P" /copy$$ && ff fs ls /copy$$"#, "own"),
    (r#"fs clone /shared "$P""#, PATH),
    (r#"fs rm "$P""#, PATH),
    (r#"fs erasure-coding on "$P" --scheme 2+1"#, PATH),
    (r#"fs erasure-coding off "$P""#, PATH),
    (r#"fs quota set "$P" --files 99 && ff fs quota ls"#, PATH),
    (r#"fs quota rm "$P" && ff fs quota rm /project/data"#, "has no quota"),
    (r#"--json fs key create k$$ --path "$P""#, QUOTED),
    (r#"fs trash on "$P""#, PATH),
    (r#"fs trash restore "$P""#, PATH),
    (r#"fs trash restore /shared/deleted --to "$P""#, PATH),
    (r#"fs put $OUT/password "$P" && ff --json fs rm /project/data/password"#, "removed"),
    (r#"fs trash ls "$P""#, PATH),
    (r#"fs trash restore -r "$P""#, "restored 1 entry"),
    (r#"fs put $OUT/password "$P" -r && ff --json fs rm /project/data/password"#, "removed"),
    (r#"fs trash empty "$P""#, "deleted 1 entry"),
    (r#"fs trash off "$P""#, PATH),
    (r#"fs snapshot create "$P" new"#, PATH),
    (r#"fs snapshot list "$P""#, PATH),
    (r#"fs snapshot protect "$P" new"#, PATH),
    (r#"fs snapshot unprotect "$P" new"#, PATH),
    (r#"fs snapshot diff "$P" new missing"#, PATH),
    (r#"fs snapshot versions "$P""#, " new"),
    (r#"fs snapshot restore "$P" missing"#, PATH),
    (r#"fs snapshot restore "$P" missing --in-place"#, PATH),
    (r#"fs snapshot restore /shared old --to "$P""#, PATH),
    (r#"fs snapshot delete "$P" new"#, PATH),
    (r#"fs snapshot schedule set "$P" --daily 1"#, PATH),
    (r#"fs snapshot schedule show "$P""#, PATH),
    (r#"fs snapshot schedule remove "$P""#, PATH),
    (r#"job submit --hold -w / --name pin$$ --pin "$P" true && ff job describe pin$$"#, QUOTED),
    (r#"backup run "$P""#, PATH),
    (r#"backup check "$P""#, "read 1 file"),
    (r#"backup restore "$P""#, PATH),
    (r#"backup restore "$P" --overwrite"#, PATH),
    (r#"backup restore /project/data --to "$P""#, PATH),
    (r#"backup forget --path "$P" --keep-last 1 --dry-run"#, " 1 kept"),
    (r#"backup rehearse "$P" --dir $OUT/rehearsal$$ --recovery-file missing"#, "recovery file"),
];

/// Shell commands that set `P` to a name of `/project/data`. They start in `/project`. fs3 also has a `/data`.
const ACCEPTED: &[&str] = &[
    "P=data",
    "P=../project/./data/",
    "P=$M/project/data",
    "P=/project/data",
    "P=fs3://project/data",
    "P=relative/../../data",
    "cd $OUT; P=./project-link/data",
    "mount --bind . $OUT/bind; cd $OUT/bind; P=./data",
];

/// The same with forms that `ff fs rm` refuses, as `rm` does.
const ACCEPTED_EXCEPT_BY_RM: &[&str] =
    &["cd data; P=.", "cd data/own; P=..", "P=absolute/", "cd $OUT; P=data", "P=$OUT/data/"];

/// Shell commands that set `P` to something that no command may take for a path in fs3, and the error.
const REFUSED: &[(&str, &str)] = &[
    ("P=", "empty"),
    ("cd $OUT/bind; P=data", "relative path"),
    ("P=out/ssl", "leads out of the mount"),
    ("P=missing/../data", "not a directory"),
    ("P=loop/data", "too many levels"),
    ("mount -t tmpfs none sub; P=./sub/deep", "leads out of the mount"),
    ("mount --bind . $OUT/bind; cd $OUT/bind; P=../bind/../password", "leads out of the mount"),
    ("cd /; umount -l $M; cd $M; P=./data", "relative path"),
    ("umount -l $M; P=./data", "deleted or unmounted"),
    ("mkdir gone; cd gone; rmdir ../gone; P=data", "deleted or unmounted"),
    ("P=$FOREIGN/data", "another cluster"),
];

struct Site {
    cluster: Cluster,
    mount: PathBuf,
    foreign: PathBuf,
    _other: Cluster,
}

impl Site {
    fn start() -> Self {
        let shape = Shape { port_base: 0, storage_servers: 3, agents: 1, ..Shape::default() };
        let mut cluster = Cluster::start_shape(&shape);
        let mut other =
            Cluster::start_shape(&Shape { storage_servers: 1, replication: 1, agents: 0, ..shape });
        let site = Self { mount: cluster.mount(), foreign: other.mount(), cluster, _other: other };
        site.sh("mkdir -p $M/{.,project}/{runs,data} $M/shared $M/project/{sub/deep,data/own} $FOREIGN/data; cd $OUT
            mkdir bind; echo secret > password; ln -s $M/project project-link; ln -s $M/project/data data; cd $M
            echo root > data/f; echo own > project/data/f; cd project
            ln -s $M/project/data absolute; ln -s sub/deep relative; ln -s /etc out; ln -s loop loop")
            .ok();
        site
    }

    /// Runs a script in `/project`, if that exists. The script's own mounts end with its namespace.
    fn sh(&self, script: &str) -> Ran {
        let (outside, project) = (self.cluster.dir(), self.mount.join("project"));
        let search = format!("{}:{}", ff().parent().unwrap().display(), std::env::var("PATH").unwrap());
        let mut command = Command::new("unshare");
        command.args(["--mount", "bash", "-ec", script]);
        command.current_dir(if project.exists() { &project } else { outside });
        command.env("PATH", search).env("FIREFLY_STATE", self.cluster.local.state());
        command.env("M", &self.mount).env("FOREIGN", &self.foreign).env("OUT", outside);
        command.env("FIREFLY_BACKUP_REPO", outside.join("repository")).env("RESTIC_PASSWORD", "secret");
        ran(command)
    }
}

#[test]
#[ignore = "slow"]
fn slow_every_command_reads_every_form_of_a_path_alike() {
    let site = Site::start();
    site.sh("ff backup init; ff fs snapshot create /shared old; ff fs trash on /shared
        touch $M/shared/deleted; rm $M/shared/deleted")
        .ok();
    let mut faults = Vec::new();
    for (index, form) in ACCEPTED.iter().chain(ACCEPTED_EXCEPT_BY_RM).enumerate() {
        // Opening a repository derives its key, which costs as much as twenty other commands.
        let is_due = |command: &str| index % 4 == 0 || !command.starts_with("backup");
        for (command, evidence) in COMMANDS.iter().filter(|(command, _)| is_due(command)) {
            let printed = site.sh(&format!("{form}; ff {command}"));
            // The notice of a destructive command does not show what the command has done.
            let errors = printed.err.lines().filter(|line| !line.ends_with(" in fs3"));
            let text = format!(" {}{}", printed.out, errors.collect::<String>());
            let is_refused = command.starts_with("fs rm") && ACCEPTED_EXCEPT_BY_RM.contains(form);
            let is_right = text.contains(if is_refused { "cannot use" } else { evidence });
            faults.extend((!is_right).then(|| format!("{form}; ff {command}: {text}")));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
#[ignore = "slow"]
fn slow_every_command_refuses_a_path_that_is_not_in_fs3() {
    let (site, mut faults) = (Site::start(), Vec::new());
    for (form, cause) in REFUSED {
        for (command, _) in COMMANDS {
            let printed = site.sh(&format!("{form}; ff {command}"));
            // The parser of arguments refuses some empty paths itself, and pins have their own errors.
            let is_right =
                [cause, "a value is required", "cannot pin"].iter().any(|text| printed.err.contains(text));
            faults.extend((!is_right).then(|| format!("{form}; ff {command}: {printed:?}")));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
#[ignore = "slow"]
fn slow_destructive_commands_stay_where_the_shell_would() {
    let mut site = Site::start();
    let second = site.cluster.mount();
    let moved = format!("mv {0}/project/a {0}/project/b; mkdir -p {0}/project/a/x", second.display());
    let fstab =
        "echo \"/etc/firefly $OUT/bind fs3 noauto 0 0\" > $OUT/fstab; mount --bind $OUT/fstab /etc/fstab";
    for (script, code, error) in [
        ("ff fs rm -r shared", 1, "/project/shared"),
        ("ff fs rm -r sub ''", 1, "empty"),
        ("ff fs rm -r $OUT/data", 1, "local symbolic link"),
        ("cd $OUT; ff fs rm -r ./data/", 1, "local symbolic link"),
        ("ff fs rm -r absolute/", 1, "not a directory"),
        ("ff fs rm data/f/", 1, "not a directory"),
        ("ff fs rm -r $M", 1, "does not name a directory entry"),
        ("ff fs trash empty fs3://", 1, "empty"),
        ("ff fs trash empty", 2, "<PATH>"),
        ("ff fs trash off", 2, "<PATH>"),
        ("ff fs trash on --keep 1s", 2, "<PATH>"),
        ("ff backup restore --overwrite", 2, "needs the paths"),
        (&format!("{fstab}; ff fs rm -r $OUT/bind/data"), 1, "not mounted"),
        // The kernel may have learnt of the move. In either case, the new directory is not meant.
        (&format!("mkdir a; cd a; {moved}; ff fs rm -r x"), 1, "/project/"),
        (&format!("rmdir a/x b; mount --bind a $OUT/bind; {moved}; ff fs rm -r $OUT/bind/x"), 1, "/project/"),
    ] {
        site.sh(script).fails(code, error);
    }
    site.sh("test -d ../shared -a -d sub -a -d a/x -a -f absolute/f -a -f ../data/f").ok();

    site.sh("ff fs trash on .; ff fs snapshot create . s --exclude $PWD/sub/deep
        test -e .snapshots/s/sub -a ! -e .snapshots/s/sub/deep -a ! -e ../.snapshots/s
        ff fs put data/f new; ff fs clone new shared; cmp new shared
        ff fs get -r absolute $OUT; test -f $OUT/absolute/f; ff fs rm absolute; test -d data")
        .ok();
    assert_eq!(
        site.sh("ff fs rm -r runs 2>&1; test -d ../runs -a ! -e runs").ok(),
        "ff: runs is /project/runs in fs3\n"
    );
    site.sh("ff fs trash restore runs; rmdir runs; ff fs snapshot restore runs s; test -d runs").ok();
    site.sh("cd $OUT; ff fs rm -r ./data/own; test ! -e $M/project/data/own").ok();

    // A directory of fs3 with the mount point's path does not change the meaning.
    site.sh("mkdir -p $M$M/runs; ff fs rm -r $M/runs; test -d $M$M/runs -a ! -e $M/runs").ok();
}

#[test]
fn a_stopped_mount_does_not_block_commands() {
    let mut cluster = Cluster::start_shape(&Shape { port_base: 0, agents: 0, ..Shape::default() });
    let (healthy, stopped) = (cluster.mount(), cluster.mount());
    std::fs::write(healthy.join("f"), "text").unwrap();
    let [healthy, stopped] = [healthy, stopped].map(|dir| dir.display().to_string());
    cluster.signal_mount(libc::SIGSTOP);
    let (cat, stats) = (cluster.ff(&["fs", "cat", &format!("{stopped}/f")]), cluster.ff(&["fs", "stats"]));
    cluster.signal_mount(libc::SIGCONT);
    assert_eq!(cat.ok(), "text");
    assert!(stats.out.contains(&healthy), "{stats:?}");
    stats.fails(1, &format!("{stopped}: its process did not answer"));
    let info = cluster.ff(&["fs", "info", "/f"]).ok();
    assert!(!info.contains("\\n"), "{info}");
}

#[test]
fn a_wrong_path_leaves_no_lease_that_delays_others() {
    let cluster = Cluster::start_shape(&Shape { port_base: 0, agents: 0, ..Shape::default() });
    cluster.ff(&["fs", "trash", "restore", "/missing"]).fails(1, "/missing");
    cluster.ff(&["fs", "cat", "/missing"]).fails(1, "/missing");
    // Each change of a quota waits for all clients, for a part of a session's lifetime.
    for _ in 0..4 {
        cluster.ff(&["fs", "quota", "set", "/", "--files", "99"]).ok();
        cluster.ff(&["fs", "quota", "rm", "/"]).ok();
    }
    let log = std::fs::read_to_string(cluster.local.state().join("logs/meta.log")).unwrap();
    assert!(!log.contains("did not respond to a recall"), "{log}");
}

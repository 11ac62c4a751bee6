//! A cluster of three machines, set up by what docs/deployment.md says, each in a network namespace of its own.

use firefly_tests::machine::{Machine, run};
use firefly_tests::netns::{HUB, Lab};
use firefly_tests::{eventually, ff, ran};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

#[test]
#[ignore = "slow"]
fn slow_the_files_of_ff_init_make_a_cluster_and_mount_finds_it() {
    let Some(lab) = Lab::enter(&[2, 3]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let generated = dir.join("cluster");
    let addresses = [HUB.to_owned(), Lab::address(2), Lab::address(3)];
    let mut init = Command::new(ff());
    init.arg("init").arg(&generated).args(&addresses);
    ran(init).ok();

    let programs: Vec<PathBuf> = [ff(), lab.wrapper(2, &ff(), dir), lab.wrapper(3, &ff(), dir)].into();
    let machines: Vec<Machine> = addresses
        .iter()
        .zip(&programs)
        .map(|(address, program)| Machine::start(address, &generated, &dir.join(address), program))
        .collect();
    run(&ff(), &generated, &["store", "add"]).ok();
    run(&ff(), &generated, &["status", "--wait"]).ok();
    eventually("all compute nodes are ready", || {
        run(&ff(), &generated, &["status"]).ok().contains("compute nodes: 3 of 3 ready")
    });
    let printed =
        run(&programs[1], &generated, &["run", "-n", "3", "--", "sh", "-c", "echo I am $RANK"]).ok();
    assert!((0..3).all(|rank| printed.contains(&format!("I am {rank}"))), "{printed}");

    // A script on the first node runs steps on the others. A step without the first node has its own
    // rendezvous address.
    let script = "#!/bin/sh\n#SBATCH -N 3\nsrun sh -c 'echo all $RANK'\n\
                  srun -n 1 sh -c 'touch busy; until [ -e done ]; do sleep 0.05; done' &\n\
                  until [ -e busy ]; do sleep 0.05; done\n\
                  srun -n 2 sh -c '[ $RANK = 1 ] || ip -o addr | grep -q \"inet $MASTER_ADDR/\" && echo meet $RANK'\n\
                  touch done; wait\n";
    fs::write(dir.join("job.sh"), script).unwrap();
    let mut command = Command::new(&programs[1]);
    command.arg("--state").arg(&generated).args(["run", "./job.sh"]).current_dir(dir);
    let printed = ran(command).ok();
    let mut printed: Vec<&str> = printed.lines().collect();
    printed.sort_unstable();
    assert_eq!(printed, ["all 0", "all 1", "all 2", "meet 0", "meet 1"]);

    // As mount(8) calls it, on another machine.
    let tools = dir.join("tools");
    fs::create_dir(&tools).unwrap();
    let helper = tools.join("mount.fs3");
    std::os::unix::fs::symlink(ff(), &helper).unwrap();
    let helper = lab.wrapper(2, &helper, &tools);
    let mount = |at: &Path, options: &str| {
        let mut mount = Command::new(&helper);
        mount.arg(&generated).arg(at).args(["-o", options]);
        ran(mount)
    };
    let (data, archive) = (dir.join("data"), dir.join("archive"));
    mount(&data, "rw,_netdev,nofail").ok();
    // `mount -a` repeats the call for an existing mount.
    mount(&data, "rw").ok();
    fs::write(data.join("file"), "text").unwrap();
    mount(&archive, "ro,retry=1m").ok();
    assert_eq!(fs::read_to_string(archive.join("file")).unwrap(), "text");
    assert_eq!(fs::write(archive.join("file"), "").unwrap_err().raw_os_error(), Some(libc::EROFS));
    assert!(run(&ff(), &generated, &["fs", "ls", "/"]).ok().contains("file"));
    for at in [&data, &archive] {
        run(&ff(), &generated, &["fs", "umount", at.to_str().unwrap()]).ok();
    }
    drop(machines);
}

//! Machines that change their address, and copies of machines.

use firefly_tests::machine::{Machine, run};
use firefly_tests::netns::{HUB, Lab};
use firefly_tests::{eventually, ff, python, ran};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// `ff` on the machine `gpuN`, which has its own identity and the `/etc/hosts` of Ubuntu.
fn program(lab: &Lab, n: u32, dir: &Path) -> PathBuf {
    let address = |other| if other == n { "127.0.1.1".to_owned() } else { Lab::address(other) };
    let hosts: String = [2, 3].map(|other| format!("{} gpu{other}\n", address(other))).concat();
    let (file, script) = (dir.join(format!("hosts-{n}")), dir.join(format!("gpu{n}.sh")));
    fs::write(&file, format!("127.0.0.1 localhost\n{hosts}")).unwrap();
    let text = format!(
        "#!/bin/sh\nexport FIREFLY_MACHINE_ID=gpu{n}\nexec unshare --uts --mount sh -ec \
         'hostname gpu{n}; mount --bind {} /etc/hosts; exec {} \"$@\"' - \"$@\"\n",
        file.display(),
        ff().display()
    );
    fs::write(&script, text).unwrap();
    fs::set_permissions(&script, fs::Permissions::from_mode(0o755)).unwrap();
    lab.wrapper(n, &script, dir)
}

fn init(dir: &Path, machines: &[&str]) -> PathBuf {
    let mut init = Command::new(ff());
    init.arg("init").arg(dir.join("cluster")).args(machines).args(["--control", "1"]);
    ran(init).ok();
    dir.join("cluster")
}

/// Waits until the file system is healthy and the compute node at `address` is ready.
fn await_node(program: &Path, state: &Path, address: &str) {
    eventually(&format!("the node at {address} is ready"), || {
        let nodes: serde_json::Value =
            serde_json::from_str(&run(program, state, &["--json", "node", "ls"]).out).unwrap_or_default();
        nodes
            .as_array()
            .into_iter()
            .flatten()
            .any(|node| node["address"] == address && node["state"] == "ready")
    });
    eventually(&format!("the disk at {address} serves"), || {
        run(program, state, &["--json", "status"]).out.contains(&format!("{address}:7403"))
    });
    run(program, state, &["status", "--wait"]).ok();
}

#[test]
#[ignore = "slow"]
fn slow_named_machines_follow_their_addresses() {
    let Some(lab) = Lab::enter(&[2, 3]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (state, [two, three]) = (init(dir, &["gpu2", "gpu3"]), [2, 3].map(|n| program(&lab, n, dir)));
    let _machines = [("gpu2", &two), ("gpu3", &three)]
        .map(|(name, program)| Machine::start(name, &state, &dir.join(name), program));
    await_node(&three, &state, &Lab::address(2));
    await_node(&three, &state, &Lab::address(3));

    // Each task gets its own node's interface, unless the script has chosen one.
    let script = "#!/bin/sh\n#SBATCH -N 2\nexport NCCL_SOCKET_IFNAME=mine\n\
                  srun sh -c 'echo $GLOO_SOCKET_IFNAME $PET_LOCAL_ADDR $NCCL_SOCKET_IFNAME'\n";
    fs::write(dir.join("job.sh"), script).unwrap();
    let mut command = Command::new(&three);
    command.arg("--state").arg(&state).args(["run", "./job.sh"]).current_dir(dir);
    let printed = ran(command).ok();
    assert!(printed.contains("s2 10.77.0.2 mine") && printed.contains("s3 10.77.0.3 mine"), "{printed}");

    lab.readdress(3, "10.77.0.33");
    await_node(&three, &state, "10.77.0.33");

    // The control plane is not replicated, and its name still resolves to the old address.
    lab.readdress(2, "10.77.0.22");
    for state in [state.clone(), dir.join("gpu3/var/lib/firefly")] {
        run(&three, &state, &["machine", "redirect", "gpu2", "10.77.0.22"]).ok();
    }
    await_node(&three, &state, "10.77.0.22");
    run(&three, &state, &["run", "-n", "2", "--", "true"]).ok();
    run(&three, &state, &["fs", "put", dir.join("job.sh").to_str().unwrap(), "/file"]).ok();
}

#[test]
fn a_cloned_machine_is_refused_until_it_is_accepted() {
    let Some(lab) = Lab::enter(&[2, 3]) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (state, root) = (init(dir, &[HUB, &Lab::address(2)]), dir.join("image"));
    let _hub = Machine::start(HUB, &state, &dir.join("hub"), &ff());
    let original = Machine::start(&Lab::address(2), &state, &root, &program(&lab, 2, dir));
    await_node(&ff(), &state, &Lab::address(2));
    drop(original);

    let three = program(&lab, 3, dir);
    let clone = Machine::start(&Lab::address(2), &state, &root, &three);
    eventually("the status names the copy", || {
        let status = run(&ff(), &state, &["--json", "status"]).out;
        status.contains("gpu3 at 10.77.0.3:7403 is refused as disk n4")
    });
    eventually("the agent is refused", || {
        fs::read_to_string(root.join("log")).unwrap().contains("gpu3 at 10.77.0.3 is refused as node n2")
    });
    run(&three, &state, &["machine", "accept", "--config", clone.config().to_str().unwrap()]).ok();
    await_node(&ff(), &state, &Lab::address(3));
}

#[test]
#[ignore = "imports torch six times"]
fn slow_gloo_and_torchrun_work_where_host_names_resolve_to_loopback() {
    let (Some(python), Some(lab)) = (python(), Lab::enter(&[2, 3])) else { return };
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let (state, [two, three]) = (init(dir, &["gpu2", "gpu3"]), [2, 3].map(|n| program(&lab, n, dir)));
    let _machines = [("gpu2", &two), ("gpu3", &three)]
        .map(|(name, program)| Machine::start(name, &state, &dir.join(name), program));
    await_node(&three, &state, &Lab::address(2));
    await_node(&three, &state, &Lab::address(3));
    let script = dir.join("sum.py");
    let text = "import torch, torch.distributed as dist\ndist.init_process_group('gloo')\nvalue = torch.ones(1)\n\
                dist.all_reduce(value)\nprint('sum', int(value))\ndist.barrier()\n";
    fs::write(&script, text).unwrap();
    let torchrun =
        "-m torch.distributed.run --nnodes 2 --rdzv-backend c10d --rdzv-endpoint $MASTER_ADDR:29400";
    for launcher in ["", torchrun] {
        let line = format!("{} {launcher} {}", python.display(), script.display());
        let printed = run(&three, &state, &["run", "-n", "2", "--", "sh", "-c", &line]).ok();
        assert_eq!(printed.matches("sum 2").count(), 2, "{printed}");
    }
}

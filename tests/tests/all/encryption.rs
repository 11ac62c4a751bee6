//! What an observer sees on the network between the machines.

use firefly_tests::machine::{Machine, run};
use firefly_tests::netns::Lab;
use firefly_tests::{eventually, ff, python, ran};
use rustix::net::{AddressFamily, RecvFlags, SocketType, eth, recv, socket, sockopt};
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SUBNET: &str = "10.77.0.0/24";

/// The `markers` that appear in the packets of the lab's switch during `work`.
fn captured<'a>(markers: &[&'a str], work: impl FnOnce()) -> BTreeSet<&'a str> {
    struct Stop<'a>(&'a AtomicBool);
    impl Drop for Stop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let capture = socket(AddressFamily::PACKET, SocketType::RAW, Some(eth::ALL)).unwrap();
    sockopt::set_socket_recv_buffer_size_force(&capture, 256 << 20).unwrap();
    sockopt::set_socket_timeout(&capture, sockopt::Timeout::Recv, Some(Duration::from_millis(20))).unwrap();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let observer = scope.spawn(|| {
            let (mut found, mut packet) = (BTreeSet::new(), vec![0; 1 << 17]);
            loop {
                let flags =
                    if is_done.load(Ordering::Relaxed) { RecvFlags::DONTWAIT } else { RecvFlags::empty() };
                match recv(&capture, &mut packet[..], flags) {
                    Ok((length, _)) => {
                        let text = String::from_utf8_lossy(&packet[..length]);
                        found.extend(markers.iter().filter(|marker| text.contains(**marker)));
                    }
                    Err(_) if flags.is_empty() => {}
                    Err(_) => return found,
                }
            }
        });
        let stop = Stop(&is_done);
        work();
        drop(stop);
        observer.join().unwrap()
    })
}

/// Uses a cluster of two machines from a third. Returns the markers that were visible, and what `ff doctor` says.
fn use_cluster(settings: &str) -> Option<(BTreeSet<&'static str>, String)> {
    let lab = Lab::enter(&[2, 3])?;
    let scratch = tempfile::tempdir().unwrap();
    let (dir, state) = (scratch.path(), scratch.path().join("cluster"));
    let addresses = [2, 3].map(Lab::address);
    let mut init = Command::new(ff());
    init.arg("init").arg(&state).args(&addresses).args(["--control", "1"]);
    ran(init).ok();
    for name in [&addresses[0], &addresses[1], "cluster"] {
        let file = state.join(format!("{name}.toml"));
        fs::write(&file, fs::read_to_string(&file).unwrap() + settings).unwrap();
    }
    let _machines = [2, 3].map(|n| {
        Machine::start(&Lab::address(n), &state, &dir.join(n.to_string()), &lab.wrapper(n, &ff(), dir))
    });
    let command = |args: &[&str]| run(&ff(), &state, args);
    eventually("both nodes are ready", || command(&["node", "ls"]).out.matches("ready").count() == 2);
    command(&["status", "--wait"]).ok();

    let (large, small) = (dir.join("large"), dir.join("small"));
    fs::write(&large, "large-marker ".repeat(20_000)).unwrap();
    fs::write(&small, "small-marker").unwrap();
    // Each message of a collective starts with "FFCH" and four zeros.
    let markers = ["large-marker", "small-marker", "name-marker", "variable-marker", "FFCH\0\0\0\0"];
    let found = captured(&markers, || {
        for (file, path) in [(&large, "/large"), (&small, "/name-marker")] {
            command(&["fs", "put", file.to_str().unwrap(), path]).ok();
            assert!(command(&["fs", "cat", path]).ok() == fs::read_to_string(file).unwrap());
        }
        let script = format!("echo $WORD; exec {} reduce perf all_reduce -b 64K -e 64K -n 2", ff().display());
        let job = ["run", "-n", "2", "-e", "WORD=variable-marker", "--", "sh", "-c", &script];
        assert!(command(&job).ok().contains("variable-marker"));
    });
    Some((found, command(&["doctor"]).out))
}

#[test]
fn a_capture_shows_no_files_jobs_or_collectives() {
    let Some((found, diagnosis)) = use_cluster("") else { return };
    assert_eq!(found, [].into());
    assert!(!diagnosis.contains("not encrypted"), "{diagnosis}");
}

#[test]
fn a_trusted_network_carries_data_in_clear_and_the_doctor_says_so() {
    let Some((found, diagnosis)) = use_cluster(&format!("\n[net]\ntrusted_networks = [\"{SUBNET}\"]\n"))
    else {
        return;
    };
    assert_eq!(found, ["large-marker", "small-marker", "name-marker", "FFCH\0\0\0\0"].into());
    assert!(diagnosis.contains("over TCP is not encrypted from 10.77.0."), "{diagnosis}");
}

const TRAINER: &str = r#"
import sys
import torch, torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard
import firefly.checkpoint

def tensor(text):
    return torch.frombuffer(bytearray(text * 10_000), dtype=torch.uint8)

dist.init_process_group("ffreduce")
dist.broadcast(tensor(b"tensor-marker"), 0)
state = {"weights": DTensor.from_local(tensor(b"weight-marker"), init_device_mesh("cpu", (2,)), [Shard(0)])}
checkpoints = firefly.checkpoint.Checkpoints(sys.argv[1])
for step in 1, 2:
    checkpoints.follow(step, state, still=False)
checkpoints.wait()
dist.barrier()
"#;

#[test]
#[ignore = "imports torch four times"]
fn slow_a_capture_shows_no_tensors_or_in_memory_checkpoints() {
    let (Some(python), Some(lab)) = (python(), Lab::enter(&[2, 3])) else { return };
    let markers = ["tensor-marker", "weight-marker"];
    for (trusted, expected) in [("", BTreeSet::new()), (SUBNET, markers.into())] {
        let scratch = tempfile::tempdir().unwrap();
        let start = |rank: u32| {
            let mut command = Command::new(&python);
            command.args(["-c", TRAINER]).arg(scratch.path().join("checkpoints"));
            command.envs([
                ("WORLD_SIZE", "2"),
                ("MASTER_PORT", "29500"),
                ("FIREFLY_TRUSTED_NETWORKS", trusted),
            ]);
            command.env("MASTER_ADDR", Lab::address(2)).env("RANK", rank.to_string());
            let memory = scratch.path().join(rank.to_string());
            fs::create_dir(&memory).unwrap();
            command.env("FIREFLY_NODE_ID", rank.to_string()).env("FIREFLY_SHADOW", memory);
            lab.spawn(rank + 2, || ran(command).ok())
        };
        let found = captured(&markers, || drop([0, 1].map(start).map(|rank| rank.join().unwrap())));
        assert_eq!(found, expected);
    }
}

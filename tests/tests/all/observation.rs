//! `ff job stacks`, `ff job top` and the delivery of the probe, with programs that know nothing of Firefly.

use crate::containers::script;
use crate::training::await_log;
use crate::users::{create_token, token_command, with_token};
use firefly_tests::images::{Tree, is_supported, mounted_cluster, sh};

use firefly_tests::{Cluster, eventually, observe, python, ran};
use serde_json::Value;

/// Rank 0 computes, rank 1 waits for a file, rank 2 stops, and the others wait in a call that any signal would end.
const WAITER: &str = r#"import ctypes, os, select, signal, threading
def compute():
    while True: pass
def read_file():
    open(os.environ["KEY"] + ".fifo")
def stop():
    os.kill(os.getpid(), signal.SIGSTOP)
def wait():
    poll = select.epoll()
    ctypes.CDLL(None).epoll_wait(poll.fileno(), ctypes.create_string_buffer(64), 1, -1)
threading.Thread(target=threading.Event().wait, name="idler", daemon=True).start()
[compute, read_file, stop, wait, wait][int(os.environ["SLURM_PROCID"])]()
print("disturbed")
"#;

const TRAINER: &str = r#"import time, torch
class Samples(torch.utils.data.Dataset):
    def __len__(self): return 100
    def __getitem__(self, index):
        time.sleep(0.05 if index < 12 else 600)
        return torch.ones(1)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for batch in torch.utils.data.DataLoader(Samples(), num_workers=1):
    model(batch).sum().backward()
    optimizer.step()
"#;

fn json(cluster: &Cluster, args: &[&str]) -> Value {
    serde_json::from_str(&cluster.ff(&[&["--json"], args].concat()).out).unwrap_or_default()
}

/// The first group whose stack contains a function. Since Python 3.11, names start with their class.
fn group<'a>(stacks: &'a Value, function: &str) -> Option<&'a Value> {
    let has_it = |frames: &Vec<Value>| {
        frames.iter().any(|frame| frame["function"].as_str().is_some_and(|name| name.ends_with(function)))
    };
    stacks["groups"].as_array()?.iter().find(|group| group["frames"].as_array().is_some_and(has_it))
}

#[test]
#[ignore = "slow"]
fn slow_stacks_show_what_each_task_waits_for_and_disturb_none() {
    let cluster = Cluster::start();
    std::fs::write(cluster.dir().join("waiter.py"), WAITER).unwrap();
    let submit = "export KEY=a-secret-value FIREFLY_SECRET_ENV=KEY; mkfifo $KEY.fifo
        ff sbatch -o out --overcommit -n 5 --wrap 'srun python3 waiter.py'";
    script(&cluster, cluster.dir(), submit).ok();
    let has_settled = |options: &[&str]| {
        let stacks = observe(json(&cluster, &[&["job", "stacks", "j1"], options].concat()));
        let thread = |function, index: usize| {
            group(&stacks, function).map(|g| g["threads"][index].clone()).unwrap_or_default()
        };
        let waiters =
            stacks["groups"].as_array().into_iter().flatten().filter(|group| group["main_thread"] == true);
        let waiters = waiters.filter(|group| {
            group["threads"][1]["system_call"].as_str().is_some_and(|call| call.starts_with("epoll"))
                && group["role"] == "trainer"
        });
        thread("compute", 0)["process_rank"] == 0
            && thread("read_file", 0)["file"].as_str().is_some_and(|file| file.ends_with("/***.fifo"))
            && thread("stop", 0)["state"] == "stopped"
            && waiters.count() == 1
    };
    eventually("every task has reached its function", || has_settled(&[]));
    eventually("the native stacks agree", || has_settled(&["--native"]));
    let native = cluster.ff(&["job", "stacks", "j1", "--native"]).ok();
    assert!(native.contains("epoll_wait (libc.so") && native.contains("thread idler"), "{native}");
    let text = cluster.ff(&["job", "stacks", "j1"]).ok();
    let groups: Vec<&str> = text.split("\n\n").skip(1).collect();
    assert!(groups[0].starts_with("rank 2 (") && groups[0].contains("  stopped\n  > stop ("), "{text}");
    assert!(groups[2].contains("system call openat") && groups[2].contains("waiter.py:5)"), "{text}");
    assert!(groups[3].starts_with("ranks 3-4 ("), "{text}");
    eventually("`top` shows the stopped rank", || {
        json(&cluster, &["job", "top", "j1"])[0]["ranks"][2]["process_state"] == "stopped"
    });
    assert_eq!(std::fs::read_to_string(cluster.dir().join("out")).unwrap(), "");

    let operator = create_token(&cluster, &["nobody", "--role", "operator"]);
    for option in ["--native", "--saved"] {
        with_token(&cluster, cluster.dir(), &operator, &["job", "stacks", "j1", option])
            .fails(1, "another user");
    }
    cluster.ff(&["job", "stacks", "j1", "--rank", "99"]).fails(1, "it has ranks 0 to");
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
    cluster.ff(&["job", "stacks", "j1"]).fails(1, "no selected rank is running");
}

#[test]
fn an_unchanged_trainer_shows_its_steps_and_its_blocked_loader() {
    let Some(python) = python() else { return };
    let cluster = Cluster::start();
    std::fs::write(cluster.dir().join("train.py"), TRAINER).unwrap();
    let job = format!("export PYTHONPATH=/own; srun {} train.py", python.display());
    script(&cluster, cluster.dir(), &format!("ff sbatch -o out --wrap '{job}'")).ok();
    let mut rank = Value::Null;
    eventually("`top` shows the last step", || {
        rank = observe(json(&cluster, &["job", "top", "j1"])[0]["ranks"][0].take());
        rank["step"] == 12 && rank["phase"] == "data loading"
    });
    assert!(
        rank["data_wait_us"].is_u64() && rank["step_us"].as_u64() >= rank["data_wait_us"].as_u64(),
        "{rank}"
    );
    let stacks = json(&cluster, &["job", "stacks", "j1"]);
    let worker = group(&stacks, "__getitem__").unwrap_or_else(|| panic!("{stacks:#}"));
    assert_eq!((&worker["role"], &worker["frames"][0]["line"]), (&"loader-worker".into(), &5.into()));
}

#[test]
#[ignore = "slow"]
fn slow_the_results_of_a_sweep_name_its_winner() {
    const SWEEP: &str = r#"import sys, torch
from torch.utils.tensorboard import SummaryWriter
weight, writer = torch.ones(1, requires_grad=True), SummaryWriter()
optimizer = torch.optim.SGD([weight], lr=float(sys.argv[-1]))
for step in range(3):
    optimizer.zero_grad(), weight.sum().backward(), optimizer.step()
    writer.add_scalar("val,loss", weight.abs(), step)
    writer.add_scalar("a name that does not fit into the header of a track", step)
"#;
    let Some(python) = python() else { return };
    let cluster = Cluster::start();
    std::fs::write(cluster.dir().join("train.py"), SWEEP).unwrap();
    let job = format!("{} train.py --seed 1 --lr 0.$SLURM_ARRAY_TASK_ID", python.display());
    script(&cluster, cluster.dir(), &format!("ff sbatch -J sweep -a 25,50 --wait --wrap '{job}'")).ok();
    let results = |options: &[&str]| cluster.ff(&[&["job", "results", "sweep"], options].concat());
    assert_eq!(
        results(&["--csv", "--metric=val,loss:last", "--sort=val,loss"]).ok(),
        "job,state,arguments,step,\"val,loss:last\",\"val,loss:min\"\n\
         j1[50],succeeded,'--lr 0.50,3,0.5,0\nj1[25],succeeded,'--lr 0.25,3,0.25,0.25\n"
    );
    assert!(results(&["--metric=val,loss:min"]).ok().contains("0.0 (step 2)"));
    let names = "the metrics are: a name that does not fit into the header of a track, backward loss";
    results(&["--sort=accuracy"]).fails(1, names);
    results(&["--sort=step time (s)"]).fails(1, "append :min or :max");
    assert!(cluster.ff(&["job", "status", "j1[25]"]).ok().contains("val,loss 0.25"));
    assert_eq!(cluster.ff(&["job", "top", "sweep"]).ok().matches("j1[").count(), 2);
}

#[test]
#[ignore = "slow"]
fn slow_the_results_of_a_job_include_the_metrics_of_its_last_rank() {
    const REPORT: &str = "import os; from firefly import job; job.report(**{'loss' + os.environ['RANK']: 1})";
    let Some(python) = python() else { return };
    let cluster = Cluster::start();
    cluster.ff(&["run", "--ranks-per-node=3", "--", python.to_str().unwrap(), "-c", REPORT]).ok();
    let metrics = json(&cluster, &["job", "results", "j1"])[0]["metrics"].take();
    assert_eq!(Vec::from_iter(metrics.as_object().unwrap().keys()), ["loss0", "loss2"]);
}

#[test]
fn a_trainer_that_has_lost_the_probe_is_reported() {
    let Some(python) = python() else { return };
    let cluster = Cluster::start();
    std::fs::write(cluster.dir().join("train.py"), TRAINER).unwrap();
    let job = format!("{} -I train.py", python.display());
    script(&cluster, cluster.dir(), &format!("ff job submit -- sh -c '{job}'")).ok();
    for command in ["why", "top", "logs"] {
        eventually(&format!("`{command}` says how to keep the probe"), || {
            let ran = cluster.ff(&["job", command, "j1"]);
            (ran.out + &ran.err).contains("runs with -I, -E or -S; remove that option")
        });
    }
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
}

#[test]
#[ignore = "slow"]
fn slow_containers_and_steps_get_the_probe_and_keep_their_own_pythonpath() {
    if !is_supported() {
        return;
    }
    let ((cluster, mount), tree) = (mounted_cluster(), Tree::new("1", &[]));
    let oci = tree.to_oci();
    sh(tree.dir(), "umoci config --image oci:1 --config.env PYTHONPATH=/image").ok();
    cluster.ff(&["image", "import", &oci, "train"]).ok();
    // The library must be loaded, and its directory readable.
    let show = "head -c0 $(grep -om1 /.*firefly-probe /proc/self/maps)/sitecustomize.py && echo $PYTHONPATH";
    let jobs = format!(
        r#"unset PYTHONPATH; export SHOW='{show}'
        ff run --image train -- sh -c "$SHOW"
        PYTHONPATH=/own ff run --image train -e PYTHONPATH -- sh -c "$SHOW"
        ff sbatch -Q --wait -N 2 -o out --wrap 'srun --container-image=train sh -c "$SHOW"
            PYTHONPATH=$PYTHONPATH:/step srun sh -c "$SHOW"'; cat out"#
    );
    assert_eq!(script(&cluster, &mount, &jobs).ok(), "/image\n/own\n/image\n/image\n:/step\n:/step\n");
}

#[test]
#[ignore = "imports an image into a cluster of its own"]
fn slow_a_container_has_stacks_while_its_mount_hangs() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    Tree::new("1", &[]).import(&cluster, "train");
    let (token, dir) = (create_token(&cluster, &["nobody"]), cluster.dir().to_str().unwrap());
    let (go, data) = (cluster.dir().join("go"), mount.join("data"));
    std::fs::write(&data, "x").unwrap();
    // The image is on the mount too, so its files must be in memory before the mount hangs.
    let program = format!(
        "cat /bin/* /lib/*/* > /dev/null; echo cached; until [ -e {} ]; do sleep 0.05; done; cat {}",
        go.display(),
        data.display()
    );
    let line = ["job", "submit", "--image", "train", "--mount", dir, "--", "sh", "-c", &program];
    let mut submit = token_command(&cluster, cluster.dir(), &token, &line);
    submit.env("FIREFLY_MOUNT_SOURCE", cluster.local.context().unwrap().cluster.mount_source());
    let job = ran(submit).ok();
    // The word must not occur in the scheduler's own lines, which precede the start of the program.
    await_log(&cluster, job.trim(), "cached");
    cluster.signal_mount(libc::SIGSTOP);
    std::fs::write(go, "").unwrap();
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        eventually("the stacks name the file", || {
            let stacks =
                with_token(&cluster, cluster.dir(), &token, &["job", "stacks", job.trim(), "--native"]);
            observe((&stacks.out, &stacks.err));
            stacks.out.contains(&format!("file {}", data.display())) && stacks.out.contains("(libc.so")
        });
    }));
    cluster.signal_mount(libc::SIGCONT);
    result.unwrap();
    cluster.ff(&["job", "wait", job.trim()]).ok();
}

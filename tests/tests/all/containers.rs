//! Jobs in container images, with crun and runc.

use crate::training::{await_log, status};
use crate::users::{create_token, token_command};
use firefly_tests::images::{Tree, is_supported, mounted_cluster, sh};
use firefly_tests::{Cluster, Ran, eventually, ff, project, python, ran};
use std::path::Path;
use std::process::Command;

/// Runs a shell script in `dir`, with `ff` in its path and the cluster in its environment.
pub(crate) fn script(cluster: &Cluster, dir: &Path, script: &str) -> Ran {
    let path = format!("{}:{}", ff().parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("bash");
    command
        .args(["-euc", script])
        .current_dir(dir)
        .env("PATH", path)
        .env("FIREFLY_STATE", cluster.local.state());
    ran(command)
}

/// Hides programs in this test's mount namespace.
pub(crate) fn hide(programs: &str) {
    sh("/".as_ref(), &format!("for name in {programs}; do mount --bind /dev/null $(type -P $name); done"))
        .ok();
}

fn check_isolation() {
    let ((cluster, mount), tree) = (mounted_cluster(), Tree::new("1", &[]));
    // With the image's files, the user would own this device too.
    let image = cluster.dir().join("image.sqsh").display().to_string();
    sh(tree.dir(), &format!("mknod root/device c 1 5; mksquashfs root {image}")).ok();
    cluster.ff(&["image", "import", &image, "train"]).ok();
    sh(cluster.dir(), "mkdir -p data private/open; echo host > data/file; chmod 777 data; chmod 700 private")
        .ok();
    let (token, dir) = (create_token(&cluster, &["nobody"]), cluster.dir().display().to_string());
    let run = |options: &[&str], program: &str| {
        let line = [&["run", "--image", "train"], options, &["--", "bash", "-c", program]].concat();
        let mut command = token_command(&cluster, cluster.dir(), &token, &line);
        command
            .current_dir(&mount)
            .env("FIREFLY_MOUNT_SOURCE", cluster.local.context().unwrap().cluster.mount_source());
        ran(command)
    };
    let program = "id -un; grep -E 'NoNewPrivs|CapEff' /proc/self/status; grep -c -m1 j1.a1 /proc/self/cgroup
        [ -e /etc/os-release ] || echo no host files; head -c1 /device 2>/dev/null || echo no device
        echo $PATH; echo written > on-the-mount; ff job status $FIREFLY_JOB_ID | grep -c 'image  *train'";
    let expected = "nobody\nCapEff:\t0000000000000000\nNoNewPrivs:\t1\n1\nno host files\nno device\n/usr/local/sbin:/usr/local/bin:\
         /usr/sbin:/usr/bin:/sbin:/bin:/.firefly/bin\n1\n";
    assert_eq!(run(&[], program).ok(), expected);
    assert_eq!(std::fs::read_to_string(mount.join("on-the-mount")).unwrap(), "written\n");
    // The runtime's first process would stay a child of the shim, and outlive it if the shim is killed.
    let others = "has_root() { for pid in $(cat /proc/$PPID/task/$PPID/children); do
        grep -sq '^Uid:.0' /proc/$pid/status && return; done; false; }; while has_root; do sleep 0.05; done";
    run(&["--time-limit", "30s"], others).ok();

    // The ranks of a node share the writable layer, and the next job does not see it.
    run(&["-r", "2"], "echo new > /version; touch /bin/rank$RANK; until [ -e /bin/rank0 -a -e /bin/rank1 ]; do sleep 0.05; done").ok();
    assert_eq!(run(&[], "cat /version").ok(), "1\n");
    let layers = || sh(cluster.local.state(), "find . -path '*/containers/*' 2>/dev/null || true").ok();
    eventually("the layers are removed", || layers().is_empty());

    let data = format!("{dir}/data:/a/b:ro");
    assert_eq!(
        run(&["--mount", &data], "cat /a/b/file; touch /a/b/new 2>/dev/null || echo read-only").ok(),
        "host\nread-only\n"
    );
    run(&["--mount", &format!("{dir}/private/open:/a")], ":").fails(126, "Permission denied");
    // Root must not create the mount point in a directory of the host.
    run(&["--mount", &format!("{dir}:/a"), "--mount", &format!("{dir}/data:/a/new")], ":")
        .fails(126, "Permission denied");
    assert!(!cluster.dir().join("new").exists());
    cluster.ff(&["run", "--image", "train", "python3"]).fails(127, "in the image train");
}

#[test]
fn a_job_sees_its_image_and_gains_no_access_with_crun() {
    if is_supported() {
        check_isolation();
    }
}

#[test]
#[ignore = "slow"]
fn slow_a_job_sees_its_image_and_gains_no_access_with_runc() {
    if is_supported() {
        hide("crun");
        check_isolation();
    }
}

#[test]
fn a_job_with_an_image_is_refused_if_no_node_has_a_runtime() {
    if !is_supported() {
        return;
    }
    hide("crun runc");
    let cluster = Cluster::start();
    Tree::new("1", &[]).import(&cluster, "train");
    cluster.ff(&["run", "--image", "train", "true"]).fails(2, "crun or runc");
}

#[test]
fn the_gpu_driver_comes_from_its_cdi_specification() {
    if !is_supported() {
        return;
    }
    let (cluster, _) = mounted_cluster();
    Tree::new("1", &[]).import(&cluster, "train");
    let specification = format!(
        "cdiVersion: 0.5.0\nkind: nvidia.com/gpu\ndevices: [{{name: all, containerEdits: {{}}}}]\ncontainerEdits:\n  \
         env: [NVIDIA_VISIBLE_DEVICES=void]\n  \
         mounts: [{{hostPath: {0}/driver, containerPath: /usr/lib/libcuda.so.1, options: [ro, nosuid, nodev, bind]}}]\n  \
         hooks: [{{hookName: createContainer, path: /bin/sh, args: [sh, -c, 'cat > {0}/hook']}}]\n",
        cluster.dir().display()
    );
    sh(cluster.dir(), "echo driver > driver; mkdir -p /var/run/cdi; mount -t tmpfs tmpfs /var/run/cdi").ok();
    std::fs::write("/var/run/cdi/nvidia.yaml", specification).unwrap();
    let program = "echo $(cat /usr/lib/libcuda.so.1) $NVIDIA_VISIBLE_DEVICES";
    let run = || cluster.ff(&["run", "--exclusive", "--image", "train", "--", "sh", "-c", program]);
    assert_eq!(run().ok(), "driver void\n");
    assert!(std::fs::read_to_string(cluster.dir().join("hook")).unwrap().contains("\"bundle\""));
    std::fs::write("/var/run/cdi/nvidia.yaml", "kind: [").unwrap();
    run().fails(126, "CDI specification");
}

#[test]
#[ignore = "slow"]
fn slow_pyxis_options_and_hai_files_select_an_image() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    Tree::new("1", &[]).import(&cluster, "train");
    let run = |text: &str| script(&cluster, &mount, text).ok();
    assert_eq!(run("ORIGIN=user ff srun --container-image=train sh -c 'echo $PWD $ORIGIN'"), "/work image\n");
    let steps = r#"#!/bin/bash
#SBATCH -N 2
export ORIGIN=script
srun --container-image=train --container-name=c sh -c 'echo $SLURM_PROCID > /bin/task'
srun --container-name=c --container-env=ORIGIN --container-mounts=$PWD:/data --container-workdir=/data \
    sh -c 'echo $(cat /bin/task) $ORIGIN $PWD' | sort
echo input | srun -n1 --container-image=train cat
srun -n1 --container-image=train --container-readonly touch /bin/new 2>/dev/null; echo $?
srun -n1 --container-image=train sh -c 'kill -KILL $$' 2>&1 | grep -o SIGKILL
srun -n1 --container-name=other true 2>&1 | grep -o 'add --container-image'
srun -n1 --container-image=other true 2>&1 | grep -o 'no image other'
"#;
    std::fs::write(mount.join("steps.sh"), steps).unwrap();
    let expected =
        "0 script /data\n1 script /data\ninput\n1\nSIGKILL\nadd --container-image\nno image other\n";
    assert_eq!(run("ff sbatch -Q --wait -o out steps.sh || true; cat out"), expected);
    let wrapped =
        "ff sbatch -Q --wait -N 2 -o out --container-image=train --wrap 'cat /version; srun cat /version'";
    assert_eq!(run(&format!("{wrapped} || true; cat out")), "1\n1\n1\n");

    // A step in a container gets the grace period of its job.
    let trap = r#"srun --container-image=train bash -c 'trap "echo saved; exit" TERM; echo trapping; sleep 600 & wait'"#;
    std::fs::write(mount.join("trap.sh"), format!("#!/bin/bash\n{trap}\n")).unwrap();
    run("ff sbatch -J trap -o out trap.sh");
    await_log(&cluster, "trap", "trapping");
    assert_eq!(run("ff job stop --wait trap >/dev/null; grep -c saved out"), "1\n");

    let hai = "version: 2\nspec: {workspace: ., entrypoint: show.sh}\nresource: {image: train}\n";
    std::fs::write(mount.join("job.yml"), hai).unwrap();
    assert_eq!(run("echo 'echo $ORIGIN' > show.sh; ff run job.yml"), "image\n");
    assert_eq!(
        run("printf 'image = \"train\"\\ncommand = [\"cat\", \"/version\"]' > job.toml
        ff job submit -f job.toml --name file >/dev/null; ff job wait file >/dev/null; ff job logs file"),
        "1\n"
    );
}

#[test]
#[ignore = "slow"]
fn slow_a_container_gets_its_entrypoint_and_the_settings_of_pyxis_but_not_those_of_the_host() {
    if !is_supported() {
        return;
    }
    let ((cluster, mount), tree) = (mounted_cluster(), Tree::new("1", &[]));
    sh(
        tree.dir(),
        r#"printf '#!/bin/sh\nexport ENTRY=$1; shift; exec "$@"' > root/entry; chmod +x root/entry"#,
    )
    .ok();
    let oci = tree.to_oci();
    let config = "--config.entrypoint /entry --config.entrypoint used --config.workingdir /in/no/layer";
    sh(tree.dir(), &format!("umoci config --image oci:1 {config}")).ok();
    cluster.ff(&["image", "import", &oci, "train"]).ok();
    let run = |text: &str| script(&cluster, &mount, text);
    let show = "sh -c 'echo ${ENTRY-unused}'";
    assert_eq!(run(&format!("ff run --image train --entrypoint -- {show}")).ok(), "used\n");
    run("ff run --image train -- --version").fails(127, "add --entrypoint");
    let file = "image = 'train'\nentrypoint = true\ncommand = ['sh', '-c', 'echo $ENTRY']";
    std::fs::write(mount.join("job.toml"), file).unwrap();
    let submit =
        "ff job submit -f job.toml --name file >/dev/null; ff job wait file >/dev/null; ff job logs file";
    assert_eq!(run(submit).ok(), "used\n");
    let batch =
        "ff sbatch -Q --wait -o out --container-image=train --container-entrypoint --wrap 'echo $ENTRY'";
    assert_eq!(run(&format!("{batch}; cat out")).ok(), "used\n");

    let steps = format!(
        r#"#!/bin/bash
export PYXIS_CONTAINER_IMAGE=train LANG=en_US.UTF-8 LC_TIME=C PYTHONHOME=/a PYTHONPATH=/b TMPDIR=/var/tmp HOME=$PWD
srun --container-name=c:create {show}
PYXIS_CONTAINER_ENTRYPOINT=1 srun --container-name=c:exec {show}
srun --container-name=other:exec true 2>&1 | grep -o 'no container'
srun --export=ALL,PYTHONPATH sh -c 'echo $PWD $LANG $LC_TIME $PYTHONHOME $PYTHONPATH $TMPDIR $PYTHONNOUSERSITE'
srun sh -c 'echo $PYTHONHOME $PYTHONPATH'
srun --container-mounts=tmpfs:/fast:size=1m+noexec,umount:/tmp,umount:$PWD sh -c 'grep -c "fast.*noexec.*size=1024k" /proc/mounts; ls $HOME/job.toml' 2>/dev/null
"#
    );
    std::fs::write(mount.join("steps.sh"), steps).unwrap();
    let expected = "unused\nused\nno container\n/in/no/layer /b 1\n/b\n1\n";
    assert_eq!(run("ff sbatch -Q --wait -o out steps.sh || true; cat out").ok(), expected);
    let native = "LANG=en_US.UTF-8 LC_ALL=C ff run --image train -e LC_ALL -- sh -c 'echo $LANG $LC_ALL'";
    assert_eq!(run(native).ok(), "C\n");

    // A stored record may lack the entrypoint.
    run(r#"sed -i 's/"entrypoint":[^]]*],//' .firefly/images/*.json"#).ok();
    run("ff run --image train --entrypoint true").fails(1, "`ff image import` for it again");
    cluster.ff(&["image", "import", &oci, "train"]).ok();
    assert_eq!(run(&format!("ff run --image train --entrypoint -- {show}")).ok(), "used\n");
}

#[test]
#[ignore = "slow"]
fn slow_a_job_keeps_its_image_when_the_name_moves_and_the_agent_restarts() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    Tree::new("one", &[]).import(&cluster, "train");
    let program = "echo attempt $FIREFLY_EPOCH $(cat /version); touch /bin/written; sleep 600";
    cluster
        .ff(&["job", "submit", "--on", "n1", "-w", "/", "--image", "train", "--", "sh", "-c", program])
        .ok();
    await_log(&cluster, "j1", "attempt 1 one");
    Tree::new("two", &[]).import(&cluster, "train");
    let digest = status(&cluster, "j1")["image_digest"].as_str().unwrap().to_owned();
    cluster.ff(&["image", "rm", &digest]).fails(1, "j1 uses it");
    cluster.local.kill_role("agent-1").unwrap();
    cluster.up();
    let enter = || cluster.ff(&["job", "exec", "j1", "--", "ls", "/bin/written"]);
    eventually("the job can be entered", || enter().code == 0);
    cluster.ff(&["job", "requeue", "j1"]).ok();
    await_log(&cluster, "j1", "attempt 2 one");
    assert_eq!(script(&cluster, &mount, "ff run --image train cat /version").ok(), "two\n");
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
    cluster.ff(&["image", "rm", &digest]).ok();
}

const TRAINER: &str = r#"
import os, sys, time
import torch, torch.distributed as dist
from firefly import job
from firefly.ring import Ring

with open(__file__, "rb") as source:
    ring = Ring(source, entries=1, size=4096)
    ring.read(ring.add(source), 1, 0, 6, 0)
    assert list(ring.wait()) == [(0, 6)] and bytes(ring.memory[:6]) == b"import"
os.makedirs(os.environ["FIREFLY_SHADOW"], exist_ok=True)
in_memory = os.environ["FIREFLY_SHADOW"] + "/state"
assert os.path.exists(in_memory) or not job.resume_step()
open(in_memory, "w").close()

dist.init_process_group("ffreduce")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
first, checkpoint = job.resume_step() or 0, os.environ["FIREFLY_SUBMIT_DIR"] + "/model.pt"
if first:
    model.load_state_dict(torch.load(checkpoint))
for step in range(first + 1, 10**9):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    if step == first + 1:
        print("submitted code", "resumes" if first else "starts", "in image", open("/version").read(), flush=True)
    if job.should_suspend_together():
        if dist.get_rank() == 0:
            torch.save(model.state_dict(), checkpoint)
        dist.barrier()
        job.saved(step, checkpoint)
        sys.exit(0)
    time.sleep(0.1)
"#;

#[test]
#[ignore = "slow"]
fn slow_a_ddp_job_in_an_image_is_preempted_resumes_with_its_code_and_can_be_entered() {
    let Some(python) = python().filter(|_| is_supported()) else { return };
    let (cluster, mount) = mounted_cluster();
    // torch is mounted, because copying it into an image takes minutes. tests/bench/containers.py does that.
    let prefix = sh(&mount, &format!("{} -c 'import sys; print(sys.base_prefix)'", python.display())).ok();
    let (prefix, venv) = (prefix.trim(), project().join(".venv"));
    let tree = Tree::new("1", &[python.clone(), format!("{prefix}/lib/python3*/lib-dynload/*.so").into()]);
    // The wheels expect these of every system.
    let libraries =
        "/lib/*-linux-gnu/lib{stdc++.so.6,gcc_s.so.1,z.so.1,dl.so.2,rt.so.1,pthread.so.0,util.so.1}";
    sh(tree.dir(), &format!("cp --parents -t root {libraries}")).ok();
    tree.import(&cluster, "train");
    let code = mount.join("code");
    std::fs::create_dir(&code).unwrap();
    std::fs::write(code.join("train.py"), TRAINER).unwrap();
    let run = |text: &str| script(&cluster, &code, text).ok();
    let interpreter = python.canonicalize().unwrap();
    run(&format!(
        "ff job submit -n 2 --suspendable=5m --snapshot --image train -e OMP_NUM_THREADS=1 --mount {} \
         --mount $(echo {prefix}/lib/python3.*[0-9]) --mount {} --mount {prefix}/lib:/opt/lib -e LD_LIBRARY_PATH=/opt/lib \
         {} train.py",
        venv.display(),
        interpreter.parent().unwrap().display(),
        python.display(),
    ));
    await_log(&cluster, "j1", "submitted code starts in image 1");
    run("echo 'raise SystemExit(3)' > train.py; ff job suspend --wait j1; ff job resume j1");
    await_log(&cluster, "j1", "submitted code resumes in image 1");

    assert_eq!(run("echo 'echo $RANK $(cat /version)' | ff job exec j1 --rank 1"), "1 1\n");
    let ssh = format!(
        "export HOME={}; ff job ssh --config j1 > ~/config; ssh -F ~/config",
        cluster.dir().display()
    );
    assert_eq!(
        run(&format!("{ssh} j1.r1.ff 'echo $RANK $(cat /version); grep -c ffreduce train.py'")),
        "1 1\n1\n"
    );

    assert!(run("ff job trace j1 -o trace.json >&2; cat trace.json").contains("allreduce"));
    let pid = &status(&cluster, "j1")["attempts"][1]["ranks"][1]["pid"];
    run(&format!("kill -STOP {pid}"));
    eventually("the hang is reported", || cluster.ff(&["job", "why", "j1"]).ok().contains("for rank 1"));
    run(&format!("kill -CONT {pid}"));
    cluster.ff(&["job", "stop", "--wait", "j1"]).ok();
}

//! The layers of a container: the limit of the writable one, its owner on old kernels, and images that stay mounted.

use crate::containers::{hide, script};
use crate::training::await_log;
use crate::users::{create_token, token_command};
use firefly_local::Shape;
use firefly_tests::images::{Tree, is_supported, mounted_cluster, sh};
use firefly_tests::{Cluster, Ran, eventually, ran};
use firefly_types::ByteSize;
use std::path::Path;

/// Runs a bash program in the image `train`, as the user of a token.
fn run_as(cluster: &Cluster, token: &str, program: &str) -> Ran {
    let line = ["run", "--on", "n1", "--image", "train", "--", "bash", "-ec", program];
    let mut command = token_command(cluster, cluster.dir(), token, &line);
    command.env("FIREFLY_MOUNT_SOURCE", cluster.local.context().unwrap().cluster.mount_source());
    ran(command)
}

#[test]
#[ignore = "slow"]
fn slow_containers_that_fill_their_layers_get_enospc_and_leave_space_for_others() {
    if !is_supported() {
        return;
    }
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, agents: 1, ..Shape::default() });
    sh(cluster.dir(), "chmod 755 .; mkdir disk; mount -t tmpfs -o size=160m tmpfs disk").ok();
    cluster.configure("agent-1", |config| {
        let agent = config.agent.as_mut().unwrap();
        (agent.data_dir, agent.slots) = (cluster.dir().join("disk/agent"), Some(8));
        agent.limits.writable_layer = Some(ByteSize(48 << 20));
    });
    cluster.up();
    eventually("every chain serves", || cluster.is_whole());
    cluster.mount();
    Tree::new("1", &[]).import(&cluster, "train");
    let token = create_token(&cluster, &["nobody"]);
    for program in ["head -c 64M /dev/zero > /big", "for n in {1..4000}; do : > /work/$n; done"] {
        let ran = run_as(&cluster, &token, program);
        assert!(ran.err.contains("No space left on device"), "{ran:?}");
        ran.fails(1, "files. Its limit is 48MiB and 3072 files (`limits.writable_layer`");
    }

    // Together, their limits exceed the disk.
    let filler = "for n in {1..10}; do head -c 64M /dev/zero >> /big; sleep 0.1; done; echo done; sleep 600";
    let submit = ["job", "submit", "-w", "/", "--image", "train", "--", "bash", "-c", filler];
    let jobs = [(); 4].map(|()| cluster.ff(&submit).ok().trim().to_owned());
    let logs = jobs.each_ref().map(|job| await_log(&cluster, job, "done\n")).concat();
    assert!(logs.contains("the node's disk has no more space"), "{logs}");
    let free = || sh(cluster.dir(), "df --output=avail -m disk | tail -1").ok();
    assert!(free().trim().parse::<u64>().unwrap() >= 16, "{} MiB are free", free());
    assert_eq!(run_as(&cluster, &token, "head -c 500K /dev/zero > /small; echo written").ok(), "written\n");
    for job in jobs {
        cluster.ff(&["job", "stop", "--wait", &job]).ok();
    }
    eventually("the space is free again", || free().trim().parse::<u64>().unwrap() > 150);
    sh(cluster.dir(), "umount -l disk").ok();
}

/// Denies user namespaces to this thread and its future children. Like an old kernel, that rules out ID mapping.
fn deny_id_mapping() {
    let step = |code: u32, k: u32, jt, jf| libc::sock_filter { code: code as u16, jt, jf, k };
    let (load, jump) = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, libc::BPF_JMP | libc::BPF_K);
    let mut filter = [
        step(load, std::mem::offset_of!(libc::seccomp_data, nr) as u32, 0, 0),
        step(jump | libc::BPF_JEQ, libc::SYS_unshare as u32, 0, 3),
        step(load, std::mem::offset_of!(libc::seccomp_data, args) as u32, 0, 0),
        step(jump | libc::BPF_JSET, libc::CLONE_NEWUSER as u32, 0, 1),
        step(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32, 0, 0),
        step(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: the kernel copies the program, which outlives the call.
    let result = unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0);
}

/// The loop devices of the images on a mount.
fn image_devices(mount: &Path) -> Vec<String> {
    let digests = sh(mount, "ls .firefly/images | grep -o '^[0-9a-f]*.squashfs'").ok();
    let found =
        sh(mount, &format!("grep -lsF '{}' /sys/block/loop*/loop/backing_file || true", digests.trim()));
    found.ok().lines().map(str::to_owned).collect()
}

#[test]
fn without_id_mapping_the_user_owns_the_image_or_is_told_why_not() {
    if !is_supported() {
        return;
    }
    deny_id_mapping();
    let ((cluster, _), tree) = (mounted_cluster(), Tree::new("1", &[]));
    let image = cluster.dir().join("image.sqsh").display().to_string();
    let files = "mkdir -m 700 root/root; echo private > root/root/a; ln root/root/a root/root/b
        touch -d @1000000000 root/root/a";
    sh(tree.dir(), &format!("{files}; mksquashfs root {image} -noD -noF")).ok();
    cluster.ff(&["image", "import", &image, "train"]).ok();
    let [ann, bob] = [["ann", "--uid", "4242:4242"], ["bob", "--uid", "4243:4243"]]
        .map(|args| create_token(&cluster, &args));
    let program = "cat /root/b; ls -ln --time-style=+%s /root/a | grep -o ' 4242 4242 .*'
        echo 2 >> /version; mv /work /bin/work; touch /etc/new; cat /version";
    let layers = || sh(cluster.local.state(), "find . -path '*/ownership/*' -printf '%i\n'").ok();
    let mut cached = Vec::new();
    for _ in 0..2 {
        assert_eq!(run_as(&cluster, &ann, program).ok(), "private\n 4242 4242 8 1000000000 /root/a\n1\n2\n");
        cached.push(layers());
    }
    assert!(cached[0] == cached[1] && cached[0].lines().count() == 1, "{cached:?}");

    hide("chown");
    run_as(&cluster, &bob, "touch /bin/new").fails(1, "the image is not writable on this node");
    assert_eq!(layers(), cached[0]);
}

#[test]
#[ignore = "slow"]
fn slow_an_image_stays_mounted_until_it_is_removed_or_fs3_is_unmounted() {
    if !is_supported() {
        return;
    }
    // Other tests' loop devices have other images.
    let ((cluster, mount), tree) = (mounted_cluster(), Tree::new(&std::process::id().to_string(), &[]));
    tree.import(&cluster, "train");
    let run = || cluster.ff(&["run", "--on", "n1", "-w", "/", "--image", "train", "cat", "/version"]).ok();
    run();
    let first = image_devices(&mount);
    assert_eq!(first.len(), 1);
    let name = std::fs::read_to_string(&first[0]).unwrap();
    run();
    eventually("the second job has shared the first one's mount", || image_devices(&mount) == first);

    let digest = name.rsplit('/').next().unwrap().trim().to_owned();
    let is_attached =
        || sh("/".as_ref(), &format!("grep -qsF {digest} /sys/block/loop*/loop/backing_file")).code == 0;
    cluster.ff(&["image", "rm", "train"]).ok();
    eventually("the removed image is released", || !is_attached());
    cluster.ff(&["image", "import", tree.dir().join("oci").to_str().unwrap(), "train"]).ok();
    run();
    assert!(is_attached());
    // The agent queries the mount while it still has the rank, and each query keeps the mount busy.
    let unmount = || script(&cluster, cluster.dir(), &format!("umount {}", mount.display()));
    eventually("fs3 is unmounted", || firefly_tests::observe(unmount()).code == 0);
    eventually("the image is released with the mount", || !is_attached());
}

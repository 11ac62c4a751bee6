//! `ff image`, with a real registry, skopeo and umoci.

use crate::users::create_token;
use firefly_tests::images::{REGISTRY_LOGIN, Registry, Tree, is_supported, mounted_cluster, sh};
use firefly_tests::{Cluster, eventually, ff, ran};
use firefly_types::ByteSize;
use serde_json::Value;
use std::path::Path;
use std::process::{Command, Stdio};

/// `ff image import`, with its scratch files and its credentials in the cluster's directory.
fn import(cluster: &Cluster, args: &[&str]) -> Command {
    let (mut command, scratch) = (Command::new(ff()), cluster.dir().join("scratch"));
    std::fs::create_dir_all(&scratch).unwrap();
    command.arg("--state").arg(cluster.local.state()).args(["image", "import"]).args(args);
    command.env("TMPDIR", scratch).env("REGISTRY_AUTH_FILE", cluster.dir().join("auth.json"));
    command
}

fn listed(cluster: &Cluster) -> Vec<Value> {
    serde_json::from_str(&cluster.ff(&["--json", "image", "ls"]).ok()).unwrap()
}

/// The files that imports have left in the store and on the local disk.
fn leftovers(cluster: &Cluster, mount: &Path) -> String {
    let store = mount.join(".firefly/images");
    let script = format!(
        "find scratch {} -mindepth 1 ! -name lock ! -name names ! -name '@???' 2>/dev/null || true",
        store.display()
    );
    sh(cluster.dir(), &script).ok()
}

fn version(cluster: &Cluster, image: &str) -> String {
    cluster.ff(&["run", "-w", "/", "--image", image, "--", "sh", "-c", "echo $(cat /version) $ORIGIN"]).ok()
}

#[test]
#[ignore = "slow"]
fn slow_an_image_is_imported_once_from_any_source() {
    if !is_supported() {
        return;
    }
    let ((cluster, mount), tree) = (mounted_cluster(), Tree::new("1", &[]));
    let (registry, dir) = (Registry::start(cluster.dir()), cluster.dir().display().to_string());
    let (reference, oci) = (format!("{}/lab/train:1", registry.address), tree.to_oci());
    let script = format!(
        "echo {password} | skopeo login --tls-verify=false --authfile auth.json -u ann --password-stdin {}
         skopeo copy --authfile auth.json --dest-tls-verify=false oci:{oci} docker://{reference}
         skopeo copy oci:{oci} oci-archive:oci.tar; skopeo copy oci:{oci} docker-archive:docker.tar
         cd {}; echo ORIGIN=squashfs > root/etc/environment; mksquashfs root {dir}/enroot.sqsh",
        registry.address,
        tree.dir().display(),
        password = REGISTRY_LOGIN.split_once(':').unwrap().1,
    );
    sh(cluster.dir(), &script).ok();

    let commands = [(); 3].map(|()| import(&cluster, &["--insecure", &reference]));
    let imports =
        commands.map(|command| std::thread::spawn(move || ran(command))).map(|thread| thread.join().unwrap());
    assert!(imports.iter().all(|import| import.code == 0), "{imports:?}");
    assert_eq!(imports.iter().filter(|import| import.err.contains("downloading")).count(), 1, "{imports:?}");
    assert!(ran(import(&cluster, &[&format!("{dir}/oci.tar")])).err.contains("already has"));
    assert_eq!(listed(&cluster).len(), 1);
    ran(import(&cluster, &[&format!("{dir}/docker.tar")])).ok();
    ran(import(&cluster, &[&format!("{dir}/enroot.sqsh")])).ok();
    for name in [&*reference.replacen('/', "#", 1), "oci", "docker:latest"] {
        assert_eq!(version(&cluster, name), "1 image\n");
    }
    assert_eq!(version(&cluster, &format!("{dir}/enroot.sqsh")), "1 squashfs\n");

    assert!(cluster.ff(&["image", "rm", "oci"]).ok().contains("has others"));
    cluster.ff(&["run", "--image", "oci", "true"]).fails(1, "no image oci:latest");
    for image in listed(&cluster) {
        cluster.ff(&["image", "rm", &image["digest"].as_str().unwrap()[7..19]]).ok();
    }
    assert_eq!(leftovers(&cluster, &mount), "");
}

#[test]
#[ignore = "slow"]
fn slow_a_failed_import_names_its_cause_and_leaves_nothing() {
    if !is_supported() {
        return;
    }
    let ((cluster, mount), tree) = (mounted_cluster(), Tree::new("1", &[]));
    let (registry, oci) = (Registry::start(cluster.dir()), tree.to_oci());
    let fails = |args: &[&str], cause: &str| {
        ran(import(&cluster, args)).fails(1, cause);
        assert_eq!(leftovers(&cluster, &mount), "", "{cause}");
    };
    let script = format!(
        "skopeo copy --dest-creds {REGISTRY_LOGIN} --dest-tls-verify=false oci:{oci} docker://{}/train:1
         cp -r {oci} arm; umoci config --image arm:1 --architecture s390x
         cp -r {oci} escape; tar -Pcf layer.tar --transform 's#^#../../#' htpasswd
         umoci raw add-layer --image escape:1 layer.tar",
        registry.address
    );
    sh(cluster.dir(), &script).ok();
    let (reference, local) = (format!("{}/train:1", registry.address), |name: &str| {
        cluster.dir().join(name).display().to_string()
    });
    fails(&[&reference], "--insecure");
    fails(&["--insecure", &reference], "log in");
    let login = "echo registry-password | skopeo login --tls-verify=false --authfile auth.json -u ann --password-stdin";
    sh(cluster.dir(), &format!("{login} {}", registry.address)).ok();
    fails(&["--insecure", &format!("{reference}0")], "name and tag");
    fails(&[&local("arm")], "linux/s390x");
    fails(&[&local("escape")], "outside the image's root");
    fails(&[&local("htpasswd")], "neither a squashfs file");
    fails(&["--max-size", "12MiB", &oci], "--max-size");
    let damage =
        "printf xxxx | dd of=$(find registry -name data -size +1M) bs=1 seek=100000 count=4 conv=notrunc";
    sh(cluster.dir(), damage).ok();
    fails(&["--insecure", &reference], "Digest did not match");

    // It accepts connections, and never replies.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let stalled = format!("{}/train:1", silent.local_addr().unwrap());
    fails(&["--timeout", "1s", &stalled], "has sent nothing");
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let stalled = format!("{}/train:1", silent.local_addr().unwrap());
    let mut interrupted = import(&cluster, &[&stalled]).stderr(Stdio::null()).spawn().unwrap();
    let _connection = silent.accept().unwrap();
    sh(cluster.dir(), &format!("kill -TERM {}", interrupted.id())).ok();
    assert_eq!(interrupted.wait().unwrap().code(), Some(1));
    assert_eq!(leftovers(&cluster, &mount), "");

    sh(cluster.dir(), "mount -t tmpfs -o size=1m tmpfs scratch").ok();
    fails(&[&oci], "no space left");
    sh(cluster.dir(), "umount -l scratch").ok();

    // What a killed import has left goes with the next one.
    let script = format!(
        "mkdir -p scratch/ff-image-import-1/locked; cd {}/.firefly/images; mkdir {1}.upload; touch {1}.squashfs",
        mount.display(),
        "0".repeat(64)
    );
    sh(cluster.dir(), &script).ok();
    fails(&[&local("arm")], "linux/s390x");
    ran(import(&cluster, &[&oci, "train"])).ok();

    // The kernel never sees a file that a user could have written.
    sh(&mount, "chown nobody .firefly/images/*.squashfs").ok();
    cluster.ff(&["run", "--image", "train", "true"]).fails(126, "must belong to root");
    sh(&mount, "chown root .firefly/images/*.squashfs; chmod o+w .firefly/images").ok();
    cluster.ff(&["run", "--image", "train", "true"]).fails(1, "writable only by root");
    let attached = || sh(cluster.dir(), "cat /sys/block/loop*/loop/backing_file 2>/dev/null || true").ok();
    eventually("no loop device is left", || !attached().contains(&*mount.to_string_lossy()));
}

#[test]
fn a_node_with_root_squash_runs_a_private_image() {
    if !is_supported() {
        return;
    }
    let ((mut cluster, mount), tree) = (mounted_cluster(), Tree::new("own", &[]));
    let token = create_token(&cluster, &["ann", "--uid", "4242"]);
    let ann = |args: &[&str]| {
        let mut command = Command::new(ff());
        command
            .arg("--state")
            .arg(cluster.local.state())
            .args(args)
            .env("FIREFLY_TOKEN", &token)
            .current_dir("/");
        command
    };
    let (import, run) = (
        ann(&["image", "import", &tree.to_oci(), "own"]),
        ann(&["run", "--image", "own", "cat", "/version"]),
    );
    ran(import).ok();
    cluster.unmount();
    let _mount =
        fs3_mount::MountProcess::start(&ff(), &crate::keys::key(&cluster, "node", &[]), &mount).unwrap();
    assert_eq!(ran(run).ok(), "own\n");
}

#[test]
#[ignore = "slow"]
fn slow_users_import_and_remove_their_own_images_through_a_node() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let [ann, bob] =
        [("ann", "4242"), ("bob", "4243")].map(|(name, uid)| create_token(&cluster, &[name, "--uid", uid]));
    let user = |token: &str, args: &[&str]| {
        let mut command = Command::new(ff());
        command
            .arg("--state")
            .arg(cluster.local.state())
            .args(args)
            .env("FIREFLY_TOKEN", token)
            .current_dir("/");
        ran(command)
    };
    let version = |token: &str, image: &str| user(token, &["run", "--image", image, "cat", "/version"]).ok();
    let (own, shared) = (Tree::new("own", &[]), Tree::new("shared", &[]));
    let oci = own.to_oci();
    // No administrator has imported an image yet.
    assert!(user(&ann, &["image", "import", &oci, "train"]).ok().starts_with("@ann/train:latest"));
    let digest = listed(&cluster)[0]["digest"].as_str().unwrap().to_owned();
    shared.import(&cluster, "train");
    assert_eq!([version(&ann, "train"), version(&bob, "train")], ["own\n", "shared\n"]);
    for image in ["@ann/train", &digest] {
        user(&bob, &["run", "--image", image, "true"]).fails(1, "no image");
        user(&bob, &["image", "rm", image]).fails(1, "no image");
        // A step's image is looked up on the node.
        let schedulers = cluster.local.context().unwrap().cluster.scheduler;
        let mut salloc = Command::new(ff());
        salloc.arg("salloc").arg(ff()).args(["srun", "--container-image", image, "true"]).current_dir("/");
        salloc
            .env("FIREFLY_STATE", cluster.local.state())
            .env("FIREFLY_TOKEN", &bob)
            .env("FIREFLY_SCHEDULER", schedulers);
        let refused = ran(salloc);
        assert!(refused.code != 0 && refused.err.contains("no image"), "{refused:?}");
    }
    assert!(!user(&bob, &["image", "ls"]).ok().contains("ann"));
    // Knowing the digest is not enough for a copy.
    assert!(user(&bob, &["image", "import", &oci, "copy"]).err.contains("sending the layers"));
    user(&bob, &["image", "rm", &digest]).ok();
    assert_eq!(version(&ann, &digest), "own\n");
    user(&ann, &["image", "import", "--share", &oci, "train"]).ok();
    assert_eq!(listed(&cluster).iter().map(|image| &image["private"]).collect::<Vec<_>>(), [false, false]);
    assert_eq!(version(&bob, "@ann/train"), "own\n");
    // The shared image does not replace an own one whose name cannot be read.
    let name = mount.join(".firefly/images/names/@ann%2Ftrain:latest");
    std::fs::rename(&name, mount.join("name")).unwrap();
    std::os::unix::fs::symlink(name.file_name().unwrap(), &name).unwrap();
    user(&ann, &["run", "--image", "train", "true"]).fails(1, "symbolic links");
    std::fs::rename(mount.join("name"), &name).unwrap();
    let again = user(&bob, &["image", "import", &oci, "@ann/other"]);
    assert!(again.out.starts_with("@bob/") && !again.err.contains("downloading"), "{again:?}");
    user(&bob, &["image", "rm", "@ann/train"]).fails(1, "permission denied");
    user(&bob, &["image", "rm", "train"]).fails(1, "permission denied");
    user(&bob, &["image", "rm", "@ann/other"]).ok();
    let job = user(&bob, &["job", "submit", "--hold", "--image", "@ann/train", "true"]).ok();
    user(&ann, &["image", "rm", "train"]).fails(1, "uses it");
    user(&bob, &["job", "stop", job.trim()]).ok();
    user(&ann, &["image", "rm", "train"]).ok();
    assert_eq!(listed(&cluster).len(), 1);

    // Other layers must not get into the store under this image's digest.
    let forge = |name: &str, change: &str| {
        let script = format!(
            "import hashlib, json, shutil\nshutil.copytree('oci', '{name}')\n\
             shutil.copytree('{}/oci/blobs', '{name}/blobs', dirs_exist_ok=True)\n\
             def load(dir):\n    index = json.load(open(dir + '/index.json'))\n    \
             return index, json.load(open(dir + '/blobs/sha256/' + index['manifests'][0]['digest'][7:]))\n\
             (index, manifest), other = load('oci'), load('{0}/oci')[1]\n{change}\n\
             text = json.dumps(manifest).encode()\ndigest = hashlib.sha256(text).hexdigest()\n\
             open('{name}/blobs/sha256/' + digest, 'wb').write(text)\n\
             index['manifests'][0].update(digest='sha256:' + digest, size=len(text))\n\
             json.dump(index, open('{name}/index.json', 'w'))",
            shared.dir().display()
        );
        std::fs::write(own.dir().join("forge.py"), script).unwrap();
        sh(own.dir(), "python3 forge.py").ok();
        user(&ann, &["image", "import", own.dir().join(name).to_str().unwrap()])
    };
    forge("swapped", "manifest['layers'] = other['layers']").fails(1, "diffid mismatch");
    forge("missing", "manifest['layers'] = []").fails(1, "layers");
    sh(own.dir(), "mksquashfs root own.sqsh").ok();
    user(&ann, &["image", "import", own.dir().join("own.sqsh").to_str().unwrap()])
        .fails(1, "an administrator");
    for (quota, cause) in [(1 << 20, "exceed 1MiB"), (0, "leaves that to administrators")] {
        for agent in ["agent-1", "agent-2"] {
            cluster.configure(agent, |config| {
                config.agent.as_mut().unwrap().limits.images_per_user = Some(ByteSize(quota))
            });
            cluster.local.kill_role(agent).unwrap();
        }
        cluster.up();
        user(&ann, &["image", "import", &oci]).fails(1, cause);
    }
    cluster.ff(&["image", "rm", "train"]).ok();
    assert_eq!(leftovers(&cluster, &mount), "");
}

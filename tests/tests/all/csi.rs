//! `ff csi`, called as Kubernetes calls it: gRPC on its socket, with a real cluster and a real mount.

use firefly_local::Shape;
use firefly_tests::{Cluster, eventually, ff, ran};
use fs3_csi::contract::controller_client::ControllerClient;
use fs3_csi::contract::create_volume_request::Size;
use fs3_csi::contract::identity_client::IdentityClient;
use fs3_csi::contract::node_client::NodeClient;
use fs3_csi::contract::r#use::{AccessMode, Mode, Mount};
use fs3_csi::contract::{
    Abilities, CreateVolumeRequest, DeleteVolumeRequest, Empty, PublishRequest, PublishedVolume, Use,
    ValidateRequest,
};
use fs3_mount::{MountProcess, mounts, unmount};
use std::ffi::OsStr;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

struct Driver {
    process: Child,
    socket: PathBuf,
}

impl Driver {
    fn start(cluster: &Cluster, mount: &Path) -> Self {
        let socket = cluster.dir().join("csi.sock");
        let mut command = Command::new(ff());
        command.arg("--state").arg(cluster.local.state()).arg("csi").arg("--socket").arg(&socket);
        let process = command.arg("--mount").arg(mount).args(["--node", "n1"]).spawn().unwrap();
        eventually("the driver listens", || std::os::unix::net::UnixStream::connect(&socket).is_ok());
        Self { process, socket }
    }

    async fn channel(&self) -> Channel {
        let address = format!("unix://{}", self.socket.display());
        Endpoint::from_shared(address).unwrap().connect().await.unwrap()
    }

    /// As when its pod is lost.
    fn kill(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn cluster() -> Cluster {
    Cluster::start_shape(&Shape { port_base: 0, storage_servers: 2, agents: 0, ..Shape::default() })
}

fn code<T>(answer: Result<Response<T>, Status>) -> Code {
    answer.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn numbers(answer: Response<Abilities>) -> Vec<i32> {
    answer.into_inner().abilities.iter().map(|ability| ability.sort.as_ref().unwrap().number).collect()
}

fn mounted(mode: Mode) -> Use {
    let mode = Some(AccessMode { mode: mode.into() });
    Use { mount: Some(Mount::default()), mode, ..Use::default() }
}

fn volume(name: &str, size: Size) -> CreateVolumeRequest {
    let uses = vec![mounted(Mode::MultiNodeMultiWriter), mounted(Mode::SingleNodeWriter)];
    CreateVolumeRequest { name: name.into(), size: Some(size), uses, ..CreateVolumeRequest::default() }
}

#[test]
fn creating_and_deleting_volumes_is_idempotent() {
    let mut cluster = cluster();
    let mount = cluster.mount();
    let driver = Driver::start(&cluster, &mount);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let channel = driver.channel().await;
        let mut identity = IdentityClient::new(channel.clone());
        let who = identity.get_plugin_info(Empty {}).await.unwrap().into_inner();
        assert_eq!((who.name.as_str(), who.version.is_empty()), ("fs3.firefly", false));
        assert_eq!(numbers(identity.get_plugin_capabilities(Empty {}).await.unwrap()), [1]);
        assert!(identity.probe(Empty {}).await.unwrap().into_inner().ready.unwrap().value);

        let mut controller = ControllerClient::new(channel);
        assert_eq!(numbers(controller.controller_get_capabilities(Empty {}).await.unwrap()), [1]);
        let size = Size { least: 1 << 30, most: 0 };
        let asked = volume("pvc-1", size);
        let made = controller.create_volume(asked.clone()).await.unwrap().into_inner().volume.unwrap();
        assert_eq!((made.id.as_str(), made.bytes), ("/volumes/pvc-1", 1 << 30));
        fs::write(mount.join("volumes/pvc-1/file"), "kept").unwrap();
        let again = controller.create_volume(asked.clone()).await.unwrap().into_inner().volume.unwrap();
        assert_eq!(again, made);
        assert_eq!(fs::read_to_string(mount.join("volumes/pvc-1/file")).unwrap(), "kept");

        let odd = volume(&"x/".repeat(64), Size::default());
        let odd = controller.create_volume(odd).await.unwrap().into_inner().volume.unwrap().id;
        assert!(mount.join(&odd[1..]).is_dir() && odd.len() <= 128, "{odd}");

        fs::create_dir_all(mount.join("volumes/own/files")).unwrap();
        let block = Use { block_device: Some(Empty {}), mount: None, ..mounted(Mode::SingleNodeWriter) };
        for (wrong, wanted, what) in [
            (volume("", size), Code::InvalidArgument, "no name"),
            (volume(&"x".repeat(129), size), Code::InvalidArgument, "a name that is too long"),
            (CreateVolumeRequest { uses: vec![], ..asked.clone() }, Code::InvalidArgument, "no capability"),
            (
                CreateVolumeRequest { uses: vec![block.clone()], ..asked.clone() },
                Code::InvalidArgument,
                "a block device",
            ),
            (
                CreateVolumeRequest { content: Some(Empty {}), ..asked.clone() },
                Code::InvalidArgument,
                "a content source",
            ),
            (
                CreateVolumeRequest { parameters: [("pool".into(), "ssd".into())].into(), ..asked.clone() },
                Code::InvalidArgument,
                "an unknown parameter",
            ),
            (volume("pvc-1", Size { least: 2 << 30, most: 0 }), Code::AlreadyExists, "another size"),
            (volume("pvc-2", Size { least: 2, most: 1 }), Code::OutOfRange, "an impossible size"),
            (volume("own", size), Code::AlreadyExists, "the name of an existing directory"),
        ] {
            assert_eq!(code(controller.create_volume(wrong).await), wanted, "{what}");
        }

        let check = |id: &str, uses| ValidateRequest { id: id.into(), uses, ..ValidateRequest::default() };
        let can = async |controller: &mut ControllerClient<Channel>, uses| {
            let answer = controller.validate_volume_capabilities(check(&made.id, uses)).await;
            answer.unwrap().into_inner().confirmed.is_some()
        };
        assert!(can(&mut controller, asked.uses.clone()).await);
        assert!(!can(&mut controller, vec![block]).await);
        for (id, uses, wanted) in [
            ("", asked.uses.clone(), Code::InvalidArgument),
            (made.id.as_str(), vec![], Code::InvalidArgument),
            ("/volumes/none", asked.uses.clone(), Code::NotFound),
            ("none", asked.uses.clone(), Code::NotFound),
        ] {
            assert_eq!(code(controller.validate_volume_capabilities(check(id, uses)).await), wanted, "{id}");
        }

        for (id, wanted) in [
            ("", Code::InvalidArgument),
            (made.id.as_str(), Code::Ok),
            (made.id.as_str(), Code::Ok),
            ("never-there", Code::Ok),
            ("/volumes/own", Code::FailedPrecondition),
            ("/", Code::FailedPrecondition),
        ] {
            let request = DeleteVolumeRequest { id: id.into() };
            assert_eq!(code(controller.delete_volume(request).await), wanted, "{id}");
        }
        assert!(!mount.join("volumes/pvc-1").exists() && mount.join("volumes/own/files").exists());
    });
}

#[test]
fn fs_group_changes_only_the_top_directory_of_a_new_volume() {
    let mut cluster = cluster();
    let mount = cluster.mount();
    let driver = Driver::start(&cluster, &mount);
    let group_and_mode = |path: &str| fs::metadata(mount.join(path)).map(|m| (m.gid(), m.mode())).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut node = NodeClient::new(driver.channel().await);
        let mut controller = ControllerClient::new(driver.channel().await);
        let mut run_pod = async |id: &str, group: &str, read_only| {
            let path = cluster.dir().join("pod").to_str().unwrap().to_owned();
            let options = Some(Mount { group: group.into(), ..Mount::default() });
            let capability = Some(Use { mount: options, ..mounted(Mode::MultiNodeMultiWriter) });
            let request =
                PublishRequest { id: id.into(), target: path.clone(), r#use: capability, read_only };
            let published = code(node.node_publish_volume(request).await);
            node.node_unpublish_volume(PublishedVolume { id: id.into(), path }).await.unwrap();
            published
        };
        controller.create_volume(volume("new", Size::default())).await.unwrap();
        fs::create_dir(mount.join("existing")).unwrap();
        let paths = ["", "existing", "existing/file", "volumes/new/file"];
        paths[2..].iter().for_each(|path| fs::write(mount.join(path), "private").unwrap());
        let before = paths.map(group_and_mode);

        assert_eq!(run_pod("/volumes/new", "staff", false).await, Code::InvalidArgument);
        assert_eq!(run_pod("/volumes/new", "1000", true).await, Code::Ok);
        assert_eq!(group_and_mode("volumes/new"), (0, 0o040755), "a read-only pod changes nothing");
        for (id, group) in
            [("/", "2000"), ("/existing", "2000"), ("/volumes/new", "2000"), ("/volumes/new", "3000")]
        {
            assert_eq!(run_pod(id, group, false).await, Code::Ok, "{id}");
        }
        assert_eq!(group_and_mode("volumes/new"), (2000, 0o042775), "the first group keeps the volume");
        assert_eq!(paths.map(group_and_mode), before);
    });
}

#[test]
fn pods_get_their_volumes_and_keep_them_when_the_driver_is_replaced() {
    let mut cluster = cluster();
    let mount = cluster.mount();
    fs::create_dir_all(mount.join("data/set")).unwrap();
    symlink("/etc", mount.join("data/link")).unwrap();
    let target = cluster.dir().join("pod/volume");
    let target_path = target.to_str().unwrap().to_owned();
    let writes = mounted(Mode::MultiNodeMultiWriter);
    let publish = |id: &str, target: &str, read_only| PublishRequest {
        id: id.into(),
        target: target.into(),
        r#use: Some(writes.clone()),
        read_only,
    };
    let published = |id: &str, path: &str| PublishedVolume { id: id.into(), path: path.into() };
    let asked = publish("/data/set", &target_path, false);
    let runtime = tokio::runtime::Runtime::new().unwrap();

    let driver = Driver::start(&cluster, &mount);
    let mut file = runtime.block_on(async {
        let mut node = NodeClient::new(driver.channel().await);
        assert_eq!(node.node_get_info(Empty {}).await.unwrap().into_inner().name, "n1");
        assert_eq!(numbers(node.node_get_capabilities(Empty {}).await.unwrap()), [2, 6]);
        let options = Mount { options: vec!["size=1g".into()], ..Mount::default() };
        let sized = Use { mount: Some(options), ..writes.clone() };
        for (wrong, wanted, what) in [
            (publish("", &target_path, false), Code::InvalidArgument, "no volume"),
            (publish("/data/set", "", false), Code::InvalidArgument, "no target path"),
            (publish("/data/set", "pod", false), Code::InvalidArgument, "a relative target path"),
            (PublishRequest { r#use: None, ..asked.clone() }, Code::InvalidArgument, "no capability"),
            (
                PublishRequest { r#use: Some(sized), ..asked.clone() },
                Code::InvalidArgument,
                "an unknown option",
            ),
            (publish("/data/none", &target_path, false), Code::NotFound, "an unknown volume"),
            (publish("/data/../data/set", &target_path, false), Code::NotFound, "a path with `..`"),
            (publish("/data/link", &target_path, false), Code::NotFound, "a link out of the file system"),
        ] {
            assert_eq!(code(node.node_publish_volume(wrong).await), wanted, "{what}");
        }
        assert_eq!(
            code(node.node_get_volume_stats(published("/data/set", &target_path)).await),
            Code::NotFound
        );

        for _ in 0..2 {
            node.node_publish_volume(asked.clone()).await.unwrap();
            assert_eq!(mounts().unwrap().iter().filter(|entry| entry.mountpoint == target).count(), 1);
        }
        let other = publish("/data/set", &target_path, true);
        assert_eq!(code(node.node_publish_volume(other).await), Code::AlreadyExists);
        let usage = node
            .node_get_volume_stats(published("/data/set", &target_path))
            .await
            .unwrap()
            .into_inner()
            .usage;
        assert!(usage[0].total > 0 && usage[0].available <= usage[0].total, "{usage:?}");

        let reader = cluster.dir().join("pod/reader");
        let reading = published("/data/set", reader.to_str().unwrap());
        node.node_publish_volume(publish(&reading.id, &reading.path, true)).await.unwrap();
        fs::write(target.join("file"), "one").unwrap();
        assert_eq!(fs::read_to_string(reader.join("file")).unwrap(), "one");
        assert_eq!(fs::write(reader.join("file"), "").unwrap_err().raw_os_error(), Some(libc::EROFS));
        for wanted in [Code::Ok, Code::Ok] {
            assert_eq!(code(node.node_unpublish_volume(reading.clone()).await), wanted);
            assert!(!reader.exists());
        }
        assert_eq!(
            code(node.node_unpublish_volume(published("", &target_path)).await),
            Code::InvalidArgument
        );
        assert_eq!(code(node.node_unpublish_volume(published("/data/set", "")).await), Code::InvalidArgument);
        fs::File::options().append(true).open(target.join("file")).unwrap()
    });

    driver.kill();
    file.write_all(b", two").unwrap();
    assert_eq!(fs::read_to_string(mount.join("data/set/file")).unwrap(), "one, two");
    drop(file);

    // A killed mount is recreated at the same path, along with the volumes bound from it.
    let driver = Driver::start(&cluster, &mount);
    cluster.signal_mount(libc::SIGKILL);
    eventually("the mount is dead", || fs::metadata(&mount).is_err());
    runtime.block_on(async {
        let mut node = NodeClient::new(driver.channel().await);
        assert_eq!(code(node.node_publish_volume(asked.clone()).await), Code::Unavailable);
        cluster.ff(&["fs", "mount", mount.to_str().unwrap()]).ok();
        eventually("the pod has its volume again", || fs::metadata(&target).is_ok());
        node.node_publish_volume(asked).await.unwrap();
        assert_eq!(fs::read_to_string(target.join("file")).unwrap(), "one, two");
        assert_eq!(fs::metadata(&target).unwrap().dev(), fs::metadata(&mount).unwrap().dev());
        node.node_unpublish_volume(published("/data/set", &target_path)).await.unwrap();
        assert!(!target.exists() && mount.join("data/set/file").exists());
    });
    unmount(&mount).unwrap();
}

fn run_mount(options: &[&str], paths: &[&Path]) {
    let mut command = Command::new("mount");
    command.args(options).args(paths);
    ran(command).ok();
}

/// A process with a mount namespace of its own, which the driver cannot see.
struct Container {
    process: Child,
    volume: PathBuf,
}

impl Container {
    /// Mounts `target` on `dir`, as with `mountPropagation: HostToContainer`.
    fn start(target: &str, dir: &Path) -> Self {
        fs::create_dir(dir).unwrap();
        let script = r#"mount --bind "$0" "$1" && echo && exec cat"#;
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "slave", "sh", "-c", script, target]).arg(dir);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        process.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let volume = format!("/proc/{}/root{}", process.id(), dir.display()).into();
        Self { process, volume }
    }

    fn write(&self) -> Result<(), Option<i32>> {
        fs::write(self.volume.join("file"), "").map_err(|error| error.raw_os_error())
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn containers_regain_their_volumes_with_the_same_restrictions() {
    let cluster = cluster();
    let kubelet = cluster.dir().join("kubelet");
    fs::create_dir(&kubelet).unwrap();
    run_mount(&["--bind", "--make-shared"], &[&kubelet, &kubelet]);
    let mount = kubelet.join("mount");
    let start_mount = || MountProcess::start(&ff(), cluster.local.state(), &mount).unwrap();
    let mut process = start_mount();
    fs::create_dir(mount.join("data")).unwrap();
    let driver = Driver::start(&cluster, &mount);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut node = NodeClient::new(runtime.block_on(driver.channel()));
    let target = |pod: &str| kubelet.join(pod).to_str().unwrap().to_owned();

    // Before Linux 5.12, volumes are plain bind mounts, which are peers of each other.
    let old_pods = ["old-reader", "old-writer"];
    for (pod, options) in old_pods.into_iter().zip(["bind,ro", "bind"]) {
        fs::create_dir(target(pod)).unwrap();
        run_mount(&["-o", options], &[&mount.join("data"), target(pod).as_ref()]);
    }
    let pods = ["first", "reader", "last"];
    for pod in pods {
        let capability = Some(mounted(Mode::MultiNodeMultiWriter));
        let request = PublishRequest {
            id: "/data".into(),
            target: target(pod),
            r#use: capability,
            read_only: pod == "reader",
        };
        runtime.block_on(node.node_publish_volume(request)).unwrap();
    }
    let start_container = |pod| Container::start(&target(pod), &cluster.dir().join(pod));
    let (containers, old_reader) = (pods.map(start_container), start_container("old-reader"));

    for generation in ["second", "third"] {
        process.kill().unwrap();
        process = start_mount();
        fs::write(mount.join("data").join(generation), "").unwrap();
        let volumes = containers.iter().map(|container| container.volume.clone());
        for dir in volumes.chain(old_pods.map(|pod| target(pod).into())) {
            eventually("the volume is back", || dir.join(generation).exists());
        }
        assert_eq!(containers.each_ref().map(Container::write), [Ok(()), Err(Some(libc::EROFS)), Ok(())]);
        assert!(old_reader.write().is_err());
    }

    drop((containers, old_reader));
    for pod in pods.into_iter().chain(old_pods) {
        let volume = PublishedVolume { id: "/data".into(), path: target(pod) };
        runtime.block_on(node.node_unpublish_volume(volume)).unwrap();
        assert!(!kubelet.join(pod).exists());
    }
    drop(process);
    unmount(&kubelet).unwrap();
}

#[test]
fn a_mount_point_that_is_not_utf8_does_not_hide_other_mounts() {
    let cluster = cluster();
    let (latin1, mount) = (cluster.dir().join(OsStr::from_bytes(b"caf\xe9")), cluster.dir().join("mount"));
    fs::create_dir(&latin1).unwrap();
    // In a mount namespace of its own, because other tests of this process read the mount table as text.
    let script = r#"mount -t tmpfs none "$1" && "$0" fs mount "$2" && "$0" fs stats && "$0" fs umount "$2""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).args([&ff(), &latin1, &mount]);
    command.env("FIREFLY_STATE", cluster.local.state());
    assert!(ran(command).ok().contains("LONGEST PAUSE"));
}

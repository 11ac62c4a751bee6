//! Access keys on real servers: mounts, commands, the library and agents without the cluster secret.

use firefly_context::{Context, routing};
use firefly_local::Shape;
use firefly_net::{Call, Client};
use firefly_proto::methods::storage as method;
use firefly_proto::storage::{ChunkKey, ReadRequest, RemoveRangeRequest, RequestContext};
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use firefly_types::ErrorKind;
use firefly_types::key::NOBODY;
use fs3_client::{ClientOptions, Credentials, Fs3};
use fs3_mount::{How, MountProcess};
use prost::Message;
use std::fs;
use std::io::{ErrorKind::PermissionDenied, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Larger than inline data, so that storage servers are involved.
fn large() -> Vec<u8> {
    (0..300_000u32).map(|n| (n % 251) as u8).collect()
}

/// A state directory with the cluster's addresses, and `text` in the file `kind`.
fn state_with(cluster: &Cluster, name: &str, kind: &str, text: &str) -> PathBuf {
    let dir = cluster.dir().join(name);
    fs::create_dir(&dir).unwrap();
    fs::copy(cluster.local.state().join("cluster.toml"), dir.join("cluster.toml")).unwrap();
    fs::write(dir.join(kind), text).unwrap();
    chmod(&dir.join(kind), 0o600);
    dir
}

pub(crate) fn key(cluster: &Cluster, name: &str, rights: &[&str]) -> PathBuf {
    state_with(cluster, name, "secret", &cluster.ff(&[&["fs", "key", "create", name], rights].concat()).ok())
}

fn ff_in(state: &Path, args: &[&str]) -> Ran {
    let mut command = Command::new(ff());
    command.arg("--state").arg(state).args(args);
    ran(command)
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Creates /team/data, which everybody may write, and /other. Each has a large file.
fn populate(admin: &Path) {
    for dir in ["team/data", "other"] {
        fs::create_dir_all(admin.join(dir)).unwrap();
        chmod(&admin.join(dir), 0o777);
        fs::write(admin.join(dir).join("large"), large()).unwrap();
    }
}

#[test]
fn a_mount_with_a_key_works_in_its_directory_until_the_key_is_revoked() {
    let mut cluster = Cluster::start();
    let admin = cluster.mount();
    populate(&admin);
    fs::write(admin.join("team/data/private"), "for root").unwrap();
    chmod(&admin.join("team/data/private"), 0o600);
    std::os::unix::fs::symlink("../../other/large", admin.join("team/data/escape")).unwrap();
    let (team, reader) =
        (key(&cluster, "team", &["--path", "/team/data"]), key(&cluster, "reader", &["--read-only"]));
    let mounts = [&team, &reader].map(|state| MountProcess::start(&ff(), state, &state.join("mnt")).unwrap());
    let (data, read_only) = (mounts[0].mountpoint().join("team/data"), mounts[1].mountpoint());

    assert_eq!(fs::read(data.join("large")).unwrap(), large());
    assert_eq!(fs::read(data.join("private")).unwrap_err().kind(), PermissionDenied, "root is squashed");
    assert!(!data.join("escape").exists() && !data.join("../../other").exists());
    assert_eq!(fs::read_dir(mounts[0].mountpoint()).unwrap().count(), 1);
    assert_eq!(fs::write(data.join("../new"), "").unwrap_err().kind(), PermissionDenied);
    // Enough files for deferred creates, and every way of writing.
    let script = "mkdir -p a/b && for n in $(seq 40); do echo $n > a/b/$n; cp large a/$n; done && mv a/b c && ln a/1 c/link \
                  && truncate -s 5000000 a/2 && du a/2 && fallocate -p -l 100000 a/3 && echo more >> a/4 && flock a/5 true \
                  && cp --reflink=auto a/6 clone && rm -r a";
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).current_dir(&data);
    ran(shell).ok();
    for copy in ["clone", "c/link"] {
        assert_eq!(fs::read(read_only.join("team/data").join(copy)).unwrap(), large());
    }
    assert_eq!(fs::metadata(admin.join("team/data/c/40")).unwrap().uid(), NOBODY);
    assert_eq!(fs::write(read_only.join("other/new"), "").unwrap_err().raw_os_error(), Some(libc::EROFS));
    ff_in(&reader, &["fs", "clone", "/other/large", "/other/copy"]).fails(1, "read-only");
    for command in [
        &["fs", "key", "ls"][..],
        &["fs", "workers"],
        &["job", "ls"],
        &["fs", "quota", "set", "/team/data", "--files", "9"],
    ] {
        ff_in(&team, command).fails(1, "requires the cluster");
    }

    let mut open = fs::File::create(data.join("open")).unwrap();
    cluster.ff(&["fs", "key", "revoke", "team"]).ok();
    ff_in(&team, &["fs", "ls", "/"]).fails(1, "was revoked");
    // The revoked mount acknowledges no recall. The change still goes through, and nothing stale is read after it.
    eventually("the mount is refused", || {
        fs::create_dir(data.join(rand::random::<u64>().to_string())).is_err()
    });
    fs::write(admin.join("team/data/large"), "new").unwrap();
    assert!(fs::read(data.join("large")).is_err());
    assert!(open.write_all(&large()).and_then(|()| open.sync_all()).is_err());
    assert_eq!(fs::read(read_only.join("team/data/large")).unwrap(), b"new");
}

#[test]
fn a_mount_with_a_user_key_gives_a_local_user_the_rights_of_that_user_and_no_more() {
    let mut cluster = Cluster::start();
    let admin = cluster.mount();
    let shell = |directory: &Path, id: u32, script: &str| {
        let mut command = Command::new("sh");
        // The directory is entered first, because only root may search the cluster's.
        command.args([
            "-ec",
            &format!("exec setpriv --reuid {id} --regid {id} --clear-groups sh -ec '{script}'"),
        ]);
        command.current_dir(directory);
        ran(command)
    };
    let setup = "mkdir ann bob bob/closed tmp; echo a > ann/private; echo b > bob/private; echo c > bob/public
                 echo d > bob/closed/file; echo e > tmp/bobs; echo f > local; chmod 600 */private local
                 chmod 700 ann bob/closed; chmod 1777 tmp; chown -R 4001:4001 ann; chown -R 4002:4002 bob tmp/bobs
                 chown 1000:1000 local";
    shell(&admin, 0, setup).ok();
    let state = key(&cluster, "ann", &["--user", "4001:4001"]);
    let how = How { allow_uid: Some(1000), ..How::default() };
    let mount = MountProcess::start_as(&ff(), &state, &state.join("mnt"), how).unwrap();
    let as_local_user = |script: &str| shell(mount.mountpoint(), 1000, script);

    let work =
        "cat ann/private bob/public; mkdir -m 700 ann/new; cd -P ann/new; echo g > file; chmod 600 file
                ln file link; chown 1000:1000 file; touch -d 2001-01-01 file; stat -c %u:%g file . ../../bob
                printf \"#!/bin/sh\\necho h\" > run; chmod 700 run; ./run; test -w file; rm link; ls";
    assert_eq!(as_local_user(work).ok(), "a\nc\n1000:1000\n1000:1000\n4002:4002\nh\nfile\nrun\n");
    assert_eq!(fs::metadata(admin.join("ann/new/file")).unwrap().uid(), 4001);
    for refused in [
        "cat bob/private",
        "cat local",
        "ls bob/closed",
        "cd -P bob/closed",
        "stat bob/closed/file",
        "test -w bob/public",
        "echo >> bob/public",
        "touch bob/new",
        "rm -f bob/public",
        "rm -f tmp/bobs",
        "mv bob/public ann",
        "chmod 666 bob/public",
        "chown 4002 ann/private",
    ] {
        for id in [1000, 0] {
            assert_ne!(shell(mount.mountpoint(), id, refused).code, 0, "user {id} could run `{refused}`");
        }
    }
}

/// Unmounts after a failure too. The removal of the cluster's directory would otherwise wait for the stopped cluster.
struct Unmount(PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        let _ = fs3_mount::unmount(&self.0);
    }
}

#[test]
fn a_mount_with_a_user_key_stays_with_one_local_user_unless_it_is_shared() {
    let mut cluster = Cluster::start_shape(&Shape { port_base: 0, agents: 0, ..Shape::default() });
    populate(&cluster.mount());
    chmod(cluster.dir(), 0o755);
    let (state, at) = (key(&cluster, "ann", &["--user", "4001:4001"]), cluster.dir().join("private"));
    let _unmount = Unmount(at.clone());
    let sudo = |uid: &str, line: &str| {
        let line = line.replace("FF", &format!("{} --state {}", ff().display(), state.display()));
        firefly_tests::images::sh(cluster.dir(), &format!("SUDO_UID={uid} {line}")).ok()
    };
    let succeeds = |uid: u32, script: &str| {
        let line = format!("setpriv --reuid {uid} --regid {uid} --clear-groups sh -c '{script}'");
        firefly_tests::images::sh(cluster.dir(), &line).code == 0
    };
    let admitted = || {
        Vec::from_iter([4001, 4002, 4003].into_iter().filter(|uid| {
            // Root's access fills the kernel's cache, which must not answer for the others.
            let is_cached = at.join("other/large").exists();
            let scripts = ["test -e private/other/large", "cat private/other/large", "ls private"];
            let results = scripts.map(|script| succeeds(*uid, script));
            assert!(results == [results[0]; 3] || !is_cached, "{uid}: {results:?}");
            results[0]
        }))
    };
    std::os::unix::fs::symlink(ff(), cluster.dir().join("mount.fs3")).unwrap();
    let helper = format!("./mount.fs3 {} private", state.display());
    for (owner, sudo_uid, line, expected) in [
        (0, "", "FF fs mount private", &[4001][..]),
        (0, "4002", "FF fs mount private", &[4002]),
        (4003, "4002", "FF fs mount private", &[4003]),
        (0, "4002", &helper, &[4001]),
        (0, "", &format!("{helper} -o allow_other"), &[4001, 4002, 4003]),
    ] {
        std::os::unix::fs::chown(state.join("secret"), Some(owner), None).unwrap();
        sudo(sudo_uid, line);
        assert_eq!(admitted(), expected, "{line}");
        sudo("4003", "FF fs remount private");
        assert_eq!(admitted(), expected, "{line}, after a handover");
        if expected == [4002] {
            let process = fs3_mount::mount_process(&firefly_context::StateDir::at(&state), &at);
            firefly_context::process::signal(&process.unwrap().unwrap(), libc::SIGKILL).unwrap();
            eventually("the watchdog has mounted it again", || fs::read_dir(&at).is_ok());
            assert_eq!(admitted(), expected, "after a restart");
        }
        sudo("", "FF fs umount private");
    }
}

#[test]
fn a_remount_keeps_open_files_with_the_same_key_and_switches_to_another() {
    let mut cluster = Cluster::start();
    populate(&cluster.mount());
    cluster.unmount();
    let state = key(&cluster, "old", &["--path", "/team"]);
    let mount = MountProcess::start(&ff(), &state, &state.join("mnt")).unwrap();
    let (at, file) = (mount.mountpoint().to_str().unwrap(), mount.mountpoint().join("team/data/file"));
    let mut open = fs::File::create(&file).unwrap();
    open.write_all(&large()).unwrap();
    ff_in(&state, &["fs", "remount", at]).ok();
    open.write_all(&large()).and_then(|()| open.sync_all()).unwrap();
    drop(open);

    fs::write(state.join("secret"), cluster.ff(&["fs", "key", "create", "new"]).ok()).unwrap();
    let replaced = ff_in(&state, &["fs", "remount", at]);
    assert!(format!("{}{}", replaced.out, replaced.err).contains("another access key"), "{}", replaced.out);
    cluster.ff(&["fs", "key", "revoke", "old"]).ok();
    assert_eq!(fs::read(&file).unwrap(), large().repeat(2));
    assert!(mount.mountpoint().join("other/large").exists());
    ff_in(&state, &["fs", "umount", at]).ok();
}

#[test]
fn tokens_and_node_keys_work_over_tls_and_after_a_restart() {
    let mut cluster = Cluster::laid_out(&Shape { port_base: 0, ..Shape::default() });
    for role in firefly_context::StateDir::at(cluster.local.state()).roles().unwrap() {
        cluster.configure(&role, |config| config.net.tls = true);
    }
    cluster.configure_commands(|commands| commands.net.tls = true);
    cluster.up();
    populate(&cluster.mount());
    cluster.unmount();
    let token = cluster.ff(&["token", "create", "ann", "--uid", "1234"]).ok();
    let ann = state_with(&cluster, "ann", "token", &token);
    ff_in(&ann, &["fs", "clone", "/other/large", "/other/copy"]).ok();
    assert!(cluster.ff(&["fs", "ls", "-l", "/other/copy"]).ok().contains("1234"));
    let local = ann.join("copy");
    ff_in(&ann, &["fs", "get", "/other/copy", local.to_str().unwrap()]).ok();
    assert_eq!(fs::read(&local).unwrap(), large());
    ff_in(&ann, &["fs", "put", local.to_str().unwrap(), "/team/data/"]).ok();
    assert_ne!(ff_in(&ann, &["fs", "put", local.to_str().unwrap(), "/team/"]).code, 0, "root's directory");
    ff_in(&ann, &["fs", "quota", "ls"]).ok();
    ff_in(&ann, &["fs", "trash", "ls", "/other"]).ok();

    let (node, expiring) =
        (key(&cluster, "n1", &["--node", "1"]), key(&cluster, "brief", &["--expires", "1s"]));
    let text = fs::read_to_string(node.join("secret")).unwrap();
    // The fourth byte of the grant is the lowest of its id.
    let other_id = format!("{}{}{}", &text[..10], if &text[10..11] == "0" { "1" } else { "0" }, &text[11..]);
    ff_in(&state_with(&cluster, "forged", "secret", &other_id), &["fs", "ls"]).fails(1, "invalid access key");
    eventually("the key expires", || ff_in(&expiring, &["fs", "ls"]).err.contains("has expired"));
    cluster.ff(&["fs", "key", "create", "n1", "--read-only"]).fails(1, "exists with other rights");
    cluster.ff(&["fs", "key", "create", "bad", "--path", "/other/large"]).fails(1, "not a directory");

    cluster.local.stop(Duration::from_secs(10), |_| ()).unwrap();
    cluster.configure("agent-1", |config| config.secret_file = node.join("secret"));
    cluster.up();
    let is_up = || cluster.ff(&["--json", "node", "ls"]).ok().matches("\"ready\"").count();
    cluster.ff(&["node", "cordon", "n2"]).ok();
    assert_eq!(cluster.ff(&["run", "--", "echo", "ran"]).ok(), "ran\n");
    let job = cluster.ff(&["job", "submit", "sleep", "600"]).ok();
    eventually("the job can be entered", || cluster.ff(&["job", "exec", job.trim(), "true"]).code == 0);
    cluster.ff(&["job", "stop", "--wait", job.trim()]).ok();
    ff_in(&node, &["fs", "ls", "/other"]).ok();
    ff_in(&node, &["node", "cordon", "n1"]).fails(1, "requires the cluster's secret");
    assert!(cluster.ff(&["audit", "n1"]).ok().matches("cordon").count() == 0, "the node is unchanged");
    for group in ["other", ""] {
        cluster.configure("agent-1", |config| config.agent.as_mut().unwrap().group = group.into());
        cluster.local.kill_role("agent-1").unwrap();
        cluster.up();
        eventually("the node is cordoned", || cluster.ff(&["node", "ls"]).ok().contains("changed its group"));
        cluster.ff(&["node", "uncordon", "n1"]).ok();
    }
    assert!(cluster.ff(&["audit", "n1"]).ok().contains("node key"));
    eventually("the node is ready", || is_up() == 1);
    let before = is_up();
    cluster.ff(&["fs", "key", "revoke", "n1"]).ok();
    eventually("the agent is disconnected", || is_up() == before - 1);

    let keys = || cluster.ff(&["fs", "key", "ls"]).ok().matches("token-1-").count();
    assert_eq!(keys(), 1, "a token has one key, however often it is used");
    cluster.ff(&["token", "revoke", "1"]).ok();
    eventually("the token's key is revoked", || keys() == 0);
    ff_in(&ann, &["fs", "ls"]).fails(1, "this token was revoked");
}

#[test]
fn storage_servers_refuse_a_key_without_the_right_ticket() {
    let mut cluster = Cluster::start();
    populate(&cluster.mount());
    let context = Context::open(&key(&cluster, "team", &["--path", "/team", "--read-only"]), false).unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let identity = context.identity("test").unwrap();
        let keyed =
            Fs3::connect(ClientOptions::new(&context.cluster.manager, identity.clone())).await.unwrap();
        let own = keyed.resolve(&Credentials::ROOT, b"/team/data/large", true).await.unwrap();
        let other = cluster.client().await.resolve(&Credentials::ROOT, b"/other/large", true).await.unwrap();
        let table = routing(&mut context.manager().await.unwrap()).await.unwrap();
        let (net, client_id) = (Client::new(identity), context.secret.grant().unwrap().client(1).0);
        let ask = async |number, file: &firefly_proto::meta::Inode, ticket, client_id| {
            let chain_id = file.layout.as_ref().unwrap().chains[0];
            let chain = table.chains.iter().find(|chain| chain.chain_id == chain_id).unwrap();
            let (chain_version, target_id, data_id) = (chain.version, chain.targets[0], file.data_id);
            let node = table.targets.iter().find(|target| target.target_id == target_id).unwrap().node_id;
            let address = &table.nodes.iter().find(|info| info.node_id == node).unwrap().address;
            let context =
                Some(RequestContext { client_id, session_epoch: 1 << 40, ticket, ..Default::default() });
            let (generation, from_index) = (file.generation, 0);
            let chunk = Some(ChunkKey { data_id, generation, index: 0 });
            let head = match number {
                method::READ => ReadRequest {
                    context,
                    chain_id,
                    chain_version,
                    target_id,
                    chunk,
                    length: 9,
                    ticket,
                    ..Default::default()
                }
                .encode_to_vec(),
                _ => RemoveRangeRequest {
                    context,
                    chain_id,
                    chain_version,
                    target_id,
                    data_id,
                    generation,
                    from_index,
                }
                .encode_to_vec(),
            };
            let (recv, timeout) = (Some(net.pool().alloc(4096).await), Duration::from_secs(60));
            let call = Call { method: number, head: head.into(), send: None, recv, timeout };
            net.call(address, call)
                .await
                .map(|reply| reply.data.unwrap().to_vec())
                .map_err(|error| error.kind())
        };
        let (ticket, denied) = (own.tickets[0].read, Err(ErrorKind::AccessDenied));
        assert_eq!(ask(method::READ, &own, ticket, client_id).await.unwrap(), large()[..9]);
        assert_eq!(ask(method::READ, &own, 0, client_id).await, denied);
        assert_eq!(ask(method::READ, &own, ticket, 1).await, denied, "as another client");
        assert_eq!(ask(method::READ, &other, ticket, client_id).await, denied);
        for number in
            [method::REMOVE_RANGE, method::FORWARD, method::LIST_CHUNKS, method::COPY, method::REMOVE_FILES]
        {
            assert_eq!(ask(number, &own, ticket, client_id).await, denied, "{number:#x}");
        }
        cluster.ff(&["fs", "key", "revoke", "team"]).ok();
        let deadline = std::time::Instant::now() + firefly_tests::WAIT_TIMEOUT;
        while ask(method::READ, &own, ticket, client_id).await != Err(ErrorKind::PermissionDenied) {
            assert!(std::time::Instant::now() < deadline, "the ticket outlasts its key");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
}

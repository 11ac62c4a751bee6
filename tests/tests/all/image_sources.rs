//! `ff image import` of the forms in which users have their images, and of images that arrive badly.

use crate::containers::script;
use crate::users::create_token;
use firefly_tests::images::{REGISTRY_LOGIN, Registry, is_supported, mounted_cluster, sh};
use firefly_tests::{Cluster, project};
use firefly_types::ByteSize;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// `image NAME [BYTES]` creates the OCI directory NAME with the tag 1. Its file `/name` has the name.
const IMAGE: &str = r#"image() {
    mkdir $1.root; echo $1 > $1.root/name; head -c ${2:-0} /dev/urandom > $1.root/data
    umoci init --layout $1; umoci new --image $1:1; umoci insert --image $1:1 $1.root /
}
"#;

/// The file `/name` of each image in the store, with the image's names.
fn contents(cluster: &Cluster, mount: &std::path::Path) -> Vec<String> {
    let listed: Vec<serde_json::Value> =
        serde_json::from_str(&cluster.ff(&["--json", "image", "ls"]).ok()).unwrap();
    let mut all = Vec::new();
    for image in listed {
        let digits = &image["digest"].as_str().unwrap()[7..];
        for name in image["names"].as_array().unwrap().iter().map(|name| name.as_str().unwrap()) {
            let private = name.split('/').next().filter(|first| first.starts_with('@')).unwrap_or(".");
            // A user's name stands for the shared image if that has the same digest.
            let [shared, own] = [".", private].map(|dir| format!(".firefly/images/{dir}/{digits}.squashfs"));
            let file = if mount.join(&shared).exists() { shared } else { own };
            all.push(format!("{name} {}", sh(mount, &format!("unsquashfs -cat {file} name")).ok().trim()));
        }
    }
    all.sort();
    all
}

#[test]
fn archives_and_directories_are_imported_in_all_their_forms() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let (token, builder) =
        (create_token(&cluster, &["ann", "--uid", "4242:4242"]), project().join("deploy/image"));
    let commands = format!(
        r#"{IMAGE}
        for name in own crane; do
            echo $name > name; tar -cf layer.tar name
            PYTHONPATH={} python3 -Bc "import build, pathlib as p; build.write(p.Path('$name.tar'), open('layer.tar', 'rb').read(), '1', 0)"
        done
        tar --delete -f crane.tar index.json oci-layout
        ff image import own.tar; FIREFLY_TOKEN={token} ff image import crane.tar

        for name in zstd user; do image $name; skopeo copy --dest-compress-format zstd oci:$name:1 oci-archive:$name.tar; done
        tar -xOf zstd.tar | grep -aq tar+zstd
        ff image import zstd.tar; FIREFLY_TOKEN={token} ff image import user.tar

        image two; umoci tag --image two:1 2
        echo unpadded > name; tar -cf layer.tar name; truncate -s 521 layer.tar; umoci raw add-layer --image two:2 layer.tar
        ff image import ./two:1; ff image import ./two:2
        truncate -s 515 layer.tar; umoci raw add-layer --image two:1 --tag truncated layer.tar"#,
        builder.display()
    );
    script(&cluster, cluster.dir(), &commands).ok();
    script(&cluster, cluster.dir(), "ff image import ./two").fails(1, "select one with PATH:TAG");
    script(&cluster, cluster.dir(), "ff image import ./two:truncated").fails(1, "unexpected EOF");
    let expected = [
        "@ann/crane:latest crane",
        "@ann/user:latest user",
        "own:latest own",
        "two:1 two",
        "two:2 unpadded",
        "zstd:latest zstd",
    ];
    assert_eq!(contents(&cluster, &mount), expected);
}

#[test]
fn imports_by_users_are_confined_and_delay_nobody() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    for agent in ["agent-1", "agent-2"] {
        cluster.configure(agent, |config| {
            config.agent.as_mut().unwrap().limits.images_per_user = Some(ByteSize(1 << 20))
        });
        cluster.local.kill_role(agent).unwrap();
    }
    cluster.up();
    let token = create_token(&cluster, &["ann", "--uid", "4242:4242"]);
    let run = |commands: &str| script(&cluster, cluster.dir(), &format!("{IMAGE}{commands}"));

    // The client stalls after the node has asked for the layers.
    let stalled = format!(
        r#"image shared; mkdir stub; mkfifo started resume
        printf '#!/bin/bash\n[[ $* != *copy* ]] || {{ echo > started; read < resume; }}\nexec %s "$@"' $(type -P skopeo) > stub/skopeo
        chmod +x stub/skopeo
        PATH=$PWD/stub:$PATH FIREFLY_TOKEN={token} ff image import ./shared & read < started
        ff image import ./shared; echo > resume; wait $!"#
    );
    run(&stalled).ok();
    assert_eq!(contents(&cluster, &mount), ["@ann/shared:latest shared", "shared:latest shared"]);

    // A subverted umoci cannot create the image's file, and has only a volume to fill.
    let subverted = r#"image a 600K; image b 600K; cp $(type -P umoci) umoci; cat > stub/umoci <<END
#!/bin/bash
if [ \$1 = raw ]; then
    for dir in \${!#%/*}/.. \${!#%/*}/../builder; do touch \$dir/image.squashfs 2>/dev/null && exit 1; done
    (( \$(df --output=size -m \${!#%/*} | tail -1) <= 64 )) || exit 1
fi
exec $PWD/umoci "\$@"
END
        chmod +x stub/umoci; mount --bind stub/umoci $(type -P umoci)"#;
    run(subverted).ok();
    let both =
        run(&format!("export FIREFLY_TOKEN={token}; ff image import ./a & ff image import ./b & wait"));
    assert_eq!(both.err.matches("would exceed the limit of 1MiB").count(), 1, "{both:?}");
    assert_eq!(contents(&cluster, &mount).len(), 3);
    run("echo -e '#!/bin/sh\necho umoci version 0.4.6' > stub/umoci; ff image import ./a; ff image import ./b")
        .fails(1, "install umoci 0.4.7");
}

/// Forwards connections to `server`. It closes the first `count` of those that carry more than 1 MiB from there.
fn unreliable_proxy(server: String, count: usize) -> (String, Arc<AtomicUsize>) {
    let (listener, left) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::new(AtomicUsize::new(count)));
    let result = (listener.local_addr().unwrap().to_string(), left.clone());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let (mut server, left) = (TcpStream::connect(&server).unwrap(), left.clone());
            let (mut from, mut to) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || (std::io::copy(&mut from, &mut to), to.shutdown(Shutdown::Write)));
            std::thread::spawn(move || {
                let (mut buffer, mut total) = ([0; 1 << 16], 0);
                let cuts =
                    || left.try_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).is_ok();
                while let Ok(length @ 1..) = server.read(&mut buffer) {
                    total += length;
                    if (total > 1 << 20 && cuts()) || client.write_all(&buffer[..length]).is_err() {
                        break;
                    }
                }
                client.shutdown(Shutdown::Both)
            });
        }
    });
    result
}

#[test]
#[ignore = "slow: make test-all"]
fn slow_a_pinned_image_is_imported_from_a_registry_that_drops_connections() {
    if !is_supported() {
        return;
    }
    let (cluster, mount) = mounted_cluster();
    let (registry, token) =
        (Registry::start(cluster.dir()), create_token(&cluster, &["ann", "--uid", "4242:4242"]));
    let mut expected = Vec::new();
    for (name, owner, token) in [("admin", "", ""), ("user", "@ann/", &*token)] {
        let (proxy, cuts_left) = unreliable_proxy(registry.address.clone(), 2);
        let commands = format!(
            "{IMAGE}image {name} 3M; export REGISTRY_AUTH_FILE=$PWD/auth.json
            skopeo copy -f v2s2 --dest-creds {REGISTRY_LOGIN} --dest-tls-verify=false --digestfile digest oci:{name}:1 docker://{}/{name}:1
            echo {} | skopeo login --tls-verify=false -u ann --password-stdin {proxy}
            [ -z '{token}' ] || export FIREFLY_TOKEN={token}
            ff image import --insecure ann@{proxy}#{name}:1@$(cat digest)",
            registry.address,
            REGISTRY_LOGIN.split_once(':').unwrap().1,
        );
        script(&cluster, cluster.dir(), &commands).ok();
        assert_eq!(cuts_left.load(Ordering::SeqCst), 0);
        let digest = std::fs::read_to_string(cluster.dir().join("digest")).unwrap();
        expected.push(format!("{owner}{proxy}/{name}:1@{digest} {name}"));
    }
    assert_eq!(contents(&cluster, &mount), expected);
}

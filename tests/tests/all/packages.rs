//! The Debian package, with the program that the other tests use.

use firefly_tests::{ff, project, ran};
use std::fs;
use std::process::Command;

#[test]
#[ignore = "slow: make test-all"]
fn slow_the_debian_package_contains_the_binary_services_and_man_pages() {
    let dir = tempfile::tempdir().unwrap();
    let mut build = Command::new(project().join("deploy/debian/build.sh"));
    build.arg(ff()).arg(dir.path()).env("FIREFLY_PACKING", "-Zgzip -z1");
    let package = ran(build).ok();
    let root = dir.path().join("root");
    let mut unpack = Command::new("dpkg-deb");
    unpack.arg("--extract").arg(package.trim()).arg(&root);
    ran(unpack).ok();

    let mut version = Command::new(root.join("usr/bin/ff"));
    version.arg("--version");
    assert!(ran(version).ok().starts_with("ff "));
    let mut routed = Command::new(root.join("usr/bin/ff"));
    routed.args(["reduce", "exec", "printenv", "LD_PRELOAD"]);
    assert!(ran(routed).ok().starts_with(root.join("usr/lib/firefly/libffnccl.so").to_str().unwrap()));
    let mut mount = Command::new(root.join("usr/sbin/mount.fs3"));
    mount.args(["/etc/firefly", "/data", "-f", "-o", "_netdev,nofail"]);
    ran(mount).ok();
    for service in ["firefly@.service", "firefly-server@.service"] {
        let text = fs::read_to_string(root.join("lib/systemd/system").join(service)).unwrap();
        assert!(text.contains("ExecStart=ff serve --config /etc/firefly/%i.toml"), "{text}");
    }
    for file in ["man1/ff-fs-mount.1.gz", "man1/ff-csi.1.gz", "man8/mount.fs3.8.gz"] {
        assert!(root.join("usr/share/man").join(file).exists(), "{file}");
    }
    assert!(root.join("usr/share/bash-completion/completions/ff").exists());
    assert!(root.join("usr/share/doc/firefly/examples/agent.toml").exists());

    let mut settings = Command::new("dpkg-deb");
    settings.arg("--info").arg(package.trim()).arg("conffiles");
    assert_eq!(ran(settings).ok(), "/etc/firefly/manager.toml\n/etc/firefly/storage.toml\n");
}

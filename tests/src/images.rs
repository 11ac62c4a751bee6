//! Container images made from this machine's programs, and a registry. `deploy/setup.sh containers` installs the tools.

use crate::servers::ports;
use crate::{Cluster, Ran, eventually, project, ran};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The user and the password of a [`Registry`].
pub const REGISTRY_LOGIN: &str = "ann:registry-password";
/// The same as a line of an htpasswd file.
const REGISTRY_ACCOUNT: &str = "ann:$2b$04$N3tvn5NeaddbhcNV2FuByOQEl8KjakIR6kuovTGmVo3NmZS.APh0u";

const PROGRAMS: &str = "sh bash cat env grep head id ls mkdir mv readlink sleep stty touch rsync ssh-keygen";

/// Runs a shell script in a directory.
pub fn sh(dir: &Path, script: &str) -> Ran {
    let mut command = Command::new("bash");
    command.args(["-euc", script]).current_dir(dir);
    ran(command)
}

fn unpacked() -> PathBuf {
    project().join(".cache/containers")
}

/// Whether containers can be tested here. Otherwise, the test is skipped.
pub fn is_supported() -> bool {
    // SAFETY: no arguments, no memory.
    let is_supported = unsafe { libc::geteuid() } == 0 && unpacked().join("complete").exists();
    if !is_supported {
        firefly_types::testing::skip("containers need root, and `deploy/setup.sh containers`");
    }
    is_supported
}

/// A cluster with a mount, which every user can reach and write to.
pub fn mounted_cluster() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::start();
    fs::set_permissions(cluster.dir(), Permissions::from_mode(0o755)).expect("the directory's mode");
    let mount = cluster.mount();
    fs::set_permissions(&mount, Permissions::from_mode(0o1777)).expect("the mount's mode");
    (cluster, mount)
}

/// A root file system with a shell, a few tools and sshd.
pub struct Tree(tempfile::TempDir);

impl Tree {
    /// `/version` contains `version`. The libraries of `more` are added.
    pub fn new(version: &str, more: &[PathBuf]) -> Self {
        let tree = Self(tempfile::tempdir().expect("a scratch directory"));
        let more: Vec<String> = more.iter().map(|path| path.display().to_string()).collect();
        let script = format!(
            "mkdir -p root/{{bin,etc,work,usr/sbin,usr/lib/openssh}}; echo {version} > root/version
             for name in {PROGRAMS}; do cp $(type -P $name) root/bin; done
             cp {0}/usr/sbin/sshd root/usr/sbin; cp {0}/usr/lib/openssh/sftp-server root/usr/lib/openssh
             echo 'sshd:*:100:100::/:/bin/false' > root/etc/passwd; echo tty:x:4321: > root/etc/group
             ldd root/bin/* root/usr/sbin/sshd {1} | grep -oE '[[:space:]]/(usr/)?lib[^ ]+' | sort -u |
                 xargs cp --parents -t root",
            unpacked().display(),
            more.join(" ")
        );
        sh(tree.dir(), &script).ok();
        tree
    }

    /// The directory that contains `root`.
    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Builds an OCI directory whose only image has the tag `1`.
    pub fn to_oci(&self) -> String {
        let script = "umoci init --layout oci; umoci new --image oci:1; umoci insert --image oci:1 root /
            umoci config --image oci:1 --config.env PATH=/bin --config.env ORIGIN=image --config.workingdir /work";
        sh(self.dir(), script).ok();
        self.dir().join("oci").display().to_string()
    }

    /// Imports the image into a cluster.
    pub fn import(&self, cluster: &Cluster, name: &str) {
        cluster.ff(&["image", "import", &self.to_oci(), name]).ok();
    }
}

/// Docker's registry on loopback, without TLS. It requires [`REGISTRY_LOGIN`].
pub struct Registry {
    /// `host:port`.
    pub address: String,
    child: Child,
}

impl Registry {
    /// Starts a registry that keeps its files in `dir/registry`.
    pub fn start(dir: &Path) -> Self {
        let (address, dir_name) = (format!("127.0.0.1:{}", ports::<1>()[0]), dir.display());
        let configuration = format!(
            "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {dir_name}/registry}}}}\nhttp: {{addr: '{address}'}}\n\
             auth: {{htpasswd: {{realm: test, path: {dir_name}/htpasswd}}}}\n"
        );
        fs::write(dir.join("registry.yml"), configuration).expect("the configuration");
        fs::write(dir.join("htpasswd"), REGISTRY_ACCOUNT).expect("the account");
        let mut command = Command::new(unpacked().join("usr/bin/docker-registry"));
        command.arg("serve").arg(dir.join("registry.yml")).stdout(Stdio::null()).stderr(Stdio::null());
        let registry = Self { address, child: command.spawn().expect("the registry starts") };
        eventually("the registry listens", || std::net::TcpStream::connect(&registry.address).is_ok());
        registry
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

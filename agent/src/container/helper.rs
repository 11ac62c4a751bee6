//! The process that builds a container for a shim. It may block on the file system, which a shim must not.
//!
//! The helper prints one line of JSON, and keeps the namespaces open until its input ends. Meanwhile the shim opens
//! them through `/proc`, and records itself as a holder of the base, where the helpers of other ranks find it.

use super::binds::{self, Bind};
use super::layer::{self, Account};
use super::{Context, Namespace, cdi, layers_dir, runtime, syscalls};
use crate::files::{self, Prepare};
use crate::key::Key;
use crate::state_file;
use crate::sys::{self, Credentials, Process};
use crate::user;
use firefly_proto::scheduler::Container;
use rustix::fs::{FlockOperation, Mode, OFlags, flock, openat};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use scheduler_job::program::program;
use scheduler_job::store::{Manifest, Store, normalise};
use scheduler_job::{Mount, mount_points};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, ChildStdout, Stdio};

/// Holds the request. Other users could read an argument.
const REQUEST_VARIABLE: &str = "FIREFLY_CONTAINER_REQUEST";

#[derive(Serialize, Deserialize)]
struct Request {
    rank_dir: PathBuf,
    container: Container,
    /// The job's working directory on this node.
    directory: String,
}

#[derive(Serialize, Deserialize)]
struct Reply {
    /// The directory of the base, and the helper's descriptors of both namespaces.
    base_dir: PathBuf,
    base: RawFd,
    namespace: RawFd,
    directory: String,
    env: BTreeMap<String, String>,
}

/// A descriptor of another process.
#[derive(Serialize, Deserialize)]
struct Holder {
    process: Process,
    fd: RawFd,
}

impl Holder {
    fn open(&self) -> io::Result<File> {
        let file = File::open(format!("/proc/{}/fd/{}", self.process.pid, self.fd))?;
        // Checked afterwards, because the process id may have been reused.
        if sys::exists(self.process) { Ok(file) } else { Err(io::ErrorKind::NotFound.into()) }
    }
}

/// The shim's side of a helper.
pub(crate) struct Pending {
    helper: Process,
    _input: Option<ChildStdin>,
    pub(crate) output: ChildStdout,
    received: Vec<u8>,
}

impl Pending {
    pub(crate) fn start(rank_dir: &Path, container: &Container, directory: &str) -> Result<Self, String> {
        if !rustix::process::geteuid().is_root() {
            return Err("the agent of this node does not run as root".into());
        }
        let request =
            Request { rank_dir: rank_dir.into(), container: container.clone(), directory: directory.into() };
        let mut command = program(false);
        command
            .args(["shim", "--container"])
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env(REQUEST_VARIABLE, serde_json::to_string(&request).context("encode the request")?);
        // SAFETY: the function makes only async-signal-safe system calls.
        unsafe { command.pre_exec(|| sys::become_rank(None, c"/")) };
        #[allow(clippy::zombie_processes, reason = "the shim reaps all of its children")]
        let child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("start the helper")?;
        let helper = sys::identify(child.id().cast_signed());
        let output = child.stdout.ok_or("the helper has no output")?;
        sys::set_nonblocking(&output).context("start the helper")?;
        Ok(Self { helper, _input: child.stdin, output, received: Vec::new() })
    }

    /// The container, once the helper has replied. `bases` keeps the base namespaces open for the rank's lifetime.
    pub(crate) fn poll(&mut self, bases: &mut BTreeMap<PathBuf, File>) -> Option<Result<Namespace, String>> {
        let is_closed = self.output.read_to_end(&mut self.received).is_ok();
        (is_closed || self.received.ends_with(b"\n")).then(|| {
            let reply: Result<Reply, String> = serde_json::from_slice(&self.received)
                .map_err(|_| "the helper has exited; see the rank's shim.log")?;
            self.adopt(reply?, bases).context("take over the container")
        })
    }

    fn adopt(&self, reply: Reply, bases: &mut BTreeMap<PathBuf, File>) -> io::Result<Namespace> {
        let open = |fd| Holder { process: self.helper, fd }.open();
        if let Entry::Vacant(entry) = bases.entry(reply.base_dir) {
            let (base, process) = (open(reply.base)?, sys::identify(std::process::id().cast_signed()));
            let record = serde_json::to_vec(&Holder { process, fd: base.as_raw_fd() })?;
            state_file::replace(&entry.key().join(format!("holder.{}", process.pid)), &record, 0o600, false)?;
            entry.insert(base);
        }
        Ok(Namespace { file: open(reply.namespace)?, directory: reply.directory, env: reply.env })
    }
}

/// Runs the helper.
pub(crate) fn helper_main() -> ! {
    rustix::process::umask(Mode::from_raw_mode(0o022));
    let request = serde_json::from_str(&std::env::var(REQUEST_VARIABLE).unwrap_or_default());
    let built = request.context("read the request").and_then(|request| build(&request));
    let line = serde_json::to_string(&built.as_ref().map(|(reply, _)| reply)).unwrap_or_default() + "\n";
    // Both fail only if the shim has gone.
    let _ = io::Write::write_all(&mut io::stdout(), line.as_bytes());
    let _ = io::stdin().read(&mut [0]);
    std::process::exit(0)
}

/// Returns the reply, and the files that must stay open until the shim has read it.
fn build(request: &Request) -> Result<(Reply, [File; 3]), String> {
    let Request { rank_dir, container, .. } = request;
    let prepare: Prepare = state_file::read(&rank_dir.join("prepare.json"))
        .context("read prepare.json")?
        .ok_or("the rank has ended")?;
    let user = user::credentials(&prepare)?;
    let user = user.as_ref();
    let home = sys::home_of(user.map_or(0, |user| user.uid)).unwrap_or_else(|| "/".into());
    let own_process = File::open("/proc/self").context("open /proc")?;
    syscalls::unshare_mounts().context("create a mount namespace")?;
    // Before anything else is mounted, so that the copies contain only the host's mounts.
    let binds = open_binds(request, &prepare, user, &home)?;

    let base_dir = base_dir(request, &prepare);
    let lock = lock(&base_dir).context(format_args!("lock {}", base_dir.display()))?;
    let name = if prepare.user.is_empty() { "root" } else { &prepare.user };
    let base = match find_base(&base_dir) {
        Some(base) => base,
        None => {
            create_base(&base_dir, container, &prepare, &Account { credentials: user, name, home: &home })?
        }
    };
    let manifest: Manifest =
        state_file::read(&base_dir.join("manifest.json")).context("read the manifest")?.unwrap_or_default();

    // From here on, the user controls all paths. No program or library may be loaded.
    move_into_link_name_space(base.as_fd(), Some(LinkNameSpaceType::Mount)).context("enter the container")?;
    syscalls::unshare_mounts().context("create a mount namespace")?;
    binds.iter().try_for_each(|bind| bind.attach(user))?;
    // Programs cope with a missing home directory.
    let _ = binds::create(home.as_ref(), true, user);
    let directory = match container.workdir.as_str() {
        "" if request.directory.is_empty() => home,
        "" => request.directory.clone(),
        workdir => Path::new("/")
            .join(&manifest.workdir)
            .join(workdir)
            .components()
            .collect::<PathBuf>()
            .display()
            .to_string(),
    };
    syscalls::as_user(user, || std::env::set_current_dir(&directory))
        .context(format_args!("use {directory} as the working directory"))?;
    // The runtime has cleared these flags. A device file in the image would belong to the user.
    let read_only = if container.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    let flags = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | read_only;
    File::open("/")
        .and_then(|root| syscalls::restrict(root.as_fd(), flags, false))
        .context("restrict the mount of /")?;
    let namespace = openat(&own_process, "ns/mnt", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    let namespace = File::from(namespace.context("open the mount namespace")?);
    let reply = Reply {
        base_dir,
        base: base.as_raw_fd(),
        namespace: namespace.as_raw_fd(),
        directory,
        env: manifest.env,
    };
    Ok((reply, [base, namespace, lock]))
}

/// The bind mounts, each before those inside it.
fn open_binds(
    request: &Request,
    prepare: &Prepare,
    user: Option<&Credentials>,
    home: &str,
) -> Result<Vec<Bind>, String> {
    let Request { rank_dir, container, directory } = request;
    let same = |path: &Path| Mount { source: path.into(), target: path.into(), read_only: false };
    let tmp = Mount { source: prepare.tmp.clone().unwrap_or_else(|| "/tmp".into()), ..same("/tmp".as_ref()) };
    let mut binds = vec![Bind::open(&tmp, None)?, Bind::open(&same(&files::of_user(rank_dir)), None)?];
    // What the user cannot reach on the host is missing in the container too.
    let optional = mount_points(&prepare.mount_source).into_iter().chain(["/etc/firefly".into()]);
    binds.extend(optional.filter_map(|path| Bind::open(&same(&path), user).ok()));
    let directories =
        [container.mount_home.then_some(home), container.workdir.is_empty().then_some(directory)];
    let directories =
        directories.into_iter().flatten().map(Path::new).filter(|path| path.file_name().is_some());
    for mount in
        directories.map(|path| Ok(same(path))).chain(container.mounts.iter().map(|text| text.parse()))
    {
        binds.push(Bind::open(&mount?, user)?);
    }
    binds.sort_by_key(|bind| bind.target.components().count());
    Ok(binds)
}

/// The directory of the base that the attempt's ranks and steps share if they have the same name or image.
fn base_dir(request: &Request, prepare: &Prepare) -> PathBuf {
    let Container { name, image, .. } = &request.container;
    let mut hasher = DefaultHasher::new();
    if name.is_empty() { (false, normalise(image)) } else { (true, name.clone()) }.hash(&mut hasher);
    let attempt = Key { job: prepare.job, epoch: prepare.epoch, rank: prepare.rank }.attempt();
    let state_dir = request.rank_dir.ancestors().nth(2).unwrap_or(&request.rank_dir);
    layers_dir(state_dir).join(attempt).join(format!("{:016x}", hasher.finish()))
}

fn lock(base_dir: &Path) -> io::Result<File> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(base_dir)?;
    let file = File::open(base_dir)?;
    flock(&file, FlockOperation::LockExclusive)?;
    Ok(file)
}

fn find_base(base_dir: &Path) -> Option<File> {
    let mut names = crate::tmp::names(base_dir).into_iter().filter(|name| name.starts_with("holder."));
    names.find_map(|name| state_file::read::<Holder>(&base_dir.join(name)).ok()??.open().ok())
}

fn create_base(
    base_dir: &Path,
    container: &Container,
    prepare: &Prepare,
    account: &Account<'_>,
) -> Result<File, String> {
    if container.image.is_empty() {
        return Err(format!("no container {:?} is on this node: add --container-image", container.name));
    }
    let store = Store::find(mount_points(&prepare.mount_source)).ok_or(
        "this node has no mount of the cluster's file system with images: mount its root with `ff fs mount`",
    )?;
    let name =
        if container.digest.is_empty() { normalise(&container.image) } else { container.digest.clone() };
    let (digest, mut manifest) = store.resolve(&name, &prepare.user)?;
    // A job without a list of GPUs has the whole node.
    let gpu = if prepare.gpu_ids().is_none_or(|ids| !ids.is_empty()) { cdi::gpu_edits()? } else { None };
    if gpu.is_none() && prepare.gpus != 0 {
        return Err("this node has no CDI specification of its GPUs: run `nvidia-ctk cdi generate \
                    --output=/etc/cdi/nvidia.yaml` on it"
            .into());
    }
    let gpu = gpu.unwrap_or_default();
    let variables = gpu.env.iter().filter_map(|variable| variable.split_once('='));
    manifest.env.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    // A layer cannot be mounted twice, and that of an earlier helper may still be in use.
    let layer = base_dir.join(format!("layer.{}", std::process::id()));
    fs::create_dir(&layer)
        .and_then(|()| std::env::set_current_dir(&layer))
        .context("create the writable layer")?;
    layer::mount_root(&store.open_image(&digest)?, account.credentials)?;
    layer::populate(account).context("write to the writable layer")?;
    let record = serde_json::to_vec(&manifest).context("encode the manifest")?;
    state_file::replace(&base_dir.join("manifest.json"), &record, 0o600, false)
        .context("write the manifest")?;
    runtime::create(&gpu)
}

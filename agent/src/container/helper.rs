//! The process that builds a container for a shim. It may block on the file system, which a shim must not.
//!
//! The helper prints one line of JSON, and keeps the namespaces open until its input ends. Meanwhile the shim opens
//! them through `/proc`, and records itself as a holder of the base, where the helpers of other ranks find it.

use super::binds::{self, Bind};
use super::environment::{Environment, Variables};
use super::layer::{self, Account, Layer};
use super::volume::Volume;
use super::{Context, cdi, imports, layers_dir, runtime, syscalls};
use crate::files::{self, Prepare};
use crate::key::Key;
use crate::state_file;
use crate::sys::{self, Credentials, Process};
use crate::user;
use firefly_proto::scheduler::Container;
use firefly_types::ByteSize;
use rustix::fs::{FlockOperation, Mode, OFlags, flock, openat};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use scheduler_job::nccl;
use scheduler_job::store::{Manifest, Store, normalise};
use scheduler_job::{Mount, mount_points};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Holds the request. Other users could read an argument.
pub(super) const REQUEST_VARIABLE: &str = "FIREFLY_CONTAINER_REQUEST";
const DEFAULT_LAYER_BYTES: u64 = 128 << 30;

#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) rank_dir: PathBuf,
    pub(super) container: Option<Container>,
    /// The job's working directory on this node.
    pub(super) directory: String,
    /// The job's variables that name paths.
    pub(super) paths: Variables,
}

impl Request {
    fn state_dir(&self) -> &Path {
        self.rank_dir.ancestors().nth(2).unwrap_or(&self.rank_dir)
    }

    fn attempt_dir(&self, prepare: &Prepare) -> PathBuf {
        let key = Key { job: prepare.job, epoch: prepare.epoch, rank: prepare.rank };
        layers_dir(self.state_dir()).join(key.attempt())
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Reply {
    /// The directory of the base, and the helper's descriptors of both namespaces and of a directory on the volume.
    pub(super) base_dir: PathBuf,
    pub(super) base: RawFd,
    pub(super) namespace: RawFd,
    pub(super) root: RawFd,
    pub(super) layer: Layer,
    pub(super) is_container: bool,
    pub(super) directory: String,
    pub(super) entrypoint: Vec<String>,
    pub(super) environment: Environment,
}

/// A descriptor of another process.
#[derive(Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) process: Process,
    pub(super) fd: RawFd,
}

impl Holder {
    pub(super) fn open(&self) -> io::Result<File> {
        let file = File::open(format!("/proc/{}/fd/{}", self.process.pid, self.fd))?;
        // Checked afterwards, because the process id may have been reused.
        if sys::exists(self.process) { Ok(file) } else { Err(io::ErrorKind::NotFound.into()) }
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
fn build(request: &Request) -> Result<(Reply, Vec<File>), String> {
    let prepare: Prepare = state_file::read(&request.rank_dir.join("prepare.json"))
        .context("read prepare.json")?
        .ok_or("the rank has ended")?;
    syscalls::unshare_mounts().context("create a mount namespace")?;
    match &request.container {
        Some(container) => build_container(request, container, &prepare),
        None => build_scratch(request, &prepare),
    }
}

fn build_scratch(request: &Request, prepare: &Prepare) -> Result<(Reply, Vec<File>), String> {
    let base_dir = request.attempt_dir(prepare).join(format!("import.{}", std::process::id()));
    let lock = lock(&base_dir).context(format_args!("lock {}", base_dir.display()))?;
    let (state_dir, limit) = (request.state_dir(), prepare.imports.scratch_limit());
    let volume = Volume::create(&base_dir, state_dir, prepare.uid, limit, imports::SCRATCH.as_ref())?;
    let namespace = File::open("/proc/self/ns/mnt").context("open the mount namespace")?;
    let root = File::open(imports::SCRATCH).context("open the scratch directory")?;
    let reply = Reply {
        base_dir,
        base: namespace.as_raw_fd(),
        namespace: namespace.as_raw_fd(),
        root: root.as_raw_fd(),
        layer: Layer { volume, warning: None },
        is_container: false,
        directory: String::new(),
        entrypoint: Vec::new(),
        environment: Environment::default(),
    };
    Ok((reply, vec![namespace, root, lock]))
}

fn build_container(
    request: &Request,
    container: &Container,
    prepare: &Prepare,
) -> Result<(Reply, Vec<File>), String> {
    let user = user::credentials(prepare)?;
    let user = user.as_ref();
    let home = sys::home_of(user.map_or(0, |user| user.uid)).unwrap_or_else(|| "/".into());
    let own_process = File::open("/proc/self").context("open /proc")?;
    // Before anything else is mounted, so that the copies contain only the host's mounts.
    let binds = open_binds(request, container, prepare, user, &home)?;

    let base_dir = request.attempt_dir(prepare).join(base_name(container));
    let lock = lock(&base_dir).context(format_args!("lock {}", base_dir.display()))?;
    let name = if prepare.user.is_empty() { "root" } else { &prepare.user };
    let base = match find_base(&base_dir) {
        Some(base) => base,
        None => {
            let account = Account { credentials: user, name, home: &home };
            create_base(&base_dir, request.state_dir(), container, prepare, &account)?
        }
    };
    let manifest: Manifest =
        state_file::read(&base_dir.join("manifest.json")).context("read the manifest")?.unwrap_or_default();
    let layer = state_file::read(&base_dir.join("layer.json"))
        .context("read layer.json")?
        .ok_or("cannot join the container: its layer.json is missing")?;
    let entrypoint = match manifest.entrypoint(&container.image) {
        Err(cause) if container.entrypoint => return Err(cause),
        words => words.unwrap_or_default().to_vec(),
    };

    // From here on, the user controls all paths. No program or library may be loaded.
    move_into_link_name_space(base.as_fd(), Some(LinkNameSpaceType::Mount)).context("enter the container")?;
    let root = File::open("/").context("open the container's root")?;
    syscalls::unshare_mounts().context("create a mount namespace")?;
    binds.iter().try_for_each(|bind| bind.attach(user))?;
    // Programs cope with a missing home directory.
    let _ = binds::create(home.as_ref(), true, user);
    // As with Docker, no layer needs to contain it. If it is needed, the next step reports a failure.
    let _ = binds::create(&Path::new("/").join(&manifest.workdir), true, user);
    let directory = match container.workdir.as_str() {
        "" if request.directory.is_empty() => home.clone(),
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
        root: root.as_raw_fd(),
        layer,
        is_container: true,
        directory,
        entrypoint,
        environment: Environment::inspect(manifest.env, &request.paths, &home, user),
    };
    Ok((reply, vec![base, namespace, root, lock]))
}

/// The bind mounts, each before those inside it.
fn open_binds(
    request: &Request,
    container: &Container,
    prepare: &Prepare,
    user: Option<&Credentials>,
    home: &str,
) -> Result<Vec<Bind>, String> {
    let Request { rank_dir, directory, .. } = request;
    let same = |path: &Path| Mount { source: path.into(), target: path.into(), ..Mount::default() };
    let tmp = Mount { source: prepare.tmp.clone().unwrap_or_else(|| "/tmp".into()), ..same("/tmp".as_ref()) };
    let mut binds = vec![Bind::open(&tmp, None)?];
    // What the user cannot reach on the host is missing in the container too.
    let optional = mount_points(&prepare.mount_source).into_iter().chain(prepare.shared_dir.clone());
    let library = nccl::is_wanted(&prepare.env).then(nccl::library).transpose()?;
    let optional = optional.chain(["/etc/firefly".into()]).chain(library);
    binds.extend(optional.filter_map(|path| Bind::open(&same(&path), user).ok()));
    let directories =
        [container.mount_home.then_some(home), container.workdir.is_empty().then_some(directory)];
    let directories =
        directories.into_iter().flatten().map(Path::new).filter(|path| path.file_name().is_some());
    for mount in
        directories.map(|path| Ok(same(path))).chain(container.mounts.iter().map(|text| text.parse()))
    {
        match mount? {
            mount if mount.source == Path::new(Mount::UMOUNT) => {
                binds.retain(|bind| !bind.target.starts_with(&mount.target));
            }
            mount => binds.push(Bind::open(&mount, user)?),
        }
    }
    binds.push(Bind::open(&same(&files::of_user(rank_dir)), None)?);
    binds.sort_by_key(|bind| bind.target.components().count());
    Ok(binds)
}

/// The name of the base that the attempt's ranks and steps share if they have the same name or image.
fn base_name(Container { name, image, .. }: &Container) -> String {
    let mut hasher = DefaultHasher::new();
    if name.is_empty() { (false, normalise(image)) } else { (true, name.clone()) }.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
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
    state_dir: &Path,
    container: &Container,
    prepare: &Prepare,
    account: &Account<'_>,
) -> Result<File, String> {
    if container.image.is_empty() {
        return Err(format!("no container {:?} is on this node: add --container-image", container.name));
    }
    let store = Store::find(mount_points(&prepare.mount_source), prepare.shared_dir.as_deref()).ok_or(
        "this node has no mount of the cluster's file system with images: mount its root with `ff fs mount`, or set \
         `shared_dir`",
    )?;
    let name =
        if container.digest.is_empty() { normalise(&container.image) } else { container.digest.clone() };
    let open = || {
        let (digest, manifest) = store.resolve(&name, &prepare.user)?;
        Ok::<_, String>((store.open_image(&digest, &prepare.user)?, digest, manifest))
    };
    // On NFS with root squash, only its user can read a private image.
    let as_user =
        |error| syscalls::as_user(account.credentials, || Ok(open())).ok().and_then(Result::ok).ok_or(error);
    let (image, digest, mut manifest) = open().or_else(as_user)?;
    // A job without a list of GPUs has the whole node.
    let gpu = if prepare.gpu_ids().is_none_or(|ids| !ids.is_empty()) { cdi::gpu_edits()? } else { None };
    if gpu.is_none() && prepare.gpus != 0 {
        return Err("this node has no CDI specification of its GPUs: run `nvidia-ctk cdi generate \
                    --output=/etc/cdi/nvidia.yaml` on it"
            .into());
    }
    let gpu = gpu.unwrap_or_default();
    if !manifest.owner.is_empty() {
        gpu.check_hooks()?;
    }
    let variables = gpu.env.iter().filter_map(|variable| variable.split_once('='));
    manifest.env.extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
    // A layer cannot be mounted twice, and that of an earlier helper may still be in use.
    let dir = base_dir.join(format!("layer.{}", std::process::id()));
    fs::create_dir(&dir)
        .and_then(|()| std::env::set_current_dir(&dir))
        .context("create the writable layer")?;
    layer::mount_image(image, state_dir)?;
    let limit = ByteSize(prepare.layer_bytes.unwrap_or(DEFAULT_LAYER_BYTES));
    let volume = Volume::create(&dir, state_dir, prepare.uid, limit, layer::VOLUME.as_ref())?;
    let version = format!("{}-{}", digest.digits(), manifest.imported_unix_ms);
    let warning = layer::mount_root(account.credentials, state_dir, &version)?;
    layer::populate(account).context("write to the writable layer")?;
    let records = [
        ("manifest.json", serde_json::to_vec(&manifest)),
        ("layer.json", serde_json::to_vec(&Layer { volume, warning })),
    ];
    for (name, record) in records {
        let record = record.context(format_args!("encode {name}"))?;
        state_file::replace(&base_dir.join(name), &record, 0o600).context(format_args!("write {name}"))?;
    }
    runtime::create(&gpu)
}

//! The OCI runtime, which turns a root file system into a container.
//!
//! The container is created, but never started. Its mount namespace stays open, and the shim starts commands in it
//! exactly as it does on the host. So they keep their cgroup, parent, signals and secrets.

use super::{Context, cdi, layer, syscalls};
use crate::disk_image::find_program;
use rustix::mount::{UnmountFlags, unmount};
use scheduler_job::program::{LIBRARIES, LOADER, PROGRAM};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The installed runtime. crun is preferred, because it is faster.
pub(super) fn find() -> Option<PathBuf> {
    ["crun", "runc"].into_iter().find_map(find_program)
}

fn bind(source: &str, target: &str, options: &[&str]) -> Value {
    json!({ "source": source, "destination": target, "type": "bind", "options": options })
}

/// The mounts that make `ff` work in any image.
fn own_mounts() -> Result<Vec<Value>, String> {
    let program = std::env::current_exe().context("locate ff")?.display().to_string();
    // An upgrade has replaced the file, and a deleted file cannot be mounted.
    let mut mounts = vec![bind(program.trim_end_matches(" (deleted)"), PROGRAM, &["bind", "ro"])];
    for path in syscalls::loaded_libraries() {
        let name = path.rsplit('/').next().unwrap_or_default();
        let target = if name.starts_with("ld-") { LOADER.to_owned() } else { format!("{LIBRARIES}/{name}") };
        mounts.push(bind(&path, &target, &["bind", "ro"]));
    }
    Ok(mounts)
}

fn configuration(gpu: &cdi::Edits) -> Result<Value, String> {
    let mut mounts = own_mounts()?;
    for mount in gpu.mounts.iter().filter(|mount| !Path::new(&mount.container_path).starts_with("/dev")) {
        let cdi::Mount { host_path, container_path, options, kind } = mount;
        let kind = kind.as_deref().unwrap_or("bind");
        mounts.push(
            json!({ "source": host_path, "destination": container_path, "type": kind, "options": options }),
        );
    }
    // These come last, so that no link in the image can make the runtime create a mount point on the host.
    mounts.extend(["/proc", "/dev", "/sys"].map(|path| bind(path, path, &["rbind", "rslave"])));
    let mut hooks = std::collections::BTreeMap::<&str, Vec<Value>>::new();
    for cdi::Hook { hook_name, path, args, env } in &gpu.hooks {
        hooks.entry(hook_name).or_default().push(json!({ "path": path, "args": args, "env": env }));
    }
    Ok(json!({
        "ociVersion": "1.0.2",
        "root": { "path": std::path::absolute(layer::ROOT).context("locate the layer")? },
        "process": { "args": [LOADER], "cwd": "/", "user": { "uid": 0, "gid": 0 }, "noNewPrivileges": true },
        "mounts": mounts,
        "hooks": hooks,
        "linux": { "namespaces": [{ "type": "mount" }] },
    }))
}

/// Creates a container from the layer in the current directory, and returns its mount namespace.
pub(super) fn create(gpu: &cdi::Edits) -> Result<File, String> {
    let runtime = find().ok_or("no OCI runtime is installed on this node: install crun or runc")?;
    fs::write("config.json", configuration(gpu)?.to_string()).context("write config.json")?;
    let is_crun = runtime.ends_with("crun");
    if is_crun {
        // crun refuses hybrid cgroups even if it manages none. Only this namespace is affected.
        let _ = unmount("/sys/fs/cgroup/unified", UnmountFlags::DETACH);
    }
    let (name, state) = (format!("firefly-{}", std::process::id()), std::path::absolute("runtime"));
    let state = state.context("locate the layer")?;
    let run = |arguments: &[&str], after_name: &[&str]| {
        // A file, because the container's first process would keep a pipe open.
        let log = File::create("runtime.log").context("create runtime.log")?;
        let mut command = Command::new(&runtime);
        command.arg("--root").arg(&state).args(is_crun.then_some("--cgroup-manager=disabled"));
        command
            .args(arguments)
            .arg(&name)
            .args(after_name)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        if command.status().context(format_args!("run {}", runtime.display()))?.success() {
            return Ok(());
        }
        let log = fs::read_to_string("runtime.log").unwrap_or_default();
        Err(format!("{} {} has failed: {}", runtime.display(), arguments[0], log.trim().replace('\n', "; ")))
    };
    run(&["create", "--no-new-keyring", "--pid-file", "pid"], &[])?;
    let namespace =
        fs::read_to_string("pid").and_then(|pid| File::open(format!("/proc/{}/ns/mnt", pid.trim())));
    if is_crun {
        // crun's `delete` kills only through a cgroup or a PID namespace, and this container has neither.
        run(&["kill"], &["KILL"])?;
    }
    run(&["delete", "--force"], &[])?;
    namespace.context("open the container's mount namespace")
}

//! A mock of a node with NVIDIA GPUs, for unit and integration tests: `nvidia-smi`, procfs and
//! sysfs in a directory.

use std::fs;
use std::path::Path;
use std::process::Command;

/// Prints the files beside `bin/`. Without `actions`, it behaves like a driver that is too old for
/// `gpu_recovery_action`.
const NVIDIA_SMI: &str = r#"#!/bin/sh
cd "$(dirname "$0")/.."
if [ -e error ]; then cat error; exit 15; fi
case "$1" in
    -L) cat listing ;;
    --query-gpu=uuid,gpu_recovery_action)
        cat actions 2> /dev/null || { echo 'Field "gpu_recovery_action" is not a valid field to query.'; exit 2; } ;;
    --query-gpu=index,uuid,*) cat rows ;;
    --query-compute-apps=pid,used_memory) cat processes 2> /dev/null || true ;;
    *) exit 2 ;;
esac
"#;

const NVIDIA_MODPROBE: &str = r#"#!/bin/sh
cd "$(dirname "$0")/.."
[ "$*" = "-u -c 0" ] && mkdir -p dev && touch dev/nvidia-uvm
"#;

/// Replaces a file under `root` atomically, because an agent may be reading it.
pub(crate) fn write(root: &Path, path: &str, text: &str) {
    let (path, temporary) = (root.join(path), root.join("mock.new"));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&temporary, text).unwrap();
    fs::rename(temporary, path).unwrap();
}

/// The `nvidia-smi` rows of the given GPUs. Like the real program, it numbers them without gaps.
pub(crate) fn rows(gpus: &[u32]) -> String {
    let row = |(index, gpu)| {
        format!(
            "{index}, GPU-{gpu}, 97, 41, 71234, 10325, 61, 512.37, [N/A], 0, 00000000:A{gpu}:00.0, Disabled, \
             NVIDIA H100 80GB HBM3\n"
        )
    };
    gpus.iter().enumerate().map(row).collect()
}

/// Creates `count` GPUs. GPU N is on NUMA node N, and the device minors are in reverse order.
pub(crate) fn install(root: &Path, count: u32) {
    for (name, script) in [("nvidia-smi", NVIDIA_SMI), ("nvidia-modprobe", NVIDIA_MODPROBE)] {
        write(root, "bin/source", script);
        // A file that this process had open for writing may fail to run with ETXTBSY while other tests
        // fork.
        let copied = Command::new("install").args(["source", name]).current_dir(root.join("bin")).status();
        assert!(copied.unwrap().success());
    }
    write(root, "rows", &rows(&(0..count).collect::<Vec<_>>()));
    for gpu in 0..count {
        let (address, minor) = (format!("0000:a{gpu}:00.0"), count - 1 - gpu);
        let information =
            format!("GPU UUID: \t GPU-{gpu}\nBus Location: \t {address}\nDevice Minor: \t {minor}\n");
        write(root, &format!("proc/driver/nvidia/gpus/{address}/information"), &information);
        write(root, &format!("sys/bus/pci/devices/{address}/numa_node"), &format!("{gpu}\n"));
    }
}

//! Queries of the NVIDIA driver through `nvidia-smi`, procfs and sysfs. `nvidia-smi` is a separate
//! process, so a hung driver blocks only the thread that waits for it.

use crate::check_result::clean;
use crate::config::{AgentConfig, Simulation};
use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The queried fields. The name is last, because it may contain commas.
const FIELDS: &str = "index,uuid,utilization.gpu,utilization.memory,memory.used,memory.free,temperature.gpu,\
                      power.draw,clocks.sm,ecc.errors.uncorrected.volatile.total,pci.bus_id,\
                      mig.mode.current,name";
/// A query that takes longer counts as failed.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// A physical GPU. Values that it does not support are `None`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Gpu {
    pub(crate) index: u32,
    pub(crate) uuid: String,
    /// Compute and memory utilisation in percent; MiB used and free; °C; W; MHz.
    pub(crate) readings: [Option<f64>; 7],
    pub(crate) uncorrected_errors: u64,
    /// The PCI address, as the kernel writes it.
    pub(crate) address: String,
    /// The MIG instances. `None` if MIG mode is off.
    pub(crate) instances: Option<Vec<MigInstance>>,
    pub(crate) name: String,
    /// The recovery action that the driver requests, such as `Reset`.
    pub(crate) recovery_action: Option<String>,
    /// The reason why `/dev/nvidia-uvm` is missing, without which CUDA cannot use the GPU.
    pub(crate) missing_uvm: Option<String>,
    /// The N of `/dev/nvidiaN`, which need not equal `index`.
    pub(crate) minor: Option<u32>,
    pub(crate) numa_node: Option<u32>,
}

impl Gpu {
    /// Its utilisation is unknown, so that no job is stopped for leaving it idle.
    fn simulated(simulation: &Simulation, index: u32) -> Self {
        let free_mib = (simulation.gpu_memory.0 >> 20) as f64;
        Self {
            index,
            uuid: format!("GPU-simulated-{}-{index}", simulation.name),
            readings: [None, None, Some(0.0), Some(free_mib), None, None, None],
            address: format!("0000:{index:02x}:00.0"),
            name: simulation.gpu_type.clone(),
            minor: Some(index),
            ..Self::default()
        }
    }

    /// The memory that programs can use.
    pub(crate) fn usable_mib(&self) -> Option<u32> {
        Some((self.readings[2]? + self.readings[3]?) as u32)
    }

    /// The size on the data sheet. Error correction and the driver take up to a tenth: an L4 of 24 GiB reports 22.
    pub(crate) fn memory_gib(&self) -> Option<u32> {
        let reported = (f64::from(self.usable_mib()?) / 1024.0).round() as u32;
        let nominal = reported.checked_next_multiple_of(8)?;
        Some(if nominal - reported <= nominal / 10 { nominal } else { reported })
    }
}

/// A partition of a GPU in Multi-Instance GPU mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MigInstance {
    pub(crate) uuid: String,
    /// For example `1g.10gb`.
    pub(crate) profile: String,
}

impl MigInstance {
    pub(crate) fn memory_gib(&self) -> Option<u32> {
        self.profile.rsplit_once("gb")?.0.rsplit('.').next()?.parse().ok()
    }
}

/// The result of one query.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Survey {
    Listed(Vec<Gpu>),
    /// `nvidia-smi` is not installed. Only the number of device files is known.
    DeviceFiles(u32),
    /// `nvidia-smi` failed. That is normal on a node without GPUs.
    Failed {
        reason: String,
        has_gpus: bool,
    },
}

/// The locations of the driver's interfaces.
#[derive(Clone, Debug)]
pub(crate) struct Driver {
    /// The `nvidia-smi` program.
    pub(crate) program: PathBuf,
    /// The `nvidia-modprobe` program.
    pub(crate) modprobe: PathBuf,
    /// The directory that contains `dev`, `proc` and `sys`.
    pub(crate) root: PathBuf,
    /// The GPUs to report without asking the driver.
    pub(crate) simulation: Option<Simulation>,
}

impl Driver {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { program: "nvidia-smi".into(), modprobe: "nvidia-modprobe".into(), root, simulation: None }
    }

    pub(crate) fn of(config: &AgentConfig) -> Self {
        Self { simulation: config.simulation.clone(), ..Self::new(config.gpu_root.clone()) }
    }

    /// The bytes of GPU memory of each process, by its ID. Blocks for as long as the driver does. The health check
    /// reports a driver that fails.
    pub(crate) fn process_memory(&self) -> BTreeMap<u32, u64> {
        let rows = self.run(&["--query-compute-apps=pid,used_memory", "--format=csv,noheader,nounits"]);
        let parse = |row: &str| {
            let (pid, mib) = row.split_once(',')?;
            Some((pid.trim().parse().ok()?, u64::from(mib.trim().parse::<u32>().ok()?) << 20))
        };
        rows.unwrap_or_default().lines().filter_map(parse).collect()
    }

    /// Queries all GPUs. Blocks for as long as the driver does.
    pub(crate) fn survey(&self) -> Survey {
        if let Some(simulation) = &self.simulation {
            return Survey::Listed(
                (0..simulation.gpus).map(|index| Gpu::simulated(simulation, index)).collect(),
            );
        }
        match self.list() {
            Ok(gpus) => Survey::Listed(gpus),
            Err(None) => {
                let count = self.device_files();
                if count > 0 {
                    // Not checked, because these files alone do not prove that the node runs CUDA.
                    let _ = self.create_uvm();
                }
                Survey::DeviceFiles(count)
            }
            Err(Some(reason)) => self.failure(reason),
        }
    }

    /// The result of a query that has exceeded [`QUERY_TIMEOUT`].
    pub(crate) fn timed_out() -> Survey {
        let reason = format!("nvidia-smi timed out after {} s", QUERY_TIMEOUT.as_secs());
        Survey::Failed { reason, has_gpus: true }
    }

    fn failure(&self, reason: String) -> Survey {
        let bound = fs::read_dir(self.root.join("proc/driver/nvidia/gpus")).map_or(0, Iterator::count);
        Survey::Failed { reason, has_gpus: bound > 0 }
    }

    /// The error is `None` if `nvidia-smi` is not installed.
    fn list(&self) -> Result<Vec<Gpu>, Option<String>> {
        let mut gpus = parse_gpus(&self.query(FIELDS)?);
        // A separate query, because older drivers reject this field.
        let actions = self.query("uuid,gpu_recovery_action").unwrap_or_default();
        let has_mig = gpus.iter().any(|gpu| gpu.instances.is_some());
        let mut instances = if has_mig { parse_instances(&self.run(&["-L"])?) } else { BTreeMap::new() };
        for gpu in &mut gpus {
            gpu.recovery_action = recovery_action(&actions, &gpu.uuid);
            if gpu.instances.is_some() {
                gpu.instances = Some(instances.remove(&gpu.uuid).unwrap_or_default());
            }
            let read = |path: String| fs::read_to_string(self.root.join(path)).unwrap_or_default();
            let information = read(format!("proc/driver/nvidia/gpus/{}/information", gpu.address));
            gpu.minor =
                information.lines().find_map(|line| line.strip_prefix("Device Minor:")?.trim().parse().ok());
            // The kernel writes -1 if the node is unknown.
            gpu.numa_node =
                read(format!("sys/bus/pci/devices/{}/numa_node", gpu.address)).trim().parse().ok();
        }
        // Without minors this is not NVIDIA's kernel driver. WSL, for example, has no such device.
        if gpus.iter().any(|gpu| gpu.minor.is_some())
            && let Err(cause) = self.create_uvm()
        {
            gpus.iter_mut().for_each(|gpu| gpu.missing_uvm = Some(cause.clone()));
        }
        Ok(gpus)
    }

    /// Creates `/dev/nvidia-uvm` unless it exists. CUDA would do so through a setuid program, which jobs cannot use.
    fn create_uvm(&self) -> Result<(), String> {
        let device = self.root.join("dev/nvidia-uvm");
        if device.exists() {
            return Ok(());
        }
        match Command::new(&self.modprobe).args(["-u", "-c", "0"]).stdin(Stdio::null()).output() {
            _ if device.exists() => Ok(()),
            Ok(output) => Err(format!("`nvidia-modprobe -u -c 0` did not create it ({})", output.status)),
            Err(e) => Err(format!("cannot run nvidia-modprobe: {e}")),
        }
    }

    fn query(&self, fields: &str) -> Result<String, Option<String>> {
        self.run(&[&format!("--query-gpu={fields}"), "--format=csv,noheader,nounits"])
    }

    fn run(&self, arguments: &[&str]) -> Result<String, Option<String>> {
        let output = Command::new(&self.program).args(arguments).stdin(Stdio::null()).output();
        let output = output
            .map_err(|e| (e.kind() != ErrorKind::NotFound).then(|| format!("cannot run nvidia-smi: {e}")))?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Ok(text);
        }
        // Most errors go to standard output, possibly between the rows of healthy GPUs.
        let errors = String::from_utf8_lossy(&output.stderr);
        let is_message = |line: &&str| !line.trim().is_empty() && parse_gpu(line).is_none();
        let message = text.lines().chain(errors.lines()).find(is_message).unwrap_or_default();
        Err(Some(format!("nvidia-smi failed ({}): {}", output.status, clean(message))))
    }

    fn device_files(&self) -> u32 {
        let entries = fs::read_dir(self.root.join("dev")).into_iter().flatten().flatten();
        let numbers = entries
            .filter_map(|entry| entry.file_name().to_str()?.strip_prefix("nvidia")?.parse::<u8>().ok());
        u32::try_from(numbers.count()).unwrap_or(0)
    }
}

fn parse_gpus(text: &str) -> Vec<Gpu> {
    text.lines().filter_map(parse_gpu).collect()
}

/// Parses a CSV row of [`FIELDS`]. Unsupported values are `[N/A]` or `[Not Supported]`.
fn parse_gpu(line: &str) -> Option<Gpu> {
    let mut values = line.splitn(FIELDS.split(',').count(), ',').map(str::trim);
    let (index, uuid) = (values.next()?.parse().ok()?, values.next()?);
    let mut readings = [None; 7];
    for reading in &mut readings {
        *reading = values.next()?.parse().ok().filter(|value: &f64| value.is_finite());
    }
    let uncorrected_errors = values.next()?.parse().unwrap_or(0);
    // `00000000:CA:00.0` is `0000:ca:00.0` in sysfs.
    let (domain, rest) = values.next()?.split_once(':')?;
    let address = format!("{:04x}:{}", u32::from_str_radix(domain, 16).ok()?, rest.to_ascii_lowercase());
    let instances = (values.next()? == "Enabled").then(Vec::new);
    let name = values.next()?.to_owned();
    // A GPU that reports an error in place of its UUID cannot be assigned, and counts as missing.
    let uuid = uuid.starts_with("GPU-").then(|| uuid.to_owned())?;
    Some(Gpu { index, uuid, readings, uncorrected_errors, address, instances, name, ..Gpu::default() })
}

/// Parses `nvidia-smi -L` into the MIG instances of each GPU, by the GPU's UUID.
fn parse_instances(text: &str) -> BTreeMap<String, Vec<MigInstance>> {
    let (mut all, mut parent) = (BTreeMap::<String, Vec<MigInstance>>::new(), "");
    for line in text.lines() {
        let Some((label, uuid)) = line.split_once("(UUID: ") else { continue };
        let uuid = uuid.trim_end().trim_end_matches(')');
        match label.split_whitespace().collect::<Vec<_>>()[..] {
            ["MIG", profile, ..] => {
                let instance = MigInstance { uuid: uuid.to_owned(), profile: profile.to_owned() };
                all.entry(parent.to_owned()).or_default().push(instance);
            }
            _ => parent = uuid,
        }
    }
    all
}

/// A GPU's pending action, from rows of `uuid, gpu_recovery_action`.
fn recovery_action(rows: &str, uuid: &str) -> Option<String> {
    let action = rows.lines().find_map(|row| row.strip_prefix(uuid)?.strip_prefix(','))?.trim();
    (!["None", "N/A", "[N/A]", "[Not Supported]", ""].contains(&action)).then(|| clean(action))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_has_the_memory_of_its_data_sheet() {
        for (free_mib, gib) in
            [(14_913, 16), (22_478, 24), (45_369, 48), (40_326, 40), (80_995, 80), (11_002, 11)]
        {
            let mut gpu = Gpu::default();
            (gpu.readings[2], gpu.readings[3]) = (Some(4.0), Some(free_mib.into()));
            assert_eq!(gpu.memory_gib(), Some(gib));
        }
    }
    use crate::gpu::mock::MockNode;

    #[test]
    fn gpus_are_listed_with_their_device_minor_and_numa_node() {
        let node = MockNode::new(2);
        let Survey::Listed(gpus) = node.driver().survey() else { panic!("the query failed") };
        let found: Vec<_> = gpus
            .iter()
            .map(|gpu| (gpu.uuid.as_str(), gpu.address.as_str(), gpu.minor, gpu.numa_node))
            .collect();
        assert_eq!(
            found,
            [("GPU-0", "0000:a0:00.0", Some(1), Some(0)), ("GPU-1", "0000:a1:00.0", Some(0), Some(1))]
        );
        assert_eq!((gpus[0].name.as_str(), &gpus[0].recovery_action), ("NVIDIA H100 80GB HBM3", &None));
        assert_eq!((gpus[0].readings[0], gpus[0].readings[6]), (Some(97.0), None));

        node.write("actions", "GPU-0, None\nGPU-1, Drain and Reset\n");
        let Survey::Listed(gpus) = node.driver().survey() else { panic!("the query failed") };
        assert_eq!(
            (&gpus[0].recovery_action, gpus[1].recovery_action.as_deref()),
            (&None, Some("Drain and Reset"))
        );
    }

    #[test]
    fn the_uvm_device_is_created_or_the_check_fails() {
        let node = MockNode::new(1);
        let health = |driver: Driver| crate::gpu::inventory::health(&driver.survey(), 1).evidence;
        let without_program = || Driver { modprobe: "/no/nvidia-modprobe".into(), ..node.driver() };
        let evidence = health(without_program());
        assert!(evidence.contains("/dev/nvidia-uvm is missing: cannot run nvidia-modprobe"), "{evidence}");
        assert!(health(Driver { modprobe: "false".into(), ..node.driver() }).contains("did not create it"));
        assert_eq!(health(node.driver()), "");
        assert_eq!(health(without_program()), "", "the device exists now");
    }

    #[test]
    fn mig_instances_belong_to_the_gpu_above_them() {
        let instances = parse_instances(
            "GPU 0: NVIDIA A100-SXM4-40GB (UUID: GPU-a)\n  MIG 3g.20gb     Device  0: (UUID: MIG-x)\n  \
             MIG 1g.5gb      Device  1: (UUID: MIG-y)\nGPU 1: NVIDIA A100-SXM4-40GB (UUID: GPU-b)\n",
        );
        let instance = |uuid: &str, profile: &str| MigInstance { uuid: uuid.into(), profile: profile.into() };
        assert_eq!(
            instances,
            [("GPU-a".into(), vec![instance("MIG-x", "3g.20gb"), instance("MIG-y", "1g.5gb")])].into()
        );
    }

    #[test]
    fn a_failure_is_reported_with_the_driver_message() {
        let node = MockNode::new(1);
        node.write("error", "Unable to determine the device handle for GPU0000:A0:00.0: Unknown Error\n");
        let Survey::Failed { reason, has_gpus: true } = node.driver().survey() else { panic!("no failure") };
        assert!(reason.contains("15): Unable to determine the device handle"), "{reason}");
        let node = MockNode::new(0);
        node.write("error", "No devices were found\n");
        assert!(matches!(node.driver().survey(), Survey::Failed { has_gpus: false, .. }));
    }

    #[test]
    fn device_files_are_counted_without_nvidia_smi() {
        let node = MockNode::new(0);
        for name in ["nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm"] {
            node.write(&format!("dev/{name}"), "");
        }
        let driver = Driver { program: "/no/nvidia-smi".into(), ..node.driver() };
        assert_eq!(driver.survey(), Survey::DeviceFiles(2));
    }

    #[test]
    fn malformed_output_yields_no_gpus() {
        let lost = "0, [Unknown Error], 1, 1, 1, 1, 1, 1, 1, 0, 00000000:A0:00.0, Disabled, x";
        for text in ["", ",", "x, y", "0", "0, GPU-a, nan, inf", "No devices were found\n", lost] {
            assert_eq!(parse_gpus(text), [], "{text}");
        }
    }
}

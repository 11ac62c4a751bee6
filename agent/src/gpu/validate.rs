//! The GPU test of `ff node validate`.

use super::cuda::Cuda;
use super::driver::{Driver, QUERY_TIMEOUT, Survey};
use super::inventory::health;
use crate::check_result::State;
use scheduler_job::variables::VISIBLE_DEVICES;
use std::sync::mpsc;
use std::time::Duration;

/// The variable in which the agent passes the expected number of GPUs to a validation job.
pub(crate) const EXPECTED_VARIABLE: &str = "FIREFLY_EXPECTED_GPUS";
/// Timeout of the CUDA tests of all GPUs together.
const CUDA_TIMEOUT: Duration = Duration::from_secs(300);

/// Counts this machine's GPUs, queries their errors, and copies and computes on each one. Returns a
/// summary, or `None` if the machine has no GPU and should have none. Without `expected`, the
/// number is the one that the agent expects, if it has started this process.
pub fn validate_gpus(expected: Option<u32>) -> Result<Option<String>, String> {
    let expected = expected.or_else(|| std::env::var(EXPECTED_VARIABLE).ok()?.parse().ok());
    let visible = std::env::var(VISIBLE_DEVICES).ok();
    validate(Driver::new("/".into()), "libcuda.so.1".into(), expected.unwrap_or(0), visible.as_deref())
}

/// The fault for which the agent would cordon this machine, if the GPU driver reports one within `timeout`.
pub fn gpu_fault(timeout: Duration) -> Option<String> {
    // `true` takes the place of nvidia-modprobe, which would create a device file.
    let driver = Driver { modprobe: "true".into(), ..Driver::new("/".into()) };
    let mut survey = within(timeout, move || driver.survey())?;
    if let Survey::Listed(gpus) = &mut survey {
        let cause = || "nvidia-modprobe is not installed".to_owned();
        let can_create = crate::disk_image::find_program("nvidia-modprobe").is_some();
        for gpu in gpus {
            gpu.missing_uvm = (gpu.missing_uvm.is_some() && !can_create).then(cause);
        }
    }
    let result = health(&survey, 0);
    (result.state == State::Critical).then_some(result.evidence)
}

fn validate(
    driver: Driver,
    library: String,
    expected: u32,
    visible: Option<&str>,
) -> Result<Option<String>, String> {
    let survey = within(QUERY_TIMEOUT, move || driver.survey()).unwrap_or_else(Driver::timed_out);
    let result = health(&survey, expected);
    if result.state == State::Critical {
        return Err(result.evidence);
    }
    let gpus = match survey {
        Survey::DeviceFiles(1..) => return Err("cannot query the GPUs: nvidia-smi is not in PATH".into()),
        Survey::Listed(gpus) if !gpus.is_empty() => gpus,
        _ => return Ok(None),
    };
    if let Some(gpu) = gpus.iter().find(|gpu| gpu.uncorrected_errors > 0) {
        return Err(format!("GPU {} has {} uncorrectable memory errors", gpu.index, gpu.uncorrected_errors));
    }
    let tested = within(CUDA_TIMEOUT, move || {
        let cuda = Cuda::load(&library)?;
        let count = cuda.device_count()?;
        (0..count)
            .try_for_each(|device| cuda.test(device).map_err(|e| format!("CUDA device {device}: {e}")))?;
        Ok::<_, String>(count as usize)
    });
    let tested =
        tested.ok_or_else(|| format!("the CUDA test timed out after {} s", CUDA_TIMEOUT.as_secs()))??;
    let selected = visible.map_or(gpus.len(), |list| list.split(',').count());
    // CUDA does not offer all MIG instances to one process.
    if tested < selected && gpus.iter().all(|gpu| gpu.instances.is_none()) {
        return Err(format!("CUDA finds only {tested} of {selected} GPUs"));
    }
    Ok(Some(format!("{} of {}; copies and a kernel verified on {tested}", gpus.len(), gpus[0].name)))
}

/// Runs `work` on its own thread, which is abandoned if it hangs in the driver.
fn within<T: Send + 'static>(timeout: Duration, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, result) = mpsc::channel();
    std::thread::spawn(move || sender.send(work()));
    result.recv_timeout(timeout).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gpu::mock::{MockNode, rows};
    use std::process::Command;

    /// Builds the mock CUDA driver with two devices. `fault` selects a defect of the second one.
    fn library(node: &MockNode, fault: &str) -> String {
        let path = node.0.path().join(format!("libcuda-{fault}.so")).display().to_string();
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mock_libcuda.c");
        let built = Command::new("cc")
            .args(["-shared", "-fPIC", "-O1", &format!("-DFAULT={fault}"), source, "-o", &path])
            .status();
        assert!(built.unwrap().success());
        path
    }

    #[test]
    fn healthy_gpus_pass_unless_one_is_missing() {
        let node = MockNode::new(2);
        let library = library(&node, "NONE");
        let run = |expected| validate(node.driver(), library.clone(), expected, None);
        assert_eq!(run(2).unwrap().unwrap(), "2 of NVIDIA H100 80GB HBM3; copies and a kernel verified on 2");
        assert!(run(3).unwrap_err().contains("found 2 of 3 GPUs"));
        node.write("rows", &rows(&[0, 1, 2]));
        assert_eq!(run(0).unwrap_err(), "CUDA finds only 2 of 3 GPUs");
        node.write("rows", &rows(&[0]).replace("[N/A], 0,", "[N/A], 3,"));
        assert_eq!(run(0).unwrap_err(), "GPU 0 has 3 uncorrectable memory errors");
        node.write("error", "No devices were found");
        assert!(run(0).unwrap_err().contains("No devices"));
    }

    #[test]
    fn defective_gpus_fail() {
        let node = MockNode::new(2);
        for (fault, message) in [
            ("COPY", "a copy to the GPU and back returned wrong data in 1 of"),
            ("KERNEL", "the test kernel returned wrong data in 1 of"),
            ("LAUNCH", "cuCtxSynchronize failed with CUDA_ERROR_LAUNCH_FAILED (719)"),
        ] {
            let error = validate(node.driver(), library(&node, fault), 2, None).unwrap_err();
            assert!(error.starts_with(&format!("CUDA device 1: {message}")), "{error}");
        }
        let error = validate(node.driver(), "/no/libcuda.so.1".into(), 2, None).unwrap_err();
        assert!(error.contains("cannot load the CUDA driver"), "{error}");
    }

    #[test]
    fn a_machine_without_gpus_is_skipped_unless_some_are_expected() {
        let node = MockNode::new(0);
        node.write("error", "No devices were found");
        assert_eq!(validate(node.driver(), String::new(), 0, None), Ok(None));
        assert!(validate(node.driver(), String::new(), 8, None).is_err());
    }
}

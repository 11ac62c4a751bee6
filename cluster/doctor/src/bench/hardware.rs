//! A machine's hardware and CPU load, as the kernel describes them.

use super::measurements::Hardware;
use crate::host::read;
use firefly_net::Fabric;
use std::time::Duration;

pub(super) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

pub(super) fn describe() -> Hardware {
    let field = |file: &str, name: &str| {
        let text = read(file);
        let value = text.lines().find(|line| line.starts_with(name)).and_then(|line| line.split_once(':'));
        value.map_or("", |(_, value)| value.trim()).to_owned()
    };
    let port_rate = |name: &str| {
        let (device, port) = name.split_once(':').unwrap_or((name, "1"));
        bytes_per_second(&read(format!("/sys/class/infiniband/{device}/ports/{port}/rate")))
    };
    let ports = Fabric::shared().report().rails.into_iter().filter(|rail| rail.up);
    Hardware {
        firefly_version: env!("CARGO_PKG_VERSION").to_owned(),
        kernel: read("/proc/sys/kernel/osrelease"),
        cpu: field("/proc/cpuinfo", "model name"),
        cores: cores(),
        memory_bytes: firefly_types::memory::total_bytes(),
        rdma_ports: ports.filter_map(|port| port_rate(&port.name).map(|rate| (port.name, rate))).collect(),
    }
}

/// Converts a port's rate, such as `200 Gb/sec (4X HDR)`.
fn bytes_per_second(rate: &str) -> Option<f64> {
    Some(rate.split_once(" Gb/sec")?.0.parse::<f64>().ok()? * 1e9 / 8.0)
}

/// The busy ticks and all ticks in `/proc/stat`. The columns of guests are part of the first two.
fn ticks(stat: &str) -> [f64; 2] {
    let columns: Vec<f64> = stat.split_whitespace().skip(1).take(8).flat_map(str::parse).collect();
    let (all, idle): (f64, f64) = (columns.iter().sum(), columns.iter().skip(3).take(2).sum());
    [all - idle, all]
}

/// The busy share of all CPUs during the next `duration`.
pub(super) async fn watch_cpus(duration: Duration) -> f64 {
    let [busy_before, all_before] = ticks(&read("/proc/stat"));
    tokio::time::sleep(duration).await;
    let [busy, all] = ticks(&read("/proc/stat"));
    (busy - busy_before) / (all - all_before).max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_rates_and_cpu_ticks_are_read_as_the_kernel_prints_them() {
        let rates = ["200 Gb/sec (4X HDR)", "2.5 Gb/sec (1X SDR)", ""].map(bytes_per_second);
        assert_eq!(rates, [Some(25e9), Some(312.5e6), None]);
        assert_eq!(ticks("cpu  10 1 5 100 50 2 3 4 7 0\ncpu0 1 1 1 1"), [25.0, 175.0]);
    }
}

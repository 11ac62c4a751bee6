//! The conclusions from comparing machines: clocks, host names, MTUs, RDMA devices and versions.

use super::examined;
use crate::finding::Finding;
use crate::survey::{Clock, Machine};
use crate::words::clock_offset;
use std::collections::BTreeMap;

/// The largest harmless difference between clocks, as in the agent's check.
const MAX_CLOCK_SKEW_MS: i64 = 1000;

pub(super) fn diagnose(machines: &[Machine]) -> Vec<Finding> {
    [clocks, host_names, settings, rdma].iter().flat_map(|check| check(machines)).collect()
}

/// The most frequent value. The earliest wins a tie.
pub(super) fn commonest<T: Ord + Copy>(values: impl Iterator<Item = T> + Clone) -> Option<T> {
    let mut counts = BTreeMap::<T, usize>::new();
    values.clone().for_each(|value| *counts.entry(value).or_default() += 1);
    values.min_by_key(|value| std::cmp::Reverse(counts[value]))
}

fn clocks(machines: &[Machine]) -> Vec<Finding> {
    let clocks: Vec<_> = machines.iter().filter_map(|machine| Some((machine, machine.clock?))).collect();
    let differ = |a: &Clock, b: &Clock| {
        a.ahead_ms.abs_diff(b.ahead_ms) > (MAX_CLOCK_SKEW_MS + a.error_ms + b.error_ms).unsigned_abs()
    };
    let supporters = |clock| clocks.iter().filter(|(_, other)| !differ(clock, other)).count();
    let is_synchronised = |machine: &Machine| {
        machine
            .report
            .as_ref()
            .is_some_and(|report| report.findings.iter().all(|found| found.check != "clock"))
    };
    let reference = clocks.iter().max_by_key(|(machine, clock)| {
        (supporters(clock), is_synchronised(machine), std::cmp::Reverse(clock.ahead_ms.unsigned_abs()))
    });
    let Some((trusted, reference)) = reference else { return Vec::new() };
    let has_majority = supporters(reference) * 2 > clocks.len();
    let wrong = clocks.iter().filter(|(_, clock)| differ(clock, reference)).map(|(machine, clock)| {
        let offset = clock_offset(clock.ahead_ms.saturating_sub(reference.ahead_ms));
        let (others, scope) = match has_majority {
            true => ("the other machines".to_owned(), ""),
            false => (trusted.label(), " on both machines"),
        };
        let fix = format!("`timedatectl set-ntp true`{scope}");
        Finding::error("clock", format!("its clock is {offset} {others}"), fix).on(machine.label())
    });
    wrong.collect()
}

fn host_names(machines: &[Machine]) -> Vec<Finding> {
    let compute = examined(machines).filter(|(_, report)| report.runs_jobs);
    let mut findings = Vec::new();
    for (machine, report) in compute.clone() {
        let mut others = compute.clone().filter(|(_, other)| other.system != report.system).peekable();
        // Names matter only for jobs on several machines.
        if others.peek().is_none() {
            continue;
        }
        let name = &report.host_name;
        if others.any(|(_, other)| other.host_name == *name) {
            let problem = format!("several machines have the host name {name}, so NCCL takes them for one");
            let fix = "`hostnamectl set-hostname NAME`, with a different name on each";
            findings.push(Finding::warning("names", problem, fix).on(machine.label()));
        }
        if let Some(ip) = report.own_name.iter().flatten().next().filter(|ip| ip.is_loopback()) {
            let problem = format!(
                "/etc/hosts maps its host name to {ip}, so a job that finds its own address by name, without \
                 GLOO_SOCKET_IFNAME, offers one that other machines cannot reach"
            );
            let fix = format!(
                "remove the host name from the line for {ip}; on Ubuntu, `sed -i '/^127.0.1.1/d' /etc/hosts`"
            );
            findings.push(Finding::warning("names", problem, fix).on(machine.label()));
        }
    }
    findings
}

fn settings(machines: &[Machine]) -> Vec<Finding> {
    let all = examined(machines);
    let mut findings = Vec::new();
    let mtu = commonest(all.clone().map(|(_, report)| report.mtu).filter(|mtu| *mtu > 0)).unwrap_or(0);
    let version = commonest(all.clone().map(|(_, report)| report.version.as_str())).unwrap_or_default();
    for (machine, report) in all {
        if report.mtu > 0 && report.mtu != mtu {
            let problem = format!("its MTU is {}, and that of other machines is {mtu}", report.mtu);
            let fix = format!("`ip link set {} mtu {mtu}`, if its switch port allows that", report.interface);
            findings.push(Finding::note("mtu", problem, fix).on(machine.label()));
        }
        if report.version != version {
            let problem = format!("it runs Firefly {}, and other machines run {version}", report.version);
            findings.push(
                Finding::note("version", problem, "complete the upgrade: see docs/upgrades.md")
                    .on(machine.label()),
            );
        }
    }
    findings
}

fn rdma(machines: &[Machine]) -> Vec<Finding> {
    let all = examined(machines);
    let is_common =
        all.clone().filter(|(_, report)| report.why_no_rdma.is_none()).count() * 2 > all.clone().count();
    let mut findings = Vec::new();
    for (machine, report) in all {
        let finding = match (
            &report.why_no_rdma,
            report.rdma.iter().find_map(|(name, why)| Some((name, why.as_ref()?))),
        ) {
            (Some(why), _) if is_common => Finding::warning(
                "rdma",
                format!("it uses TCP, while most machines use RDMA: {why}"),
                "`apt install rdma-core ibverbs-providers`, and check the link with `rdma link`",
            ),
            // Without the provider for its adapter, libibverbs lists no device.
            (Some(why), _)
                if report.has_rdma_device
                    && (why.contains("libibverbs") || why.contains("no RDMA device")) =>
            {
                Finding::warning(
                    "rdma",
                    format!("it has an RDMA adapter, but uses TCP: {why}"),
                    "`apt install ibverbs-providers`, then `systemctl restart firefly@node` and `ff fs remount`",
                )
            }
            // Many machines have a second port without a cable.
            (_, Some((name, why))) => Finding::note(
                "rdma",
                format!("the RDMA port {name} is unusable: {why}"),
                "check its cable and `rdma link`",
            ),
            _ => continue,
        };
        findings.push(finding.on(machine.label()));
    }
    findings
}

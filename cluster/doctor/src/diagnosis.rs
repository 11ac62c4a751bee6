//! The conclusions from a survey. This module does no I/O.

mod accounts;
mod blame;
mod comparisons;
mod paths;
#[cfg(test)]
mod tests;

use crate::finding::Finding;
use crate::protocol::{PORT, Report};
use crate::session::Silence;
use crate::survey::Machine;
use crate::words::list;

/// The problems of these machines and of the paths between them, worst first.
pub fn diagnose(machines: &[Machine]) -> Vec<Finding> {
    let mut own = Vec::new();
    for machine in machines {
        let found = machine.report.iter().flat_map(|report| report.findings.clone());
        let found = found.chain(silence(machine, machines)).chain(unfinished(machine));
        own.extend(found.map(|finding| finding.on(machine.label())));
    }
    let mut findings = merge(
        [paths::diagnose(machines), own, comparisons::diagnose(machines), accounts::diagnose(machines)]
            .concat(),
    );
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    findings
}

/// The machines that have described themselves.
fn examined(machines: &[Machine]) -> impl Iterator<Item = (&Machine, &Report)> + Clone {
    machines.iter().filter_map(|machine| Some((machine, machine.report.as_ref()?)))
}

/// Joins findings that differ only in the machine.
fn merge(findings: Vec<Finding>) -> Vec<Finding> {
    let mut merged: Vec<(Finding, Vec<String>)> = Vec::new();
    for mut finding in findings {
        let machine = std::mem::take(&mut finding.machine);
        match merged.iter_mut().find(|(known, _)| *known == finding) {
            Some((_, machines)) if machines.contains(&machine) => {}
            Some((_, machines)) => machines.push(machine),
            None => merged.push((finding, vec![machine])),
        }
    }
    // Every machine is named, because each needs the fix.
    merged.into_iter().map(|(finding, machines)| finding.on(machines.join(", "))).collect()
}

fn unfinished(machine: &Machine) -> Option<Finding> {
    let problem = "its tests of the other machines did not finish in time";
    (machine.clock.is_some() && !machine.has_tested_all)
        .then(|| Finding::warning("reachability", problem, "`ff doctor --timeout 2m`"))
}

/// The meaning of a machine's failure to answer the command.
fn silence(machine: &Machine, all: &[Machine]) -> Option<Finding> {
    let reaches = |from: &&Machine| {
        let ports = from.paths.get(&machine.host).into_iter().flat_map(|path| &path.ports);
        ports.into_iter().any(|(port, error)| port.number == PORT && error.is_none())
    };
    let witnesses: Vec<String> = all.iter().filter(reaches).map(Machine::label).collect();
    let check = "reachability";
    let see_holder = format!("`ss -ltnp 'sport = {PORT}'` shows which program has the port");
    Some(match machine.silence.as_ref()? {
        Silence::Refused if machine.is_alive => Finding::note(
            check,
            format!("not checked: a firewall rejects port {PORT}"),
            format!("open the port: {}", paths::open_ports(&[PORT])),
        ),
        Silence::Refused => Finding::error(
            check,
            format!("not checked: the machine is on, but no `ff serve` listens on port {PORT}"),
            "`systemctl start firefly@node`; `journalctl -u firefly@node -n 20` shows why it has stopped",
        ),
        Silence::Foreign => Finding::warning(
            check,
            format!("not checked: port {PORT} belongs to another cluster or program"),
            see_holder,
        ),
        Silence::Stalled => Finding::error(
            check,
            "not checked: it accepts connections, but does not reply in time",
            "look for a stopped or starved `ff serve`: `systemctl status firefly@node; uptime`",
        ),
        Silence::Unreachable(cause) if !witnesses.is_empty() => Finding::warning(
            check,
            format!("not checked: this command cannot reach it ({cause}), although {} can", list(&witnesses)),
            "run `ff doctor` on one of those machines, and check the firewall and routes of this one",
        ),
        Silence::Unreachable(cause) if machine.is_alive => Finding::warning(
            check,
            format!("not checked: it is running, but a firewall or route blocks port {PORT} ({cause})"),
            paths::open_ports(&[PORT]),
        ),
        Silence::Unreachable(cause) => Finding::error(
            check,
            format!("no reply ({cause}): the machine is off, has another address, or is behind a firewall"),
            "switch it on; if it is on, compare `ip -brief address` and its firewall with docs/networking.md; if it \
             is lost for good, see docs/recovery.md",
        ),
    })
}

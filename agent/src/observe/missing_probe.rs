//! The detection of a PyTorch process that was started in a way that excludes the probe.

use super::delivery::DIR_SUFFIX;
use super::processes::Stat;
use crate::worker::Worker;
use firefly_proto::scheduler as wire;
use firefly_types::{procfs, trace};
use std::collections::HashMap;
use std::time::Duration;

/// Importing torch takes more CPU time than this.
const MIN_CPU_TIME: Duration = Duration::from_millis(200);
const TORCH_LIBRARY: &str = "/libtorch_python.so";
const CLEARED_PRELOAD: &str =
    "its launcher has cleared LD_PRELOAD; keep that variable, or start Python with `srun`";
const ISOLATED_PYTHON: &str = "Python runs with -I, -E or -S; remove that option";

#[derive(Clone, Default)]
pub(super) struct MissingProbe {
    /// The CPU time of each process at its latest check.
    checked: HashMap<u32, Duration>,
    found: Option<(u32, &'static str)>,
}

impl MissingProbe {
    /// A report with only an error, once such a process was seen. `is_wanted`: whether the rank should have the probe.
    pub(super) fn report(
        &mut self,
        worker: &Worker,
        processes: &[Stat],
        is_wanted: impl Fn() -> bool,
    ) -> Option<wire::Trainer> {
        if self.found.is_none() {
            self.found = self.search(worker, processes).filter(|_| is_wanted());
        }
        let (pid, cause) = self.found?;
        let error = format!("Firefly cannot see the steps of PyTorch in process {pid}, because {cause}");
        Some(wire::Trainer { pid, error, ..wire::Trainer::default() })
    }

    fn search(&mut self, worker: &Worker, processes: &[Stat]) -> Option<(u32, &'static str)> {
        let previous = std::mem::take(&mut self.checked);
        let mut found = None;
        for process in processes {
            let mut checked = previous.get(&process.pid).copied().unwrap_or_default();
            // A memory map is expensive to read, so a process is checked ever more rarely. One in the kernel may block it.
            let is_due = process.own_cpu >= MIN_CPU_TIME.max(checked * 3 / 2) && process.state != 'D';
            if is_due && found.is_none() && worker.has_time() {
                checked = process.own_cpu;
                found = check(process.pid).map(|cause| (process.pid, cause));
            }
            self.checked.insert(process.pid, checked);
        }
        found
    }
}

fn check(pid: u32) -> Option<&'static str> {
    let read = |name| procfs::read(&format!("/proc/{pid}/{name}")).ok();
    let cause = cause(&read("environ")?, &read("cmdline")?)?;
    read("maps")?.contains(TORCH_LIBRARY).then_some(cause)
}

/// Why a Python with this environment and command line does not load the probe, unless that is intended.
fn cause(environment: &str, command: &str) -> Option<&'static str> {
    let value = |name| environment.split('\0').find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='));
    // A program that sets its process title overwrites the environment that `/proc` shows.
    value(trace::DIR_VARIABLE).filter(|_| value("FIREFLY_PROBE") != Some("0"))?;
    if !value("LD_PRELOAD").is_some_and(|list| list.contains(DIR_SUFFIX)) {
        return Some(CLEARED_PRELOAD);
    }
    let options = command.split('\0').skip(1).map_while(|argument| argument.strip_prefix('-'));
    // The other options take a value, or are long ones.
    let mut flags = options.flat_map(str::chars).take_while(|flag| !"cmWX-".contains(*flag));
    flags.any(|flag| "IES".contains(flag)).then_some(ISOLATED_PYTHON)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unintended_absence_has_a_cause() {
        let extended = "FIREFLY_TRACE=/t LD_PRELOAD=/a:/r0/firefly-probe/preload.so";
        for (environment, command, expected) in [
            ("FIREFLY_TRACE=/t LD_PRELOAD=/a", "python a.py", Some(CLEARED_PRELOAD)),
            ("FIREFLY_TRACE=/t", "python a.py", Some(CLEARED_PRELOAD)),
            ("FIREFLY_TRACE=/t FIREFLY_PROBE=0", "python a.py", None),
            ("", "title", None),
            (extended, "python -u -BI a.py", Some(ISOLATED_PYTHON)),
            (extended, "python -u a.py -I", None),
            (extended, "python -Werror::ImportWarning -mE", None),
        ] {
            let found = cause(&environment.replace(' ', "\0"), &command.replace(' ', "\0"));
            assert_eq!(found, expected, "{environment} {command}");
        }
    }
}

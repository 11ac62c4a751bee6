//! The separation of the status's problems from their causes on the machines. This module does no I/O.

use crate::finding::{Finding, Severity};
use crate::status::Problem;
use crate::survey::Machine;

/// The findings for the `problems` of the status. Those that the machines' errors explain become one note, because their
/// own advice would mislead.
pub fn status_findings(problems: &[Problem], causes: &[Finding], machines: &[Machine]) -> Vec<Finding> {
    let is_effect = |problem: &&Problem| {
        let errors =
            causes.iter().filter(|it| it.severity == Severity::Error && problem.checks.contains(&&*it.check));
        let faulty: Vec<&str> = errors.flat_map(|error| error.machine.split(", ")).collect();
        let is_faulty =
            |host: &String| machines.iter().any(|it| it.has_address(host) && faulty.contains(&&*it.label()));
        !faulty.is_empty() && problem.hosts.iter().all(is_faulty)
    };
    let (effects, others): (Vec<&Problem>, Vec<&Problem>) = problems.iter().partition(is_effect);
    let finding = |problem: &Problem| {
        let fix = match problem.step.as_str() {
            "" => "as the message says",
            step if step.contains("`ff doctor`") => {
                "fix the machines' problems above; if there are none, read the servers' logs"
            }
            step => step,
        };
        Finding::error("status", &problem.what, fix)
    };
    let summaries: Vec<&str> = effects.iter().filter_map(|effect| effect.what.split(": ").next()).collect();
    let note = (!effects.is_empty()).then(|| {
        let problem = format!("effects of the errors above: {}", summaries.join("; "));
        Finding::note("status", problem, "fix those errors; `ff status` has the details")
    });
    others.into_iter().map(finding).chain(note).collect()
}

//! Node health checks: kernel log, memory, disk, clock, network, mounts, unkillable processes and
//! site plugins.
//! [`kernel`] and [`readings`] classify messages and measurements without doing I/O. A result is
//! critical only if jobs are certain to fail. The scheduler then cordons the node until the same
//! check passes.

mod checker;
mod kernel;
mod plugins;
mod readings;
mod reporter;

pub(crate) use checker::{HealthChecker, mounted};
pub(crate) use readings::unkillable;
pub(crate) use reporter::HealthReporter;

use crate::check_result::{CheckResult, State, TimedResult, clean};

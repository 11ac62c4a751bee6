//! The `ff` program as a job's processes run it, on the host or in a container.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

/// Inside a container: `ff` with the host's loader and libraries, which an image may lack.
pub const LIBRARIES: &str = "/.firefly/lib";
pub const LOADER: &str = "/.firefly/lib/ld.so";
pub const PROGRAM: &str = "/.firefly/lib/ff";
/// Inside a container: the scripts that run `ff` and the Slurm commands.
pub const COMMANDS: &str = "/.firefly/bin";
/// The Slurm commands that this program implements.
pub const SLURM_COMMANDS: [&str; 10] =
    ["srun", "sbatch", "salloc", "squeue", "scancel", "sinfo", "sacct", "scontrol", "sacctmgr", "sshare"];

fn is_inside() -> bool {
    std::env::current_exe().is_ok_and(|path| path == Path::new(LOADER))
}

/// A command that runs this program, even if its file has been replaced or this process is in a container.
pub fn own_program() -> Command {
    program(is_inside())
}

/// A command that runs this program in a container or on the host.
pub fn program(in_container: bool) -> Command {
    let mut command = Command::new(if in_container { LOADER } else { "/proc/self/exe" });
    if in_container {
        command.args(["--library-path", LIBRARIES, PROGRAM]);
    } else {
        command.arg0("ff");
    }
    command
}

/// A path by which other processes of the job can run `ff`, or the Slurm command `name`, while this process lives.
pub fn command_path(name: &str) -> String {
    if is_inside() { format!("{COMMANDS}/{name}") } else { format!("/proc/{}/exe", std::process::id()) }
}

/// Whether the output of a tool's `--version` names at least the version `minimum`.
pub fn is_at_least(output: &str, minimum: &str) -> bool {
    let numbers = |text: &str| -> Vec<u32> {
        text.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok()).take(3).collect()
    };
    numbers(output) >= numbers(minimum)
}

#[cfg(test)]
mod tests {
    #[test]
    fn versions_are_compared_by_their_numbers() {
        let is_new = |output| super::is_at_least(output, "0.4.7");
        assert!(is_new("umoci version 0.4.7+ds-3+b7") && is_new("version 0.10.0\ncommit: 1"));
        assert!(!is_new("umoci version 0.4.6+dev9") && !is_new("unknown"));
    }
}

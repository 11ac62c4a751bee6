//! Rank discovery from Slurm's variables, for tasks that `srun` starts without another launcher.

/// One task of a step that has several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Task {
    pub(crate) rank: u32,
    pub(crate) size: u32,
    pub(crate) first_node: String,
    /// It differs between steps, because several may share a node.
    pub(crate) port: u16,
}

/// `None` if a launcher has set its own variables, or if there is only one task.
pub(crate) fn task_from_env() -> Option<Task> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    if variable("WORLD_SIZE").is_some() { None } else { task(&variable) }
}

fn task(variable: &dyn Fn(&str) -> Option<String>) -> Option<Task> {
    let either = |of_step: &str, of_job: &str| variable(of_step).or_else(|| variable(of_job));
    let number = |text: Option<String>| text?.parse::<u32>().ok();
    let size = number(either("SLURM_STEP_NUM_TASKS", "SLURM_NTASKS")).filter(|size| *size > 1)?;
    let rank = number(variable("SLURM_PROCID"))?;
    let first_node = first_of(&either("SLURM_STEP_NODELIST", "SLURM_JOB_NODELIST")?)?;
    let [job, step] = ["SLURM_JOB_ID", "SLURM_STEP_ID"].map(|name| number(variable(name)).unwrap_or(0));
    // Below the range of ephemeral ports.
    let port = 20_000 + (job.wrapping_mul(31).wrapping_add(step) % 10_000) as u16;
    Some(Task { rank, size, first_node, port })
}

/// The first name of a list such as `gpu[003-010,12]-a,x5`.
fn first_of(list: &str) -> Option<String> {
    let Some((before, rest)) = list.split_once('[') else { return Some(list.split(',').next()?.to_owned()) };
    if let Some((first, _)) = before.split_once(',') {
        return Some(first.to_owned());
    }
    let (numbers, after) = rest.split_once(']')?;
    let number = numbers.split([',', '-']).next()?;
    first_of(&format!("{before}{number}{after}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_node_is_found_in_every_kind_of_list() {
        for (list, first) in [
            ("a", "a"),
            ("a,b", "a"),
            ("gpu[003-010,12],x5", "gpu003"),
            ("x5,gpu[3-9]", "x5"),
            ("r[1-2]n[07-09]-ib,z", "r1n07-ib"),
        ] {
            assert_eq!(first_of(list).as_deref(), Some(first), "{list}");
        }
        assert_eq!(first_of("gpu[3"), None);
    }

    #[test]
    fn a_task_reads_its_rank_from_slurm_variables() {
        let set = [("SLURM_PROCID", "3"), ("SLURM_NTASKS", "8"), ("SLURM_JOB_NODELIST", "n[1-2]")];
        let of = |more: &[(&str, &str)]| {
            let all: Vec<(&str, &str)> = more.iter().chain(&set).copied().collect();
            task(&|name| all.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned()))
        };
        let task = of(&[]).unwrap();
        assert_eq!((task.rank, task.size, task.first_node.as_str()), (3, 8, "n1"));
        let steps = [("SLURM_JOB_ID", "7"), ("SLURM_STEP_ID", "1")];
        assert_ne!(of(&steps).unwrap().port, task.port);
        assert_eq!(of(&[("SLURM_STEP_NUM_TASKS", "1")]), None, "a batch script is one task of its own");
    }
}

//! Workloads and machine rooms from files.

use crate::cluster::{Cluster, Machine};
use crate::faults::DAY;
use crate::random::stream;
use crate::table;
use crate::task::{End, Task};
use rand::RngExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::io::{Read, Write};

/// The latest time in an openb trace, in seconds. Unix timestamps fit.
const MAX_OPENB_TIME_S: f64 = 1e10;
/// The limit on copies of an openb trace, because the work grows with their number.
const MAX_OPENB_COPIES: f64 = 100_000.0;

/// What is wrong with a file, and where.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// One field cannot be read.
    #[error("{file}, line {line}, column {column}: {what}")]
    Field {
        /// Name of the file.
        file: String,
        /// From 1; the header is line 1.
        line: u64,
        /// From 1, with the name that the header gives it.
        column: String,
        /// What was found and what was wanted.
        what: String,
    },
    /// One line, or the file.
    #[error("{file}{}: {what}", line.map(|l| format!(", line {l}")).unwrap_or_default())]
    File {
        /// Name of the file.
        file: String,
        /// From 1.
        line: Option<u64>,
        /// What was found and what was wanted.
        what: String,
    },
}

/// Reads a table; see [`table`].
fn rows<T: DeserializeOwned>(
    mut input: impl Read,
    file: &str,
    check: impl Fn(&T) -> Result<(), (&'static str, String)>,
) -> Result<Vec<T>, TraceError> {
    let mut bytes = Vec::new();
    let read = input.read_to_end(&mut bytes);
    read.map_err(|e| TraceError::File { file: file.into(), line: None, what: e.to_string() })?;
    table::rows(&bytes, file, check)
}

/// Columns of a file that [`read_jobs`] does not look at.
pub fn unused_in_jobs(file: &[u8]) -> Vec<String> {
    table::unused::<Task>(file)
}

/// Columns of a file that [`read_nodes`] does not look at.
pub fn unused_in_nodes(file: &[u8]) -> Vec<String> {
    table::unused::<Machine>(file)
}

/// Reads jobs in our own format: a header with the names of [`Task`]'s fields in any order, one row
/// per job. Jobs come back in order of submission.
pub fn read_jobs(input: impl Read, file: &str) -> Result<Vec<Task>, TraceError> {
    let check = |task: &Task| {
        if task.nodes == 0 {
            return Err(("nodes", "a job needs at least one node".to_owned()));
        }
        if task.run_s == 0 {
            return Err(("run_s", "the run time must be at least 1 s".to_owned()));
        }
        if task.limit_s > 0 && task.limit_s < task.run_s {
            let what = format!(
                "the time limit is shorter than the run time of {} s, so the job could not \
                 finish",
                task.run_s
            );
            return Err(("limit_s", what));
        }
        Ok(())
    };
    let mut tasks = rows(input, file, check)?;
    tasks.sort_by_key(|t| t.submit_s);
    Ok(tasks)
}

/// Writes jobs in the format that [`read_jobs`] reads.
pub fn write_jobs(tasks: &[Task], output: impl Write) -> std::io::Result<()> {
    let mut writer = csv::Writer::from_writer(output);
    for task in tasks {
        writer.serialize(task).map_err(std::io::Error::other)?;
    }
    writer.flush()
}

/// Reads nodes: a header with the names of [`Machine`]'s fields, one row per node.
pub fn read_nodes(input: impl Read, file: &str) -> Result<Cluster, TraceError> {
    Ok(Cluster { machines: rows(input, file, |_: &Machine| Ok(()))? })
}

#[derive(Deserialize)]
struct OpenbNode {
    cpu_milli: u64,
    memory_mib: u64,
    gpu: u32,
}

#[derive(Deserialize)]
struct OpenbPod {
    cpu_milli: u64,
    memory_mib: u64,
    num_gpu: u32,
    creation_time: f64,
    deletion_time: f64,
    scheduled_time: Option<f64>,
}

/// Reads the nodes of Alibaba's "openb" trace. It names no switches: all stand on one.
pub fn read_openb_nodes(input: impl Read, file: &str) -> Result<Cluster, TraceError> {
    let nodes: Vec<OpenbNode> = rows(input, file, |_| Ok(()))?;
    let machine = |n: OpenbNode| Machine {
        group: String::new(),
        zone: String::new(),
        spine: String::new(),
        leaf: String::new(),
        gpus: n.gpu,
        cores: u32::try_from(n.cpu_milli / 1_000).unwrap_or(u32::MAX),
        memory_mib: n.memory_mib,
    };
    Ok(Cluster { machines: nodes.into_iter().map(machine).collect() })
}

/// Reads the tasks of the "openb" trace and lays them over each other until they ask for `offered`
/// of the cluster's GPU time.
///
/// By itself the trace never fills its nodes: at its busiest 71 of 6,212 GPUs are in use. So its
/// busy part (from the first percentile of the submissions on) is taken as a wheel of real arrivals,
/// sizes and run times; copies of it, each turned by another angle, are added up. A task with a part
/// of a GPU gets a whole one. Tasks that never ran are left out. The trace has no limits and no
/// checkpoints: people declare twice the run time in whole hours, tasks save every half hour.
pub fn read_openb_jobs(
    input: impl Read,
    file: &str,
    cluster: &Cluster,
    offered: f64,
    days: f64,
    seed: u64,
) -> Result<Vec<Task>, TraceError> {
    let check = |p: &OpenbPod| {
        let begin = p.scheduled_time.unwrap_or(p.creation_time);
        let times = [
            ("creation_time", p.creation_time),
            ("scheduled_time", begin),
            ("deletion_time", p.deletion_time),
        ];
        if let Some((column, _)) = times.iter().find(|(_, time)| !(0.0..=MAX_OPENB_TIME_S).contains(time)) {
            return Err((*column, format!("the time must be between 0 and {MAX_OPENB_TIME_S} seconds")));
        }
        match p.deletion_time >= begin {
            true => Ok(()),
            false => Err(("deletion_time", "the task ends before it begins".to_owned())),
        }
    };
    let mut pods: Vec<OpenbPod> = rows(input, file, check)?;
    pods.retain(|p| p.scheduled_time.is_some());
    pods.sort_by(|a, b| a.creation_time.total_cmp(&b.creation_time));
    let (Some(first), Some(last)) = (pods.get(pods.len() / 100), pods.last()) else {
        return Err(TraceError::File { file: file.into(), line: None, what: "no task ever ran".into() });
    };
    let (begin, turn) = (first.creation_time, (last.creation_time - first.creation_time).max(1.0));
    pods.retain(|p| p.creation_time >= begin);
    let window = days * DAY as f64 / 1_000.0;
    let run = |p: &OpenbPod| p.deletion_time - p.scheduled_time.unwrap_or(p.creation_time);
    let gpu_s: f64 = pods.iter().map(|p| f64::from(p.num_gpu) * run(p).min(window)).sum();
    let copies = offered * cluster.gpus() as f64 * turn / gpu_s.max(1.0);
    if copies > MAX_OPENB_COPIES {
        let what = format!(
            "the tasks use too little GPU time: the load needs {copies:.0} copies of them, and the limit is \
             {MAX_OPENB_COPIES}; use a busier trace, fewer nodes or a lower load"
        );
        return Err(TraceError::File { file: file.into(), line: None, what });
    }
    let rng = &mut stream(seed, "openb");
    let mut tasks = Vec::new();
    for copy in 0..copies.ceil() as u32 {
        let angle = rng.random::<f64>() * turn;
        let kept = (copies - f64::from(copy)).min(1.0);
        for pod in &pods {
            let at = (pod.creation_time - begin + angle) % turn;
            if at >= window || !rng.random_bool(kept) {
                continue;
            }
            let run_s = run(pod) as u64;
            tasks.push(Task {
                submit_s: at as u64,
                // The trace names none. Invented ones would wait for each other by fair share.
                user: "openb".into(),
                nodes: 1,
                gpus: pod.num_gpu,
                cores: u32::try_from(pod.cpu_milli.div_ceil(1_000)).unwrap_or(u32::MAX),
                memory_mib: pod.memory_mib,
                run_s: run_s.max(1),
                limit_s: (2 * run_s).div_ceil(3_600) * 3_600 + 3_600,
                end: End::Done,
                checkpoint_s: 1_800,
                save_s: 5,
                load_s: 10,
                ..Task::default()
            });
        }
    }
    tasks.sort_by_key(|t| t.submit_s);
    Ok(tasks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::{Load, Mix, generate};

    fn refused(text: &str) -> String {
        read_jobs(text.as_bytes(), "jobs.csv").unwrap_err().to_string()
    }

    #[test]
    fn what_is_written_is_read_again() {
        let load = Load { offered: 1.0, days: 0.2 };
        let tasks = generate(&Cluster::uniform(100, 1), Mix::Rsc, load, 3);
        let mut file = Vec::new();
        write_jobs(&tasks, &mut file).unwrap();
        assert_eq!(read_jobs(&*file, "x").unwrap(), tasks);
    }

    #[test]
    fn errors_name_file_line_and_column() {
        let good = "submit_s,user,nodes,gpus,run_s\n0,ann,1,8,60\n";
        assert_eq!(read_jobs(good.as_bytes(), "x").unwrap()[0].user, "ann");
        let bad = refused("submit_s,user,nodes,gpus,run_s\n0,ann,1,8,60\n5,bob,many,8,60\n");
        assert_eq!(
            bad,
            "jobs.csv, line 3, column 3 (nodes): \"many\": expected a whole number: write it with digits only"
        );
        let bad = refused("submit_s,user,nodes,gpus,run_s\n# a comment\n\n0,ann,0,8,60\n");
        assert_eq!(bad, "jobs.csv, line 4, column 3 (nodes): a job needs at least one node");
        let bad = refused("submit_s,user,nodes,gpus,run_s\n0,ann,1,8\n");
        assert_eq!(bad, "jobs.csv, line 2: 4 columns, the header has 5; the header must be the first row");
        let bad = refused("submit_s,user,nodes,gpus\n0,ann,1,8\n");
        assert!(bad.starts_with("jobs.csv, line 2") && bad.contains("run_s"), "{bad}");
        let more = b"submit_s,user,nodes,gpus,run_s,gpu\n0,ann,1,8,60,1\n";
        assert_eq!(
            (read_jobs(&more[..], "x").unwrap()[0].gpus, unused_in_jobs(more)),
            (8, vec!["gpu".to_owned()])
        );
        let bad = refused("submit_s,user,nodes,gpus,run_s\n");
        assert_eq!(bad, "jobs.csv: there is no row below the header");
        assert!(refused("").contains("jobs.csv"));
        let bad = read_jobs(&b"submit_s,user,nodes,gpus,run_s\n0,\xff\xfe,1,8,60\n"[..], "x").unwrap_err();
        assert_eq!(bad.to_string(), "x, line 2: this is not UTF-8 text: save it as UTF-8");
    }

    #[test]
    fn a_row_of_sums_is_refused() {
        let nodes = "sn,cpu_milli,memory_mib,gpu\na,64000,1024,2\nb,64000,1024,2\n";
        let cluster = read_openb_nodes(nodes.as_bytes(), "nodes").unwrap();
        let pods = "name,cpu_milli,memory_mib,num_gpu,creation_time,deletion_time,scheduled_time\n\
                    p0,1000,64,1,10,100,10\np1,1000,64,1,20,200,20\nTotal,2000,128,2,30,300,30\n";
        let bad = read_openb_jobs(pods.as_bytes(), "pods", &cluster, 1.0, 1.0, 1).unwrap_err();
        assert_eq!(
            bad.to_string(),
            "pods, line 4: \"Total\" starts a row of totals, not data: remove the row"
        );
        let more = format!("{nodes}SUBTOTAL:,128000,2048,4\nc,64000,1024,2\n");
        let bad = read_openb_nodes(more.as_bytes(), "nodes").unwrap_err().to_string();
        assert!(bad.starts_with("nodes, line 4: \"SUBTOTAL:\" starts a row of totals"), "{bad}");
        let jobs = "user,submit_s,nodes,gpus,run_s\nsum,0,1,8,60\nann,5,1,8,60\n";
        assert_eq!(read_jobs(jobs.as_bytes(), "x").unwrap()[0].user, "sum");
        assert!(refused(&format!("{jobs}Total,5,2,16,120\n")).starts_with("jobs.csv, line 4: \"Total\""));
    }

    #[test]
    fn openb_rejects_impossible_times_and_idle_traces() {
        let read = |row: &str| {
            let header = "cpu_milli,memory_mib,num_gpu,creation_time,scheduled_time,deletion_time";
            let pods = format!("{header}\n1,1,1,0,0,100\n1,1,1,{row}\n");
            read_openb_jobs(pods.as_bytes(), "pods", &Cluster::uniform(1, 1), 1.0, 1.0, 1)
        };
        assert!(!read("50,50,100").unwrap().is_empty());
        for (row, expected) in [
            ("NaN,50,100", "line 3, column 4 (creation_time)"),
            ("50,-inf,100", "line 3, column 5 (scheduled_time)"),
            ("50,50,1e300", "line 3, column 6 (deletion_time)"),
            ("9e9,50,100", "too little GPU time"),
        ] {
            let error = read(row).unwrap_err().to_string();
            assert!(error.contains(expected), "{row}: {error}");
        }
    }

    #[test]
    fn openb_copies_ask_for_the_load() {
        let nodes = "sn,cpu_milli,memory_mib,gpu,model\na,64000,262144,2,P100\nb,96000,393216,8,G2\n";
        let cluster = read_openb_nodes(nodes.as_bytes(), "nodes").unwrap();
        assert_eq!((cluster.machines.len(), cluster.gpus()), (2, 10));
        let mut pods = String::from(
            "name,cpu_milli,memory_mib,num_gpu,gpu_milli,gpu_spec,qos,pod_phase,creation_time,deletion_time,scheduled_time\n",
        );
        for i in 0..200 {
            let at = i * 3_000;
            pods += &format!("p{i},6000,1024,1,500,,LS,Running,{at},{},{at}\n", at + 1_800);
        }
        pods += "never,6000,1024,1,500,,LS,Pending,5,9000,\n";
        let tasks = read_openb_jobs(pods.as_bytes(), "pods", &cluster, 0.9, 5.0, 1).unwrap();
        let gpu_s: u64 = tasks.iter().map(|t| u64::from(t.gpus) * t.run_s).sum();
        let load = gpu_s as f64 / (10.0 * 5.0 * 86_400.0);
        assert!((load / 0.9 - 1.0).abs() < 0.1, "{load}");
        let bad = pods.replacen("1800,0\n", "x,0\n", 1);
        let bad = read_openb_jobs(bad.as_bytes(), "pods", &cluster, 1.0, 1.0, 1).unwrap_err().to_string();
        assert!(bad.starts_with("pods, line 2, column 10 (deletion_time)"), "{bad}");
    }
}

//! Client-visible effects of control plane failures. Each role has three members in separate network
//! namespaces, while clients create files, submit jobs and list tables. `make faults` prints the tables of
//! docs/high-availability.md.

use firefly_local::Shape;
use firefly_store::BackupPlace;
use firefly_tests::netns::{HUB, Lab};
use firefly_tests::{Cluster, Ran, eventually, ff, ran};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ROLES: [&str; 3] = ["manager", "meta", "scheduler"];

/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(50);

/// Longer than clients retry: a call to a lost server can block for 30 s, and so can the next one.
const MAX_WAIT: Duration = Duration::from_secs(75);

/// A kind of request that clients repeat throughout the test.
#[derive(Clone, Copy, Debug)]
enum Request {
    File,
    Job,
    Chains,
    Listing,
}

const REQUESTS: [Request; 4] = [Request::File, Request::Job, Request::Chains, Request::Listing];

impl Request {
    fn title(self) -> &'static str {
        match self {
            Self::File => "a new file on a mount",
            Self::Job => "`ff job submit`, `status`",
            Self::Chains => "`ff fs chain ls`",
            Self::Listing => "`ff fs ls`",
        }
    }
}

struct Outcome {
    number: usize,
    began: Instant,
    ended: Instant,
    error: Option<String>,
}

fn succeeds(command: Command) -> Result<(), String> {
    let asked = format!("{command:?}");
    let Ran { code, out, err } = ran(command);
    if code == 0 { Ok(()) } else { Err(format!("{asked}: {out}{err}")) }
}

/// The clients and their results.
struct Users {
    state: PathBuf,
    mount: PathBuf,
    stop: AtomicBool,
    outcomes: [Mutex<Vec<Outcome>>; REQUESTS.len()],
}

impl Users {
    fn ff(&self, args: &[&str]) -> Result<(), String> {
        let mut command = Command::new(ff());
        command.arg("--state").arg(&self.state).args(args);
        succeeds(command)
    }

    fn act(&self, what: Request, number: usize) -> Result<(), String> {
        match what {
            Request::File => {
                // A child process writes the file. If this process did, a server that it starts meanwhile
                // would inherit the descriptor, and block on closing it until that server runs.
                let (content, path) = (number.to_string(), self.mount.join(number.to_string()));
                let mut command = Command::new("sh");
                command.args(["-c", r#"printf %s "$1" > "$2" && sync "$2""#, "sh", &content]).arg(path);
                succeeds(command)
            }
            Request::Job if is_submission(number) => {
                self.ff(&["run", "-d", "--hold", "--name", &job(number), "--", "true"])
            }
            Request::Job => self.ff(&["job", "status", "long"]),
            Request::Chains => self.ff(&["fs", "chain", "ls"]),
            Request::Listing => self.ff(&["fs", "ls", "/"]),
        }
    }

    fn run_client(&self, what: Request) {
        for number in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let began = Instant::now();
            let error = self.act(what, number).err();
            let outcome = Outcome { number, began, ended: Instant::now(), error };
            self.outcomes[what as usize].lock().unwrap().push(outcome);
            std::thread::sleep(PAUSE);
        }
    }

    /// Whether each kind of request has succeeded since `moment`.
    fn are_served_since(&self, moment: Instant) -> bool {
        let is_newer = |outcome: &Outcome| outcome.error.is_none() && outcome.began > moment;
        self.outcomes.iter().all(|outcomes| outcomes.lock().unwrap().last().is_some_and(is_newer))
    }

    /// The longest wait for a successful request after `moment`, including failed attempts.
    fn waited(&self, what: Request, moment: Instant) -> Duration {
        let (mut longest, mut since) = (Duration::ZERO, None);
        for outcome in self.outcomes[what as usize].lock().unwrap().iter().filter(|a| a.ended > moment) {
            let began = *since.get_or_insert(outcome.began.max(moment));
            if outcome.error.is_none() {
                longest = longest.max(outcome.ended - began);
                since = None;
            }
        }
        longest
    }

    fn errors(&self, moment: Instant) -> Vec<String> {
        let errors_of = |outcomes: &Mutex<Vec<Outcome>>| -> Vec<String> {
            let outcomes = outcomes.lock().unwrap();
            outcomes.iter().filter(|a| a.ended > moment).filter_map(|a| a.error.clone()).collect()
        };
        self.outcomes.iter().flat_map(errors_of).collect()
    }

    /// The numbers of the acknowledged requests, with their completion times.
    fn acknowledged(&self, what: Request) -> BTreeMap<usize, Instant> {
        let outcomes = self.outcomes[what as usize].lock().unwrap();
        outcomes.iter().filter(|a| a.error.is_none()).map(|a| (a.number, a.ended)).collect()
    }
}

fn is_submission(number: usize) -> bool {
    number.is_multiple_of(2)
}

fn job(number: usize) -> String {
    format!("drill-{number}")
}

/// The results for one kind of failure.
#[derive(Default)]
struct Row {
    waited: Vec<[Duration; REQUESTS.len()]>,
    errors: Vec<String>,
    /// Counts lost acknowledged files and jobs, duplicated jobs, and interruptions of the running job.
    lost: usize,
    /// How long before the loss the oldest of them was acknowledged.
    oldest: Duration,
}

/// Median and 99th percentile in seconds.
fn median_and_p99(times: impl Iterator<Item = Duration>) -> String {
    let mut times: Vec<f64> = times.map(|time| time.as_secs_f64()).collect();
    times.sort_by(f64::total_cmp);
    let at = |share: f64| times[((times.len() - 1) as f64 * share).ceil() as usize];
    format!("{:.1} / {:.1}", at(0.5), at(0.99))
}

struct Drill<'a> {
    lab: &'a Lab,
    cluster: Cluster,
    /// A file to which the long-running job appends a line at each start.
    starts: PathBuf,
    /// Files and jobs that are known to be lost.
    gone: [BTreeSet<usize>; 2],
}

/// Number of the network that a member is in.
fn network(name: &str) -> u32 {
    let (role, id) = name.rsplit_once('-').unwrap_or((name, "1"));
    let role = ROLES.iter().position(|it| *it == role).unwrap() as u32;
    10 * (role + 1) + id.parse::<u32>().unwrap()
}

fn members() -> Vec<String> {
    let name = |role: &str, id: u32| if id == 1 { role.to_owned() } else { format!("{role}-{id}") };
    ROLES.iter().flat_map(|role| (1..=3).map(move |id| name(role, id))).collect()
}

impl<'a> Drill<'a> {
    fn begin(lab: &'a Lab) -> Self {
        let cluster = Cluster::laid_out(&Shape { port_base: 0, control: 3, ..Shape::default() });
        let mut moves = Vec::new();
        for name in members() {
            let backup = Some(BackupPlace::Folder(cluster.dir().join("backup")));
            cluster.configure(&name, |config| config.backup = backup);
            for listen in cluster.local.configuration(&name).unwrap().listens() {
                let new = format!("{}:{}", Lab::address(network(&name)), listen.port());
                moves.push((listen.to_string(), new));
            }
        }
        moves.push(("127.0.0.1".to_owned(), HUB.to_owned()));
        let files = std::fs::read_dir(cluster.local.state().join("conf")).unwrap().map(|e| e.unwrap().path());
        for path in files.chain([cluster.local.state().join("cluster.toml")]) {
            let text = std::fs::read_to_string(&path).unwrap();
            let text = moves.iter().fold(text, |text, (old, new)| text.replace(old, new));
            std::fs::write(path, text).unwrap();
        }
        let starts = cluster.dir().join("starts");
        let drill = Self { lab, cluster, starts, gone: Default::default() };
        drill.start(&members());
        drill.cluster.up();
        drill.cluster.ff(&["store", "add"]).ok();
        eventually("every chain serves", || drill.cluster.is_whole());
        let script = format!("echo started >> {}; exec sleep 10000", drill.starts.display());
        drill.cluster.ff(&["run", "-d", "-n", "1", "--name", "long", "--", "sh", "-c", &script]).ok();
        eventually("the job runs", || drill.starts.exists());
        drill
    }

    fn start(&self, members: &[String]) {
        std::thread::scope(|scope| {
            for name in members {
                let program = self.lab.wrapper(network(name), &ff(), self.cluster.dir());
                scope.spawn(move || self.cluster.local.start_role(&program, name).unwrap());
            }
        });
    }

    fn is_complete(&self, role: &str) -> bool {
        let printed = self.cluster.ff(&["--json", "store", "status", role]).ok();
        let members: Vec<Value> = serde_json::from_str(&printed).unwrap();
        members.iter().all(|m| m["state"] == "leads" || m["state"] == "stands by")
    }

    fn leader(&self, role: &str) -> String {
        let printed = self.cluster.ff(&["--json", "store", "status", role]).ok();
        let members: Vec<Value> = serde_json::from_str(&printed).unwrap();
        match members.iter().find(|m| m["state"] == "leads").unwrap()["id"].as_u64().unwrap() {
            1 => role.to_owned(),
            id => format!("{role}-{id}"),
        }
    }

    fn signal(&self, name: &str, signal: i32) {
        let record = self.cluster.local.running(name).expect("it runs");
        // SAFETY: kill takes no pointers; the process was just seen to be the one that we started.
        assert_eq!(unsafe { libc::kill(record.pid, signal) }, 0);
    }

    /// One fault of one leader.
    fn lose(&self, users: &Users, fault: &str, role: &str, row: &mut Row) {
        let name = self.leader(role);
        let moment = Instant::now();
        match fault {
            "killed" => assert!(self.cluster.local.kill_role(&name).unwrap()),
            "partitioned" => self.lab.cut(network(&name)),
            _ => self.signal(&name, libc::SIGSTOP),
        }
        eventually("a new leader serves requests", || users.are_served_since(moment));
        match fault {
            "killed" => self.start(std::slice::from_ref(&name)),
            "partitioned" => self.lab.join(network(&name)),
            _ => self.signal(&name, libc::SIGCONT),
        }
        eventually("the old leader rejoins as a follower", || self.is_complete(role));
        record(users, moment, row);
    }

    /// Kills all members at once, and then calls `repair`.
    fn lose_all(&mut self, users: &Users, row: &mut Row, repair: impl FnOnce(&Self)) {
        let moment = Instant::now();
        for name in members() {
            self.cluster.local.kill_role(&name).unwrap();
        }
        repair(self);
        eventually("the cluster serves requests", || users.are_served_since(moment));
        record(users, moment, row);
        self.check(users, moment, row);
    }

    /// Checks that all acknowledged files and jobs exist.
    fn check(&mut self, users: &Users, moment: Instant, row: &mut Row) {
        let (files, jobs) = (users.acknowledged(Request::File), users.acknowledged(Request::Job));
        // Another mount has nothing in its caches.
        let mount = self.cluster.mount();
        let is_there = |i: &usize| {
            std::fs::read_to_string(mount.join(i.to_string())).is_ok_and(|it| it == i.to_string())
        };
        let lost_files: Vec<usize> = files.keys().filter(|i| !is_there(i)).copied().collect();
        self.cluster.unmount();

        let printed = self.cluster.ff(&["--json", "job", "ls", "--all"]).ok();
        let printed: Vec<Value> = serde_json::from_str(&printed).unwrap();
        let mut known = BTreeMap::<&str, usize>::new();
        for job in &printed {
            *known.entry(job["name"].as_str().unwrap()).or_default() += 1;
        }
        let submitted = jobs.keys().filter(|i| is_submission(**i));
        let lost_jobs: Vec<usize> = submitted.filter(|i| !known.contains_key(&*job(**i))).copied().collect();
        for (kind, (lost, outcomes)) in [(lost_files, files), (lost_jobs, jobs)].into_iter().enumerate() {
            for i in lost.into_iter().filter(|i| self.gone[kind].insert(*i)).collect::<Vec<_>>() {
                row.lost += 1;
                row.oldest = row.oldest.max(moment.saturating_duration_since(outcomes[&i]));
                println!("lost: {} {i}", ["file", "job"][kind]);
            }
        }
        for (name, count) in known.into_iter().filter(|(_, count)| *count > 1) {
            row.lost += 1;
            println!("job {name} exists {count} times");
        }
        let is_running = printed.iter().any(|job| job["name"] == "long" && job["state"] == "running");
        let starts = std::fs::read_to_string(&self.starts).unwrap().lines().count();
        if !is_running || starts != 1 {
            row.lost += 1;
            println!("long-running job: running = {is_running}, starts = {starts}");
        }
    }
}

fn record(users: &Users, moment: Instant, row: &mut Row) {
    row.waited.push(REQUESTS.map(|what| users.waited(what, moment)));
    println!("{:?}", row.waited.last().unwrap());
    let errors = users.errors(moment);
    errors.iter().for_each(|error| println!("failed: {error}"));
    row.errors.extend(errors);
}

/// Runs `ff store` in the state directory.
fn store(state: &Path, args: &[&str]) {
    let mut command = Command::new(ff());
    command.current_dir(state).arg("--state").arg(state).arg("store").args(args);
    ran(command).ok();
}

struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `work` on a new cluster under load, `FIREFLY_FAULTS_ROUNDS` times (default 1).
fn for_each_round(mut work: impl FnMut(&mut Drill<'_>, &Users)) {
    let networks: Vec<u32> = members().iter().map(|name| network(name)).collect();
    let Some(lab) = Lab::enter(&networks) else { return };
    let times = std::env::var("FIREFLY_FAULTS_ROUNDS").map_or(1, |text| text.parse().expect("a number"));
    for _ in 0..times {
        let mut drill = Drill::begin(&lab);
        let users = Users {
            state: drill.cluster.local.state().to_owned(),
            mount: drill.cluster.mount(),
            stop: AtomicBool::new(false),
            outcomes: Default::default(),
        };
        std::thread::scope(|scope| {
            for what in REQUESTS {
                let users = &users;
                scope.spawn(move || users.run_client(what));
            }
            // Also when something fails: the scope waits for them.
            let _stop = Stop(&users.stop);
            work(&mut drill, &users);
        });
        // Its processes outlive the agent.
        drill.cluster.ff(&["job", "stop", "long"]).ok();
    }
}

fn print(rows: &[(String, Row)]) {
    println!("\nClient wait in seconds, median / 99th percentile:\n");
    let titles = REQUESTS.map(Request::title).join(" | ");
    println!(
        "| what happens | times | {titles} | refused | lost |\n|{}",
        " --- |".repeat(REQUESTS.len() + 4)
    );
    for (what, row) in rows.iter().filter(|(_, row)| !row.waited.is_empty()) {
        let waited =
            REQUESTS.map(|it| median_and_p99(row.waited.iter().map(|all| all[it as usize]))).join(" | ");
        let lost = match row.lost {
            0 => "0".to_owned(),
            lost => format!("{lost}, of the last {:.1} s", row.oldest.as_secs_f64()),
        };
        println!("| {what} | {} | {waited} | {} | {lost} |", row.waited.len(), row.errors.len());
    }
}

#[test]
#[ignore = "slow"]
fn slow_a_leader_failure_loses_nothing_acknowledged_and_clients_wait_briefly() {
    let faults = ["killed", "partitioned", "paused and resumed"];
    let all = faults.iter().flat_map(|fault| ROLES.map(|role| (*fault, role)));
    let all: Vec<(&str, &str)> = all.collect();
    let title = |(fault, role): &(&str, &str)| (format!("the {role} leader is {fault}"), Row::default());
    let mut rows: Vec<(String, Row)> = all.iter().map(title).collect();
    for_each_round(|drill, users| {
        for ((fault, role), (what, row)) in all.iter().zip(&mut rows) {
            println!("{what}");
            let moment = Instant::now();
            drill.lose(users, fault, role, row);
            drill.check(users, moment, row);
        }
    });
    print(&rows);
    for (what, row) in &rows {
        assert_eq!(row.lost, 0, "{what}");
        assert!(row.waited.iter().flatten().all(|time| *time < MAX_WAIT), "{what}: {:?}", row.waited);
    }
}

#[test]
fn the_cluster_recovers_from_the_loss_of_most_or_all_members() {
    let titles = [
        "all members are killed and restarted",
        "two of three members are permanently lost: `ff store recover`",
        "all members are permanently lost: `ff store restore`",
    ];
    let mut rows = titles.map(|title| (title.to_owned(), Row::default()));
    for_each_round(|drill, users| {
        let [(_, restarted), (_, recovered), (_, restored)] = &mut rows;
        let state = users.state.clone();
        drill.lose_all(users, restarted, |drill| drill.start(&members()));

        let (left, lost): (Vec<String>, Vec<String>) =
            members().into_iter().partition(|name| name.ends_with('3'));
        drill.lose_all(users, recovered, |drill| {
            for name in &lost {
                std::fs::remove_file(state.join(format!("conf/{name}.toml"))).unwrap();
                std::fs::remove_dir_all(state.join(name)).unwrap();
            }
            for name in &left {
                store(&state, &["recover", &format!("conf/{name}.toml"), "--yes"]);
            }
            drill.start(&left);
        });

        // A recovered role starts its backup with a full copy.
        drill.cluster.await_backup(&ROLES);
        drill.lose_all(users, restored, |drill| {
            left.iter().for_each(|name| std::fs::remove_dir_all(state.join(name)).unwrap());
            store(&state, &["restore"]);
            drill.start(&left);
        });
    });
    print(&rows);
    assert_eq!(rows[0].1.lost, 0, "{}", rows[0].0);
    for (what, row) in &rows {
        assert!(row.oldest < MAX_WAIT, "{what}: the oldest lost write is {:?} old", row.oldest);
        assert!(row.waited.iter().flatten().all(|time| *time < MAX_WAIT), "{what}: {:?}", row.waited);
    }
}

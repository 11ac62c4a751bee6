//! What users notice when managers, meta servers and schedulers are lost. There are three of each, every one
//! in a network of its own, while files are made, jobs submitted and tables asked for. `make faults` prints the
//! tables of docs/high-availability.md.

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

/// Between two things that one user does.
const PAUSE: Duration = Duration::from_millis(50);

/// Longer than clients try: a call that a lost server has taken can hold one for 30 s, and so can the next.
const FAR_TOO_LONG: Duration = Duration::from_secs(75);

/// What users do all the time.
#[derive(Clone, Copy, Debug)]
enum Use {
    File,
    Job,
    Chains,
    Names,
}

const USES: [Use; 4] = [Use::File, Use::Job, Use::Chains, Use::Names];

impl Use {
    fn title(self) -> &'static str {
        match self {
            Self::File => "a new file on a mount",
            Self::Job => "`ff job submit`, `status`",
            Self::Chains => "`ff fs chain ls`",
            Self::Names => "`ff fs ls`",
        }
    }
}

struct Answer {
    number: usize,
    began: Instant,
    ended: Instant,
    refusal: Option<String>,
}

fn done(command: Command) -> Result<(), String> {
    let asked = format!("{command:?}");
    let Ran { code, out, err } = ran(command);
    if code == 0 { Ok(()) } else { Err(format!("{asked}: {out}{err}")) }
}

/// Those who use the cluster, and what came of it.
struct Users {
    state: PathBuf,
    mount: PathBuf,
    stop: AtomicBool,
    answers: [Mutex<Vec<Answer>>; USES.len()],
}

impl Users {
    fn ff(&self, args: &[&str]) -> Result<(), String> {
        let mut command = Command::new(ff());
        command.arg("--state").arg(&self.state).args(args);
        done(command)
    }

    fn act(&self, what: Use, number: usize) -> Result<(), String> {
        match what {
            Use::File => {
                // Not by this process: a server that it starts meanwhile would have to close the file first, and
                // so wait for itself.
                let (content, path) = (number.to_string(), self.mount.join(number.to_string()));
                let mut command = Command::new("sh");
                command.args(["-c", r#"printf %s "$1" > "$2" && sync "$2""#, "sh", &content]).arg(path);
                done(command)
            }
            Use::Job if is_submission(number) => {
                self.ff(&["run", "-d", "--hold", "--name", &job(number), "--", "true"])
            }
            Use::Job => self.ff(&["job", "status", "long"]),
            Use::Chains => self.ff(&["fs", "chain", "ls"]),
            Use::Names => self.ff(&["fs", "ls", "/"]),
        }
    }

    fn go_on(&self, what: Use) {
        for number in 0.. {
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            let began = Instant::now();
            let refusal = self.act(what, number).err();
            let answer = Answer { number, began, ended: Instant::now(), refusal };
            self.answers[what as usize].lock().unwrap().push(answer);
            std::thread::sleep(PAUSE);
        }
    }

    /// Whether everything that users do was done once more since then.
    fn are_served_since(&self, moment: Instant) -> bool {
        let is_newer = |answer: &Answer| answer.refusal.is_none() && answer.began > moment;
        self.answers.iter().all(|answers| answers.lock().unwrap().last().is_some_and(is_newer))
    }

    /// The longest that somebody waited after `moment` until something was done, refused before or not.
    fn waited(&self, what: Use, moment: Instant) -> Duration {
        let (mut longest, mut since) = (Duration::ZERO, None);
        for answer in self.answers[what as usize].lock().unwrap().iter().filter(|a| a.ended > moment) {
            let began = *since.get_or_insert(answer.began.max(moment));
            if answer.refusal.is_none() {
                longest = longest.max(answer.ended - began);
                since = None;
            }
        }
        longest
    }

    fn refusals(&self, moment: Instant) -> Vec<String> {
        let refused = |answers: &Mutex<Vec<Answer>>| -> Vec<String> {
            let answers = answers.lock().unwrap();
            answers.iter().filter(|a| a.ended > moment).filter_map(|a| a.refusal.clone()).collect()
        };
        self.answers.iter().flat_map(refused).collect()
    }

    /// What was acknowledged, and when.
    fn acknowledged(&self, what: Use) -> BTreeMap<usize, Instant> {
        let answers = self.answers[what as usize].lock().unwrap();
        answers.iter().filter(|a| a.refusal.is_none()).map(|a| (a.number, a.ended)).collect()
    }
}

fn is_submission(number: usize) -> bool {
    number.is_multiple_of(2)
}

fn job(number: usize) -> String {
    format!("drill-{number}")
}

/// What came of one kind of loss.
#[derive(Default)]
struct Row {
    waited: Vec<[Duration; USES.len()]>,
    refusals: Vec<String>,
    /// Files and jobs that were acknowledged and are gone, jobs that are there twice, and a running one that
    /// was disturbed.
    lost: usize,
    /// How long before the loss the oldest of them was acknowledged.
    oldest: Duration,
}

/// Median and 99th percentile in seconds.
fn middle_and_end(times: impl Iterator<Item = Duration>) -> String {
    let mut times: Vec<f64> = times.map(|time| time.as_secs_f64()).collect();
    times.sort_by(f64::total_cmp);
    let at = |share: f64| times[((times.len() - 1) as f64 * share).ceil() as usize];
    format!("{:.1} / {:.1}", at(0.5), at(0.99))
}

struct Drill<'a> {
    lab: &'a Lab,
    cluster: Cluster,
    /// What a job that runs all the time leaves at each start.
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
        let said = self.cluster.ff(&["--json", "store", "status", role]).ok();
        let members: Vec<Value> = serde_json::from_str(&said).unwrap();
        members.iter().all(|m| m["state"] == "leads" || m["state"] == "stands by")
    }

    fn leader(&self, role: &str) -> String {
        let said = self.cluster.ff(&["--json", "store", "status", role]).ok();
        let members: Vec<Value> = serde_json::from_str(&said).unwrap();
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
        note(users, moment, row);
    }

    /// All members are killed at once; `repair` brings back what it can.
    fn lose_all(&mut self, users: &Users, row: &mut Row, repair: impl FnOnce(&Self)) {
        let moment = Instant::now();
        for name in members() {
            self.cluster.local.kill_role(&name).unwrap();
        }
        repair(self);
        eventually("the cluster serves requests", || users.are_served_since(moment));
        note(users, moment, row);
        self.check(users, moment, row);
    }

    /// Compares what is there with what was acknowledged.
    fn check(&mut self, users: &Users, moment: Instant, row: &mut Row) {
        let (files, jobs) = (users.acknowledged(Use::File), users.acknowledged(Use::Job));
        // Another mount has nothing in its caches.
        let mount = self.cluster.mount();
        let is_there = |i: &usize| {
            std::fs::read_to_string(mount.join(i.to_string())).is_ok_and(|it| it == i.to_string())
        };
        let lost_files: Vec<usize> = files.keys().filter(|i| !is_there(i)).copied().collect();
        self.cluster.unmount();

        let said = self.cluster.ff(&["--json", "job", "ls", "--all"]).ok();
        let said: Vec<Value> = serde_json::from_str(&said).unwrap();
        let mut known = BTreeMap::<&str, usize>::new();
        for job in &said {
            *known.entry(job["name"].as_str().unwrap()).or_default() += 1;
        }
        let submitted = jobs.keys().filter(|i| is_submission(**i));
        let lost_jobs: Vec<usize> = submitted.filter(|i| !known.contains_key(&*job(**i))).copied().collect();
        for (kind, (lost, answers)) in [(lost_files, files), (lost_jobs, jobs)].into_iter().enumerate() {
            for i in lost.into_iter().filter(|i| self.gone[kind].insert(*i)).collect::<Vec<_>>() {
                row.lost += 1;
                row.oldest = row.oldest.max(moment.saturating_duration_since(answers[&i]));
                println!("lost: {} {i}", ["file", "job"][kind]);
            }
        }
        for (name, count) in known.into_iter().filter(|(_, count)| *count > 1) {
            row.lost += 1;
            println!("job {name} exists {count} times");
        }
        let is_running = said.iter().any(|job| job["name"] == "long" && job["state"] == "running");
        let starts = std::fs::read_to_string(&self.starts).unwrap().lines().count();
        if !is_running || starts != 1 {
            row.lost += 1;
            println!("long-running job: running = {is_running}, starts = {starts}");
        }
    }
}

fn note(users: &Users, moment: Instant, row: &mut Row) {
    row.waited.push(USES.map(|what| users.waited(what, moment)));
    println!("{:?}", row.waited.last().unwrap());
    let refusals = users.refusals(moment);
    refusals.iter().for_each(|refusal| println!("failed: {refusal}"));
    row.refusals.extend(refusals);
}

/// Runs `ff store` in the state folder.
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

/// Does `work` to new clusters that are in use: one, or as many as the environment says.
fn each_time(mut work: impl FnMut(&mut Drill<'_>, &Users)) {
    let networks: Vec<u32> = members().iter().map(|name| network(name)).collect();
    let Some(lab) = Lab::enter(&networks) else { return };
    let times = std::env::var("FIREFLY_FAULTS_ROUNDS").map_or(1, |text| text.parse().expect("a number"));
    for _ in 0..times {
        let mut drill = Drill::begin(&lab);
        let users = Users {
            state: drill.cluster.local.state().to_owned(),
            mount: drill.cluster.mount(),
            stop: AtomicBool::new(false),
            answers: Default::default(),
        };
        std::thread::scope(|scope| {
            for what in USES {
                let users = &users;
                scope.spawn(move || users.go_on(what));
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
    let titles = USES.map(Use::title).join(" | ");
    println!("| what happens | times | {titles} | refused | lost |\n|{}", " --- |".repeat(USES.len() + 4));
    for (what, row) in rows.iter().filter(|(_, row)| !row.waited.is_empty()) {
        let waited = USES.map(|it| middle_and_end(row.waited.iter().map(|all| all[it as usize]))).join(" | ");
        let lost = match row.lost {
            0 => "0".to_owned(),
            lost => format!("{lost}, of the last {:.1} s", row.oldest.as_secs_f64()),
        };
        println!("| {what} | {} | {waited} | {} | {lost} |", row.waited.len(), row.refusals.len());
    }
}

#[test]
fn nothing_acknowledged_is_lost_with_a_leader_and_users_hardly_wait() {
    let faults = ["killed", "partitioned", "paused and resumed"];
    let all = faults.iter().flat_map(|fault| ROLES.map(|role| (*fault, role)));
    let all: Vec<(&str, &str)> = all.collect();
    let title = |(fault, role): &(&str, &str)| (format!("the {role} leader is {fault}"), Row::default());
    let mut rows: Vec<(String, Row)> = all.iter().map(title).collect();
    each_time(|drill, users| {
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
        assert!(row.waited.iter().flatten().all(|time| *time < FAR_TOO_LONG), "{what}: {:?}", row.waited);
    }
}

#[test]
fn whoever_loses_all_members_or_most_goes_on_with_what_is_left() {
    let titles = [
        "all members are killed and restarted",
        "two of three members are permanently lost: `ff store recover`",
        "all members are permanently lost: `ff store restore`",
    ];
    let mut rows = titles.map(|title| (title.to_owned(), Row::default()));
    each_time(|drill, users| {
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
        assert!(row.oldest < FAR_TOO_LONG, "{what}: the oldest lost write is {:?} old", row.oldest);
        assert!(row.waited.iter().flatten().all(|time| *time < FAR_TOO_LONG), "{what}: {:?}", row.waited);
    }
}

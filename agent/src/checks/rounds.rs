//! Rounds on which the agent looks at its node.

use super::plugins::Plugins;
use super::{State, Verdict, kernel, readings};
use crate::config::{AgentConfig, CheckSettings};
use crate::pulse::Pulse;
use crate::{cgroup, files, sys};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// Warnings by messages of the kernel are told for so long.
const WARNED: Duration = Duration::from_secs(86_400);
/// Adapters lose their link a few times when the machine starts.
const FLAPS: u32 = 6;
/// What was killed is over by then, if it can end.
const ENDS: Duration = Duration::from_secs(60);
/// What usually answers at once is awaited so long on a round.
const MOMENT: Duration = Duration::from_secs(1);

/// What one round leaves for the next.
pub(crate) struct Rounds {
    settings: CheckSettings,
    state_dir: PathBuf,
    /// What mounts of the cluster are called in the table of mounts; empty: unknown.
    source: String,
    pulse: Arc<Pulse>,
    messages: Option<File>,
    heard: Heard,
    links: BTreeMap<String, u64>,
    /// Processes that were killed and have not ended, since when, and whether they are of jobs.
    killed: BTreeMap<(u32, String), (Instant, bool)>,
    /// Names the groups of jobs.
    jobs: String,
    questions: Questions,
    plugins: Plugins,
}

impl Rounds {
    pub(crate) fn new(config: &AgentConfig, pulse: Arc<Pulse>) -> Self {
        let state_dir = config.state_dir.clone();
        let heard = files::read::<Heard>(&state_dir.join("kernel.json")).ok().flatten();
        let heard = heard.filter(|heard| heard.boot == sys::boot_id());
        // Only root may read it, mostly.
        let messages = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/kmsg");
        Self {
            settings: config.checks.clone(),
            state_dir,
            source: config.mount_source.clone(),
            pulse,
            messages: messages.ok(),
            heard: heard.unwrap_or_else(|| Heard { boot: sys::boot_id(), ..Heard::default() }),
            links: BTreeMap::new(),
            killed: BTreeMap::new(),
            jobs: cgroup::name(&config.state_dir).unwrap_or_else(|_| "firefly-".into()),
            questions: Questions::default(),
            plugins: Plugins::default(),
        }
    }

    /// Goes round until `stop`.
    pub(crate) async fn go(mut self, stop: CancellationToken) {
        let pause = Duration::from_millis(self.settings.every_ms.max(100));
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = async { self.look().await; tokio::time::sleep(pause).await } => {}
            }
        }
    }

    async fn look(&mut self) {
        self.plugins.start(&self.settings, &self.pulse);
        self.listen();
        if let Some((corrected, uncorrected)) = memory_errors(Path::new("/sys/devices/system/edac/mc")) {
            self.tell("memory", readings::memory(corrected, uncorrected, &self.settings));
        }
        let network = readings::network(&mut self.links, &links(Path::new("/sys/class/net")));
        self.tell("network", network);
        let killed = unkillable(&self.jobs);
        self.killed.retain(|process, _| killed.contains_key(process));
        for (process, of_job) in killed {
            self.killed.entry(process).or_insert((Instant::now(), of_job));
        }
        let stuck = self.killed.iter().filter(|(_, (since, _))| since.elapsed() >= ENDS);
        let stuck: BTreeMap<_, _> = stuck.map(|(process, (_, of_job))| (process.clone(), *of_job)).collect();
        // Of those that may still end nobody knows yet whether something is wrong.
        if !stuck.is_empty() || self.killed.is_empty() {
            self.tell("processes", readings::processes(&stuck));
        }
        let dir = self.state_dir.clone();
        if let Answer::Came(free) = self.questions.ask("disk", MOMENT, move || free(&dir)).await {
            self.tell(
                "disk",
                free.map_or_else(
                    |e| Verdict::unknown(e.to_string()),
                    |free| readings::disk(free, &self.settings),
                ),
            );
        }
        self.look_at_mounts().await;
    }

    fn tell(&self, check: &str, verdict: Verdict) {
        self.tell_since(check, verdict, sys::unix_ms());
    }

    fn tell_since(&self, check: &str, verdict: Verdict, unix_ms: u64) {
        if !self.settings.off.iter().any(|off| off == check) {
            self.pulse.checks.set(check, verdict, unix_ms);
        }
    }

    /// Hears what the kernel has said since the last round.
    fn listen(&mut self) {
        let Some(messages) = &mut self.messages else { return };
        let (now, unix_ms, mut buffer, mut is_news) = (sys::boottime(), sys::unix_ms(), [0; 8192], false);
        loop {
            match messages.read(&mut buffer) {
                Ok(n) if n > 0 => {
                    if let Some(record) = kernel::Record::parse(&buffer[..n]) {
                        let ago = u64::try_from(now.saturating_sub(record.at).as_millis()).unwrap_or(0);
                        is_news |= self.heard.take(record, unix_ms.saturating_sub(ago));
                    }
                }
                // Some were overwritten before they were read: it goes on with the next.
                Err(e) if e.raw_os_error() == Some(libc::EPIPE) => {}
                _ => break,
            }
        }
        if is_news && let Err(e) = files::write(&self.state_dir.join("kernel.json"), &self.heard, 0o600) {
            tracing::warn!(error = %e, "cannot save the kernel log findings to kernel.json");
        }
        for check in kernel::names() {
            let (verdict, since) = self.heard.verdict(check, unix_ms);
            self.tell_since(check, verdict, since);
        }
    }

    /// Whether the file system answers where it is mounted.
    async fn look_at_mounts(&mut self) {
        let mounted = mounted(&self.source);
        let (limit, mut failed) = (Duration::from_millis(self.settings.mount_timeout_ms), BTreeMap::new());
        let mut waits = false;
        for place in mounted.iter().chain(&self.settings.mounts).cloned().collect::<BTreeSet<_>>() {
            let (asked, is_there) = (place.clone(), mounted.contains(&place) || self.source.is_empty());
            let ask = move || rustix::fs::statvfs(&asked).map(drop).map_err(|e| e.to_string());
            let reason = match self.questions.ask(&place.display().to_string(), limit, ask).await {
                Answer::Overdue => format!("has not responded for {} s", limit.as_secs()),
                Answer::Came(Err(error)) => format!("failed: {error}"),
                Answer::Came(Ok(())) if !is_there => "is not mounted".to_owned(),
                Answer::Came(Ok(())) => continue,
                Answer::Waits => {
                    waits = true;
                    continue;
                }
            };
            failed.insert(place, reason);
        }
        let verdict = readings::mounted(&failed, &self.settings.mounts);
        if !waits || verdict.state == State::Critical {
            self.tell("mount", verdict);
        }
    }
}

/// Folders on which a file system with this source is mounted now.
pub(crate) fn mounted(source: &str) -> BTreeSet<PathBuf> {
    readings::mounts(&fs::read_to_string("/proc/self/mounts").unwrap_or_default(), source)
}

/// What the kernel has said since the machine was started, as far as it is of interest. Kept on disk, since the kernel
/// forgets its oldest messages.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Heard {
    boot: String,
    /// Messages before this one are known.
    next: u64,
    /// By check and state.
    found: BTreeMap<String, Found>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Found {
    state: State,
    text: String,
    times: u32,
    first_unix_ms: u64,
    last_unix_ms: u64,
}

impl Heard {
    /// Returns whether it is worth keeping.
    fn take(&mut self, record: kernel::Record, unix_ms: u64) -> bool {
        let is_new = record.number >= self.next;
        self.next = self.next.max(record.number.saturating_add(1));
        let Some(text) = record.text.filter(|_| is_new) else { return false };
        let Some((check, state)) = kernel::judge(&text) else { return false };
        let found = self.found.entry(check.to_owned()).or_default();
        let is_over =
            found.state < State::Critical && unix_ms.saturating_sub(found.last_unix_ms) > millis(WARNED);
        if state > found.state || is_over {
            *found = Found { state, text: text.clone(), times: 0, first_unix_ms: unix_ms, last_unix_ms: 0 };
        }
        if state == found.state {
            (found.text, found.last_unix_ms) = (text, unix_ms);
            found.times = found.times.saturating_add(1);
        }
        true
    }

    /// What a check comes to, and since when. What is critical stays so until the machine has been started again.
    fn verdict(&self, check: &str, unix_ms: u64) -> (Verdict, u64) {
        let Some(found) = self.found.get(check) else { return (Verdict::ok(), unix_ms) };
        let is_over = unix_ms.saturating_sub(found.last_unix_ms) > millis(WARNED);
        if found.state < State::Critical && (is_over || (check == "link-flaps" && found.times < FLAPS)) {
            return (Verdict::ok(), unix_ms);
        }
        let often = if found.times > 1 { format!(" ({} times)", found.times) } else { String::new() };
        let verdict = Verdict { state: found.state, evidence: format!("kernel log: {}{often}", found.text) };
        (verdict, found.first_unix_ms)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Questions that may find no answer, each on a thread of its own, and none asked again before it was answered.
#[derive(Default)]
struct Questions(HashMap<String, (Instant, oneshot::Receiver<Box<dyn std::any::Any + Send>>)>);

enum Answer<T> {
    Came(T),
    /// Not yet.
    Waits,
    /// Not within the limit.
    Overdue,
}

impl Questions {
    async fn ask<T: Send + 'static>(
        &mut self,
        what: &str,
        limit: Duration,
        question: impl FnOnce() -> T + Send + 'static,
    ) -> Answer<T> {
        let (asked, mut answer) = self.0.remove(what).unwrap_or_else(|| {
            let (sender, answer) = oneshot::channel();
            // Not one of the runtime's threads: it could not end before that has.
            std::thread::spawn(move || sender.send(Box::new(question()) as Box<dyn std::any::Any + Send>));
            (Instant::now(), answer)
        });
        match tokio::time::timeout(MOMENT.min(limit), &mut answer).await {
            Ok(came) => {
                came.ok().and_then(|any| any.downcast().ok()).map_or(Answer::Waits, |any| Answer::Came(*any))
            }
            Err(_) => {
                self.0.insert(what.to_owned(), (asked, answer));
                if asked.elapsed() >= limit { Answer::Overdue } else { Answer::Waits }
            }
        }
    }
}

/// Bytes that are free where a folder is. `None`: nothing can be written there.
fn free(folder: &Path) -> io::Result<Option<u64>> {
    let folder = File::open(folder)?;
    if rustix::fs::fstatvfs(&folder)?.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        return Ok(None);
    }
    Ok(Some(firefly_types::left::left(folder)?.free))
}

fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Errors that were corrected, and that were not, of all memory controllers; Documentation/driver-api/edac of the kernel.
fn memory_errors(folder: &Path) -> Option<(u64, u64)> {
    let controllers = fs::read_dir(folder).ok()?.flatten().map(|entry| entry.path());
    let counts =
        controllers.filter_map(|c| Some((number(&c.join("ce_count"))?, number(&c.join("ue_count"))?)));
    counts.reduce(|a, b| (a.0 + b.0, a.1 + b.1))
}

/// Adapters that are devices of the machine.
fn links(folder: &Path) -> BTreeMap<String, readings::Link> {
    let adapters = fs::read_dir(folder).into_iter().flatten().flatten();
    let adapters = adapters.filter(|adapter| adapter.path().join("device").exists());
    let link = |path: &Path| {
        let has_link = number(&path.join("carrier")) == Some(1);
        has_link.then(|| number(&path.join("speed")).unwrap_or(0))
    };
    adapters.filter_map(|a| Some((a.file_name().into_string().ok()?, link(&a.path())))).collect()
}

/// Processes that were killed and wait in the kernel, and whether they are in the groups of `jobs`.
fn unkillable(jobs: &str) -> BTreeMap<(u32, String), bool> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let stuck = |pid: u32| {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        let process = (pid, super::clean(readings::unkillable(&status)?));
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
        Some((process, groups.contains(jobs)))
    };
    pids.filter_map(stuck).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u64, text: &str) -> kernel::Record {
        kernel::Record { number, at: Duration::ZERO, text: Some(text.into()) }
    }

    #[test]
    fn a_broken_gpu_stays_broken_and_warnings_end() {
        let mut heard = Heard::default();
        let xid = |code| format!("NVRM: Xid (PCI:0000:b9:00): {code}, pid=1");
        assert!(heard.take(record(5, &xid(63)), 1_000));
        assert!(!heard.take(record(5, &xid(63)), 1_000), "the record was already processed");
        let state = |heard: &Heard, at| heard.verdict("gpu-errors", at).0.state;
        assert_eq!(state(&heard, 2_000), State::Warning);
        assert_eq!(state(&heard, 2_000 + millis(WARNED)), State::Ok);
        heard.take(record(6, &xid(79)), 3_000);
        heard.take(record(7, &xid(63)), 4_000);
        let (verdict, since) = heard.verdict("gpu-errors", 5_000 + millis(WARNED));
        assert_eq!((verdict.state, since), (State::Critical, 3_000));
        assert!(verdict.evidence.contains(": 79, pid=1"), "{verdict:?}");
    }

    #[test]
    fn figures_are_read_from_the_kernels_folders() {
        let dir = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = dir.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        for (controller, corrected) in [("mc0", "3\n"), ("mc1", "4\n")] {
            write(&format!("edac/{controller}/ce_count"), corrected);
            write(&format!("edac/{controller}/ue_count"), "1\n");
        }
        assert_eq!(memory_errors(&dir.path().join("edac")), Some((7, 2)));
        assert_eq!(memory_errors(&dir.path().join("none")), None);
        write("net/eth0/device/x", "");
        write("net/eth0/carrier", "1\n");
        write("net/eth0/speed", "-1\n");
        write("net/veth1/carrier", "1\n");
        assert_eq!(links(&dir.path().join("net")), BTreeMap::from([("eth0".to_owned(), Some(0))]));
        assert!(free(dir.path()).unwrap().is_some());
    }

    #[tokio::test]
    async fn what_does_not_answer_is_asked_once() {
        let (mut questions, limit) = (Questions::default(), Duration::from_millis(20));
        let (release, wait) = std::sync::mpsc::channel::<()>();
        let first = questions.ask("a", limit, move || wait.recv().is_ok()).await;
        assert!(matches!(first, Answer::Overdue));
        assert!(matches!(questions.ask("a", limit, || unreachable!()).await, Answer::<bool>::Overdue));
        release.send(()).unwrap();
        assert!(matches!(questions.ask("a", MOMENT, || false).await, Answer::Came(true)));
    }
}

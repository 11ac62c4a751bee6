//! The periodic loop that runs the node's health checks.

use super::plugins::Plugins;
use super::{CheckResult, State, kernel, readings};
use crate::config::{AgentConfig, CheckSettings};
use crate::mounts::{self, MountState};
use crate::status::AgentStatus;
use crate::{cgroup, fencing, state_file, sys};
use firefly_types::{NodeId, lock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// How long a warning from the kernel log is reported.
const WARNING_LIFETIME: Duration = Duration::from_secs(86_400);
/// Fewer link flaps are ignored, because a few are normal during boot.
const MIN_LINK_FLAPS: u32 = 6;
/// A killed process that still exists after this time is considered stuck.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long one round waits for a call that normally returns at once.
const PROBE_WAIT: Duration = Duration::from_secs(1);
/// Mounts are watched between the rounds, because a node with a dead one would fail job after job.
const MOUNT_INTERVAL: Duration = Duration::from_secs(2);
/// The interval while the node takes no jobs because of a check.
const SHORT_INTERVAL: Duration = Duration::from_millis(250);

/// The state kept between rounds of checks.
pub(crate) struct HealthChecker {
    settings: CheckSettings,
    node: NodeId,
    state_dir: PathBuf,
    /// The cluster's source name in the mount table. Empty if unknown.
    source: String,
    boot_mounts: fn(&str) -> Vec<PathBuf>,
    /// The entries of /etc/fstab that jobs require. A new entry counts once it has been mounted.
    fstab: Vec<PathBuf>,
    /// The latest result of the check `mount`. `None`: a probe is pending.
    mount_state: Option<State>,
    agent: Arc<AgentStatus>,
    messages: Option<File>,
    findings: KernelFindings,
    links: BTreeMap<String, u64>,
    /// Killed processes that have not exited: when each was first seen, and whether it belongs to a
    /// job.
    killed: BTreeMap<(u32, String), (Instant, bool)>,
    /// The name of the jobs' parent cgroup.
    jobs: String,
    probes: Probes,
    plugins: Plugins,
}

impl HealthChecker {
    pub(crate) fn new(config: &AgentConfig, agent: Arc<AgentStatus>) -> Self {
        let state_dir = config.state_dir.clone();
        let findings = state_file::read::<KernelFindings>(&state_dir.join("kernel.json")).ok().flatten();
        let findings = findings.filter(|findings| findings.boot == sys::boot_id());
        // Usually readable only by root.
        let messages = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open("/dev/kmsg");
        Self {
            settings: config.checks.clone(),
            node: config.node_id,
            state_dir,
            source: config.mount_source.clone(),
            boot_mounts: config.boot_mounts,
            fstab: (config.boot_mounts)(&config.mount_source),
            mount_state: None,
            agent,
            messages: messages.ok(),
            findings: findings
                .unwrap_or_else(|| KernelFindings { boot: sys::boot_id(), ..KernelFindings::default() }),
            links: BTreeMap::new(),
            killed: BTreeMap::new(),
            jobs: cgroup::name(&config.state_dir).unwrap_or_else(|_| "firefly-".into()),
            probes: Probes::default(),
            plugins: Plugins::default(),
        }
    }

    /// Runs the checks periodically until `stop`.
    pub(crate) async fn run(mut self, stop: CancellationToken) {
        while stop.run_until_cancelled(self.round()).await.is_some() {}
    }

    /// Runs all checks, and watches the mounts until the next round is due or requested.
    async fn round(&mut self) {
        let request = self.agent.check_request.load(Ordering::Relaxed);
        self.check_all().await;
        self.watch_mounts(true).await;
        let (checked, interval) = (Instant::now(), Duration::from_millis(self.settings.interval_ms.max(100)));
        loop {
            let is_complete = (self.mount_state.is_some() && !self.plugins.are_running())
                || checked.elapsed() >= Duration::from_millis(self.settings.plugin_timeout_ms);
            if is_complete {
                self.agent.answered_check_request.store(request, Ordering::Release);
            }
            let is_answered = self.agent.answered_check_request.load(Ordering::Relaxed) == request;
            let pause = if is_answered && self.mount_state != Some(State::Critical) {
                MOUNT_INTERVAL
            } else {
                SHORT_INTERVAL
            };
            let _ = tokio::time::timeout(pause.min(interval), self.agent.check_requested.notified()).await;
            if (is_answered && checked.elapsed() >= interval)
                || self.agent.check_request.load(Ordering::Relaxed) != request
            {
                return;
            }
            self.watch_mounts(false).await;
        }
    }

    async fn check_all(&mut self) {
        self.plugins.start(&self.settings, &self.agent);
        self.read_kernel_log();
        if let Some((corrected, uncorrected)) = memory_errors(Path::new("/sys/devices/system/edac/mc")) {
            self.report("memory", readings::memory(corrected, uncorrected, &self.settings));
        }
        let network = readings::network(&mut self.links, &links(Path::new("/sys/class/net")));
        self.report("network", network);
        let killed = unkillable(&self.jobs);
        self.killed.retain(|process, _| killed.contains_key(process));
        for (process, of_job) in killed {
            self.killed.entry(process).or_insert((Instant::now(), of_job));
        }
        let stuck = self.killed.iter().filter(|(_, (since, _))| since.elapsed() >= KILL_TIMEOUT);
        // No other job gets the resources of a blocked rank, so the rest of the node stays in use.
        let is_reserved = self.agent.has_blocked_rank.load(Ordering::Relaxed);
        let stuck: BTreeMap<_, _> =
            stuck.map(|(process, (_, of_job))| (process.clone(), *of_job && !is_reserved)).collect();
        // While killed processes may still exit, the previous result stands.
        if !stuck.is_empty() || self.killed.is_empty() {
            self.report("processes", readings::processes(&stuck));
        }
        let dir = self.state_dir.clone();
        if let ProbeResult::Done(free) = self.probes.ask("disk", PROBE_WAIT, move || free(&dir)).await {
            self.report(
                "disk",
                free.map_or_else(
                    |e| CheckResult::unknown(e.to_string()),
                    |(free, reserve)| readings::disk(free, reserve, &self.settings),
                ),
            );
        }
        let (node, dir, source) = (self.node, self.state_dir.clone(), self.source.clone());
        self.probes.ask("markers", PROBE_WAIT, move || fencing::sweep(node, &dir, &source)).await;
    }

    fn report(&self, check: &str, result: CheckResult) {
        self.report_since(check, result, sys::unix_ms());
    }

    fn report_since(&self, check: &str, result: CheckResult, unix_ms: u64) {
        if !self.settings.disabled.iter().any(|off| off == check) {
            self.agent.checks.set(check, result, unix_ms);
        }
    }

    /// Reads the kernel messages logged since the last round.
    fn read_kernel_log(&mut self) {
        let Some(messages) = &mut self.messages else { return };
        let (now, unix_ms, mut buffer, mut is_changed) = (sys::boottime(), sys::unix_ms(), [0; 8192], false);
        loop {
            match messages.read(&mut buffer) {
                Ok(n) if n > 0 => {
                    if let Some(record) = kernel::Record::parse(&buffer[..n]) {
                        let ago = u64::try_from(now.saturating_sub(record.at).as_millis()).unwrap_or(0);
                        is_changed |= self.findings.take(record, unix_ms.saturating_sub(ago));
                    }
                }
                // Some records were overwritten before they were read. The next read continues
                // after them.
                Err(e) if e.raw_os_error() == Some(libc::EPIPE) => {}
                _ => break,
            }
        }
        if is_changed
            && let Err(e) =
                state_file::write_durably(&self.state_dir.join("kernel.json"), &self.findings, 0o600)
        {
            tracing::warn!(error = %e, "cannot save the kernel log findings to kernel.json");
        }
        for check in kernel::names() {
            let (result, since) = self.findings.result(check, unix_ms);
            self.report_since(check, result, since);
        }
    }

    /// Queries the mounts' processes. The servers are only involved in a full round, or after a failure.
    async fn watch_mounts(&mut self, is_full_round: bool) {
        let (source, boot_mounts) = (self.source.clone(), self.boot_mounts);
        let (mounted, roots) = (mounted(&source), mounts::list(&source));
        if let ProbeResult::Done(mut entries) =
            self.probes.ask("fstab", PROBE_WAIT, move || boot_mounts(&source)).await
        {
            entries.retain(|path| mounted.contains(path) || self.fstab.contains(path));
            self.fstab = entries;
        }
        let required = [&self.fstab[..], &self.settings.mounts].concat();
        let is_bind_mount =
            |path: &PathBuf| mounted.contains(path) && roots.iter().all(|root| root.mountpoint != *path);
        *lock(&self.agent.required_mounts) =
            required.iter().filter(|path| !is_bind_mount(path)).cloned().collect();
        // A query makes a concurrent `umount` fail, so an idle node leaves other mounts alone.
        let queries_all = is_full_round || self.agent.ranks.load(Ordering::Relaxed) > 0;
        let mut states = Vec::new();
        for path in roots
            .into_iter()
            .map(|root| root.mountpoint)
            .filter(|path| queries_all || required.contains(path))
        {
            let name = format!("state of {}", path.display());
            match self.probes.ask(&name, MOUNT_INTERVAL, move || mounts::state(&path)).await {
                ProbeResult::Done(state) => states.push(state),
                ProbeResult::TimedOut => states.push(MountState::Unresponsive),
                ProbeResult::Pending => {}
            }
        }
        let has_failure = required.iter().any(|path| !mounted.contains(path))
            || states.iter().any(|state| matches!(state, MountState::Dead | MountState::Unresponsive));
        *lock(&self.agent.mounts) = states;
        if is_full_round || has_failure || self.mount_state != Some(State::Ok) {
            self.check_mounts(&mounted, &required).await;
        }
    }

    /// Checks that the file system responds at each mount point.
    async fn check_mounts(&mut self, mounted: &BTreeSet<PathBuf>, required: &[PathBuf]) {
        let (limit, mut failed) = (Duration::from_millis(self.settings.mount_timeout_ms), BTreeMap::new());
        let mut is_pending = false;
        for mount_point in mounted.iter().chain(required).cloned().collect::<BTreeSet<_>>() {
            let (asked, is_mounted) =
                (mount_point.clone(), mounted.contains(&mount_point) || self.source.is_empty());
            let ask = move || rustix::fs::statvfs(&asked).map(drop).map_err(|e| e.to_string());
            let reason = match self.probes.ask(&mount_point.display().to_string(), limit, ask).await {
                ProbeResult::TimedOut => format!("has not responded for {} s", limit.as_secs()),
                ProbeResult::Done(Err(error)) => format!("failed: {error}"),
                ProbeResult::Done(Ok(())) if !is_mounted => "is not mounted".to_owned(),
                ProbeResult::Done(Ok(())) => continue,
                ProbeResult::Pending => {
                    is_pending = true;
                    continue;
                }
            };
            failed.insert(mount_point, reason);
        }
        let result = readings::mounted(&failed, required);
        self.mount_state = Some(result.state).filter(|state| !is_pending || *state == State::Critical);
        if self.mount_state.is_some() {
            self.report("mount", result);
        }
    }
}

/// The current mount points of `source`.
pub(crate) fn mounted(source: &str) -> BTreeSet<PathBuf> {
    readings::mounts(firefly_mountinfo::read().unwrap_or_default(), source)
}

/// The relevant kernel messages since boot. They are saved to disk, because the kernel's ring
/// buffer drops old messages.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct KernelFindings {
    boot: String,
    /// The first sequence number not yet processed.
    next: u64,
    /// By check name.
    found: BTreeMap<String, Finding>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Finding {
    state: State,
    text: String,
    times: u32,
    first_unix_ms: u64,
    last_unix_ms: u64,
}

impl KernelFindings {
    /// Processes a record. Returns true if the findings need to be saved.
    fn take(&mut self, record: kernel::Record, unix_ms: u64) -> bool {
        let is_new = record.number >= self.next;
        self.next = self.next.max(record.number.saturating_add(1));
        let Some(text) = record.text.filter(|_| is_new) else { return false };
        let Some((check, state)) = kernel::classify(&text) else { return false };
        let found = self.found.entry(check.to_owned()).or_default();
        let is_expired = found.state < State::Critical
            && unix_ms.saturating_sub(found.last_unix_ms) > millis(WARNING_LIFETIME);
        if state > found.state || is_expired {
            *found = Finding { state, text: text.clone(), times: 0, first_unix_ms: unix_ms, last_unix_ms: 0 };
        }
        if state == found.state {
            (found.text, found.last_unix_ms) = (text, unix_ms);
            found.times = found.times.saturating_add(1);
        }
        true
    }

    /// The result of a check and its start time. A critical result lasts until the next reboot.
    fn result(&self, check: &str, unix_ms: u64) -> (CheckResult, u64) {
        let Some(found) = self.found.get(check) else { return (CheckResult::ok(), unix_ms) };
        let is_expired = unix_ms.saturating_sub(found.last_unix_ms) > millis(WARNING_LIFETIME);
        if found.state < State::Critical
            && (is_expired || (check == "link-flaps" && found.times < MIN_LINK_FLAPS))
        {
            return (CheckResult::ok(), unix_ms);
        }
        let often = if found.times > 1 { format!(" ({} times)", found.times) } else { String::new() };
        let result =
            CheckResult { state: found.state, evidence: format!("kernel log: {}{often}", found.text) };
        (result, found.first_unix_ms)
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Calls that may hang. Each runs on its own thread and is not repeated until it has returned.
#[derive(Default)]
struct Probes(HashMap<String, (Instant, oneshot::Receiver<Box<dyn std::any::Any + Send>>)>);

enum ProbeResult<T> {
    Done(T),
    /// Still running, within its timeout.
    Pending,
    /// Still running after its timeout.
    TimedOut,
}

impl Probes {
    async fn ask<T: Send + 'static>(
        &mut self,
        what: &str,
        limit: Duration,
        probe: impl FnOnce() -> T + Send + 'static,
    ) -> ProbeResult<T> {
        let (asked, mut answer) = self.0.remove(what).unwrap_or_else(|| {
            let (sender, answer) = oneshot::channel();
            // Not a runtime thread, because the runtime could not shut down while the call hangs.
            std::thread::spawn(move || sender.send(Box::new(probe()) as Box<dyn std::any::Any + Send>));
            (Instant::now(), answer)
        });
        match tokio::time::timeout(PROBE_WAIT.min(limit), &mut answer).await {
            Ok(came) => came
                .ok()
                .and_then(|any| any.downcast().ok())
                .map_or(ProbeResult::Pending, |any| ProbeResult::Done(*any)),
            Err(_) => {
                self.0.insert(what.to_owned(), (asked, answer));
                if asked.elapsed() >= limit { ProbeResult::TimedOut } else { ProbeResult::Pending }
            }
        }
    }
}

/// The free bytes on the file system of `directory`, which are `None` if it is read-only, and root's reserve there.
fn free(directory: &Path) -> io::Result<(Option<u64>, u64)> {
    let reserve = firefly_types::left::root_reserve(directory);
    let directory = File::open(directory)?;
    if rustix::fs::fstatvfs(&directory)?.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY) {
        return Ok((None, 0));
    }
    Ok((Some(firefly_types::left::left(directory)?.free), reserve))
}

fn number(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// The corrected and uncorrected error counts of all memory controllers. See the kernel's
/// Documentation/driver-api/edac.
fn memory_errors(directory: &Path) -> Option<(u64, u64)> {
    let controllers = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path());
    let counts =
        controllers.filter_map(|c| Some((number(&c.join("ce_count"))?, number(&c.join("ue_count"))?)));
    counts.reduce(|a, b| (a.0 + b.0, a.1 + b.1))
}

/// The physical network adapters.
fn links(directory: &Path) -> BTreeMap<String, readings::Link> {
    let adapters = fs::read_dir(directory).into_iter().flatten().flatten();
    let adapters = adapters.filter(|adapter| adapter.path().join("device").exists());
    let link = |path: &Path| {
        let has_link = number(&path.join("carrier")) == Some(1);
        has_link.then(|| number(&path.join("speed")).unwrap_or(0))
    };
    adapters.filter_map(|a| Some((a.file_name().into_string().ok()?, link(&a.path())))).collect()
}

/// Killed processes in uninterruptible sleep, and whether each is in the cgroup `jobs`.
fn unkillable(jobs: &str) -> BTreeMap<(u32, String), bool> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let stuck = |pid: u32| {
        let status = firefly_types::procfs::read(&format!("/proc/{pid}/status")).ok()?;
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
    fn critical_findings_persist_and_warnings_expire() {
        let mut findings = KernelFindings::default();
        let xid = |code| format!("NVRM: Xid (PCI:0000:b9:00): {code}, pid=1");
        assert!(findings.take(record(5, &xid(63)), 1_000));
        assert!(!findings.take(record(5, &xid(63)), 1_000), "the record was already processed");
        let state = |findings: &KernelFindings, at| findings.result("gpu-errors", at).0.state;
        assert_eq!(state(&findings, 2_000), State::Warning);
        assert_eq!(state(&findings, 2_000 + millis(WARNING_LIFETIME)), State::Ok);
        findings.take(record(6, &xid(79)), 3_000);
        findings.take(record(7, &xid(63)), 4_000);
        let (result, since) = findings.result("gpu-errors", 5_000 + millis(WARNING_LIFETIME));
        assert_eq!((result.state, since), (State::Critical, 3_000));
        assert!(result.evidence.contains(": 79, pid=1"), "{result:?}");
    }

    #[test]
    fn counters_are_read_from_sysfs() {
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
        assert!(free(dir.path()).unwrap().0.is_some());
    }

    #[tokio::test]
    async fn a_hung_probe_is_not_repeated() {
        let (mut probes, limit) = (Probes::default(), Duration::from_millis(20));
        let (release, wait) = std::sync::mpsc::channel::<()>();
        let first = probes.ask("a", limit, move || wait.recv().is_ok()).await;
        assert!(matches!(first, ProbeResult::TimedOut));
        assert!(matches!(probes.ask("a", limit, || unreachable!()).await, ProbeResult::<bool>::TimedOut));
        release.send(()).unwrap();
        assert!(matches!(probes.ask("a", PROBE_WAIT, || false).await, ProbeResult::Done(true)));
    }
}

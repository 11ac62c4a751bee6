//! A random history of writes, backups and faults. After each step, a recovery returns what the status has promised.

use super::site::{Site, has_restic};
use firefly_local::{Shape, leader_process};
use firefly_node::members::Role;
use firefly_tests::{eventually, eventually_within, ran};
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::Stdio;
use std::time::Duration;

const FILES: usize = 4;
/// A failed backup is retried at growing intervals.
const HEALING_TIMEOUT: Duration = Duration::from_secs(240);

#[derive(Clone, Copy, Debug)]
enum Event {
    ScheduledRun,
    ManualRun,
    KilledRun,
    MountCrash,
    /// The cluster takes a backup at this offset from the real time.
    ClockJump(&'static str),
    Retention,
    Restic(&'static str),
    /// Somebody removes the newest backup.
    Removal,
    Failover,
    FullDestination,
}

const EVENTS: [Event; 13] = [
    Event::ScheduledRun,
    Event::ManualRun,
    Event::KilledRun,
    Event::MountCrash,
    Event::ClockJump("+30d"),
    Event::ClockJump("-400d"),
    Event::Retention,
    Event::Retention,
    Event::Restic("tag --add audited"),
    Event::Restic("prune --max-unused 0"),
    Event::Removal,
    Event::Failover,
    Event::FullDestination,
];

struct History {
    site: Site,
    /// The version that each file has, and the least one that a recovery must return.
    written: [u64; FILES],
    promised: [u64; FILES],
}

impl History {
    /// The size stays, and the file stays open, so that a crash of the mount comes before the close.
    fn write(&mut self, number: usize) -> File {
        self.written[number] += 1;
        let path = self.site.mount.join(number.to_string());
        let file = File::options().write(true).create(true).truncate(false).open(path).unwrap();
        file.write_all_at(&self.written[number].to_le_bytes().repeat(5000), 0)
            .and_then(|()| file.sync_data())
            .unwrap();
        file
    }

    fn back_up(&mut self, command: &str) {
        eventually_within(HEALING_TIMEOUT, command, || self.site.backup(command).code == 0);
        self.promised = self.written;
    }

    fn set_clock(&self, offset: &str) {
        let (new, clock) = (self.site.cluster.dir().join("clock.new"), self.site.cluster.dir().join("clock"));
        fs::write(&new, format!("{offset}\n")).and_then(|()| fs::rename(new, clock)).unwrap();
        // libfaketime reads the file once a second.
        std::thread::sleep(Duration::from_secs(2));
    }

    fn is_healthy(&self) -> bool {
        self.site.json("schedule show")["status"]["healthy"] == true
    }

    fn apply(&mut self, event: Event) {
        let site = &self.site;
        match event {
            Event::ScheduledRun => self.back_up("schedule run"),
            Event::ManualRun => self.back_up("run /"),
            Event::KilledRun => {
                let mut run =
                    site.command("run / --reread --limit-rate 16KiB").stdout(Stdio::null()).spawn().unwrap();
                eventually("its lock", || {
                    !site.objects("locks").is_empty() || run.try_wait().unwrap().is_some()
                });
                run.kill().and_then(|()| run.wait()).unwrap();
            }
            Event::MountCrash => {
                self.back_up("schedule run");
                let open = self.write(0);
                self.site.cluster.kill_mount();
                drop(open);
                self.site.mount = self.site.cluster.mount();
                self.back_up("schedule run");
            }
            Event::ClockJump(offset) => {
                self.set_clock(offset);
                self.back_up("schedule run");
                self.set_clock("+0");
                self.write(1);
                self.back_up("schedule run");
            }
            Event::Retention => eventually("retention", || site.backup("forget --keep-last 1").code == 0),
            Event::Restic(command) => eventually(command, || ran(site.restic(command)).code == 0),
            Event::Removal => {
                self.back_up("schedule run");
                let newest = || {
                    self.site.json("list")["backups"].as_array().unwrap().last().map(|it| it["id"].clone())
                };
                let removed = newest().unwrap();
                eventually("the removal", || {
                    ran(self.site.restic(&format!("forget {}", removed.as_str().unwrap()))).code == 0
                });
                eventually_within(HEALING_TIMEOUT, "the status reports the loss", || !self.is_healthy());
            }
            Event::Failover => {
                let context = site.cluster.local.context().unwrap();
                let leader =
                    tokio::runtime::Runtime::new().unwrap().block_on(leader_process(&context, Role::Meta));
                let mut run = site.command("schedule run").stdout(Stdio::null()).spawn().unwrap();
                eventually("its lock", || {
                    !site.objects("locks").is_empty() || run.try_wait().unwrap().is_some()
                });
                assert!(site.cluster.local.kill_role(&leader.unwrap()).unwrap());
                if run.wait().unwrap().success() {
                    self.promised = self.written;
                }
            }
            Event::FullDestination => {
                site.shell(&format!("! cat /dev/zero > {}/filler", site.repo.display()));
                site.backup("schedule run").fails(1, "No space left");
                assert!(!self.is_healthy());
                fs::remove_file(site.repo.join("filler")).unwrap();
            }
        }
    }

    fn assert_recoverable(&self) {
        let (rehearsal, outcome) = self.site.rehearse("--files-only");
        assert!(outcome["lost"][0].is_null() && outcome["older"][0].is_null(), "{outcome}");
        for number in 0..FILES {
            let bytes = rehearsal.read(&format!("/{number}")).unwrap();
            let version = u64::from_le_bytes(*bytes.first_chunk().unwrap());
            assert!(bytes == version.to_le_bytes().repeat(5000), "file {number} has mixed versions");
            let expected = self.promised[number]..=self.written[number];
            assert!(
                expected.contains(&version),
                "file {number} has version {version}, not one of {expected:?}"
            );
        }
    }
}

/// For other histories, set `FIREFLY_FAULTS_SEED`.
#[test]
#[ignore = "it recovers a cluster after each step"]
fn slow_after_any_history_a_recovery_returns_what_the_status_promised() {
    let (true, Some(faketime)) = (has_restic(), crate::doctor::faketime()) else {
        return firefly_types::testing::skip("this test needs restic and libfaketime");
    };
    let seed = std::env::var("FIREFLY_FAULTS_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut rng, mut events) = (ChaCha8Rng::seed_from_u64(seed), EVENTS);
    events.shuffle(&mut rng);
    let shape = Shape { port_base: 0, storage_servers: 1, replication: 1, agents: 0, control: 3 };
    let mut history =
        History { site: Site::with_clock(&shape, &faketime), written: [0; FILES], promised: [0; FILES] };
    let repo = history.site.repo.display().to_string();
    history.site.shell(&format!("mkdir {repo}; mount -t tmpfs -o size=32M tmpfs {repo}"));
    (0..FILES).for_each(|number| drop(history.write(number)));
    history.site.schedule();
    history.promised = history.written;
    for event in events {
        eprintln!("seed {seed}: {event:?}");
        history.write(rng.random_range(0..FILES));
        history.apply(event);
        eventually_within(HEALING_TIMEOUT, "a healthy status", || history.is_healthy());
        history.assert_recoverable();
    }
    history.site.shell(&format!("umount -l {repo}"));
}

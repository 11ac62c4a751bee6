//! The faults of the durability test. Each is injected while the programs run, and ends with a healthy
//! cluster.

use super::site::{SERVERS, Site, replace, role};
use firefly_sim::durability::Workload;
use firefly_tests::ff;
use rand::RngExt;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

/// The processes that stop while a disk is changed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Outage {
    /// Only the disk's server.
    Server,
    /// Every process, the manager first, so that no chain changes.
    PowerCut,
    /// The storage servers one after the other, so that the damaged disk has the last replicas to serve.
    Cascade,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// The server returns with an empty disk.
    EmptyDisk(Outage),
    /// The server returns with an older image of its disk.
    StaleDisk(Outage),
    /// Two servers get each other's disks, and then their own again.
    SwappedDisks(Outage),
    /// The server runs on an empty directory for a while, and then its old disk returns.
    UnmountedDisk(Outage),
    /// The power fails while an empty disk is resynchronised.
    InterruptedResync,
    /// The metadata server's disk is lost while its backup lags.
    RestoreMetadata,
    /// The manager's disk is lost while its backup lags.
    RestoreManager,
    /// A server is drained, and then filled again.
    Drain,
}

pub(super) const FAULTS: [Fault; 15] = [
    Fault::EmptyDisk(Outage::Server),
    Fault::EmptyDisk(Outage::PowerCut),
    Fault::EmptyDisk(Outage::Cascade),
    Fault::StaleDisk(Outage::Server),
    Fault::StaleDisk(Outage::PowerCut),
    Fault::StaleDisk(Outage::Cascade),
    Fault::SwappedDisks(Outage::Server),
    Fault::SwappedDisks(Outage::PowerCut),
    Fault::UnmountedDisk(Outage::PowerCut),
    Fault::UnmountedDisk(Outage::Cascade),
    Fault::InterruptedResync,
    Fault::RestoreMetadata,
    Fault::RestoreMetadata,
    Fault::RestoreManager,
    Fault::Drain,
];

pub(super) struct Nemesis<'a> {
    pub(super) site: &'a Site,
    pub(super) workload: &'a Workload,
    pub(super) rng: ChaCha8Rng,
}

impl Nemesis<'_> {
    /// Lets the programs work for a random time. It chooses a moment, and waits for no result.
    fn let_work(&mut self, millis: Range<u64>) {
        std::thread::sleep(Duration::from_millis(self.rng.random_range(millis)));
    }

    pub(super) fn inject(&mut self, fault: Fault) {
        let (site, mut servers) = (self.site, SERVERS);
        servers.shuffle(&mut self.rng);
        let [victim, other, ..] = servers;
        let (disk, spare) = (site.directory(&role(victim)), site.cluster.dir().join("spare"));
        self.let_work(1000..4000);
        match fault {
            Fault::EmptyDisk(outage) => {
                self.stop(outage, victim);
                fs::remove_dir_all(&disk).expect("the disk is there");
                self.workload.record("empty disks");
            }
            Fault::StaleDisk(outage) => {
                site.copy_disk(victim, &spare);
                self.let_work(500..5000);
                self.stop(outage, victim);
                replace(&disk, &spare);
                self.workload.record("stale disks");
            }
            Fault::SwappedDisks(outage) => {
                self.stop(outage, victim);
                self.swap_disks([victim, other], &spare);
            }
            Fault::UnmountedDisk(outage) => {
                self.stop(Outage::Server, victim);
                fs::rename(&disk, &spare).expect("the disk is there");
                self.recover();
                self.let_work(500..3000);
                self.stop(outage, victim);
                replace(&disk, &spare);
                self.workload.record("old disks that returned");
            }
            Fault::InterruptedResync => {
                self.stop(Outage::Server, victim);
                fs::remove_dir_all(&disk).expect("the disk is there");
                site.start_all();
                self.let_work(0..2000);
                self.stop(Outage::PowerCut, victim);
                self.workload.record("resyncs interrupted by a power cut");
            }
            Fault::RestoreMetadata => self.restore_metadata(),
            Fault::RestoreManager => self.restore_manager(victim),
            Fault::Drain => self.drain(victim),
        }
        self.recover();
    }

    fn recover(&self) {
        self.site.heal(self.workload);
        // Calls that began during the outage may still fail, and a write may have stopped halfway.
        let _paused = self.site.runtime.block_on(self.workload.pause());
        self.workload.set_outage(false);
    }

    fn stop(&mut self, outage: Outage, victim: u32) {
        println!("          n{victim}, {outage:?}");
        self.workload.set_outage(true);
        let others = SERVERS.into_iter().filter(|server| *server != victim);
        match outage {
            Outage::Server => {}
            Outage::PowerCut => {
                self.workload.record("power cuts");
                ["manager".into(), "meta".into()]
                    .into_iter()
                    .chain(others.map(role))
                    .for_each(|role| self.site.kill(&role));
            }
            Outage::Cascade => {
                self.workload.record("cascading outages");
                for server in others {
                    self.site.kill(&role(server));
                    self.let_work(0..2500);
                }
            }
        }
        self.site.kill(&role(victim));
        self.let_work(0..1500);
    }

    fn swap_disks(&self, servers: [u32; 2], spare: &Path) {
        let roles = servers.map(role);
        let [first, second] = roles.each_ref().map(|role| self.site.directory(role));
        let swap = || {
            for (from, to) in [(first.as_path(), spare), (&second, &first), (spare, &second)] {
                fs::rename(from, to).expect("the disk is there");
            }
        };
        self.site.kill(&roles[1]);
        swap();
        for role in &roles {
            let error =
                self.site.cluster.local.start_role(&ff(), role).expect_err("a foreign disk is refused");
            assert!(error.to_string().contains("belongs to server"), "{error}");
        }
        swap();
        self.workload.record("swapped disks");
    }

    /// Makes the backup location of a role unreachable. Returns the restore, which first destroys the role's disk.
    fn disconnect_backup(&self, role: &'static str) -> impl FnOnce(&Site) + use<> {
        self.site.cluster.await_backup(&[role]);
        let [location, hidden] =
            [role, "hidden"].map(|name| self.site.cluster.dir().join(format!("backup-{name}")));
        fs::rename(&location, &hidden).expect("the backup is there");
        // The server may create the directory again before the file takes its name.
        while fs::write(&location, "").is_err() {
            let _ = fs::remove_dir_all(&location);
        }
        move |site| {
            site.kill(role);
            fs::remove_dir_all(site.directory(role)).expect("the disk is there");
            fs::remove_file(&location)
                .and_then(|()| fs::rename(&hidden, &location))
                .expect("the backup returns");
            site.cluster.ff(&["store", "restore"]).ok();
        }
    }

    fn restore_metadata(&mut self) {
        let (site, workload) = (self.site, self.workload);
        let paused = site.runtime.block_on(workload.pause());
        let (restore, checkpoint) = (self.disconnect_backup("meta"), workload.checkpoint());
        workload.record("backups that lag");
        drop(paused);
        self.let_work(1000..12_000);
        workload.set_outage(true);
        // Operations in flight then fail after their retries, which takes half a minute.
        if self.rng.random_bool(0.2) {
            site.kill("meta");
        }
        let _paused = site.runtime.block_on(workload.pause());
        restore(site);
        workload.restore(&checkpoint);
        workload.record("restores of the metadata server");
        site.start_all();
        // Clients rely on their leases until those expire.
        std::thread::sleep(fs3_core::leases::LEASE);
    }

    fn restore_manager(&mut self, victim: u32) {
        let restore = self.disconnect_backup("manager");
        // The backup misses these changes of chains.
        self.stop(Outage::Server, victim);
        self.recover();
        self.let_work(500..3000);
        self.workload.set_outage(true);
        restore(self.site);
        self.workload.record("restores of the manager");
    }

    /// Programs must not notice this.
    fn drain(&mut self, server: u32) {
        let (cluster, server) = (&self.site.cluster, server.to_string());
        cluster.ff(&["fs", "node", "drain", &server, "--wait"]).ok();
        self.workload.record("servers drained");
        self.let_work(0..2000);
        cluster.ff(&["fs", "node", "drain", &server, "--cancel"]).ok();
        cluster.ff(&["fs", "rebalance", "--wait"]).ok();
    }
}

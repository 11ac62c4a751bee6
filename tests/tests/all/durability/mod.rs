//! The durability workload ([`firefly_sim::durability`]) on real servers, while disks are lost, rolled back and swapped, and an
//! operator runs `gc` and `fsck`, drains servers and restores lagging backups.
//!
//! Every write is on two disks, and one disk is damaged at a time. So no fault of a disk permits the loss of any data.
//!
//! `make faults SECONDS=600 SEED=7` runs it. `FIREFLY_FAULTS_ONLY=StaleDisk` selects the faults whose names begin so.

mod coding;
mod faults;
mod site;
mod snapshots;

use faults::{FAULTS, Nemesis};
use firefly_sim::durability::{CODED, Settings, Violation, Workload};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use site::{CHUNK_BYTES, Site};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Longest pause of a program between two operations.
const MAX_PAUSE: Duration = Duration::from_millis(400);
/// Longest pause of the operator between two commands.
const MAX_COMMAND_PAUSE_MS: u64 = 3000;

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, not a number")))
}

/// Runs `gc` and `fsck` beside the programs and the faults. They may fail.
fn operate(site: &Site, workload: &Workload, seed: u64, stop: &CancellationToken) -> Result<(), Violation> {
    let (mut rng, fs) = (ChaCha8Rng::seed_from_u64(seed), site.client());
    while !stop.is_cancelled() {
        std::thread::sleep(Duration::from_millis(rng.random_range(0..MAX_COMMAND_PAUSE_MS)));
        if site.cluster.ff(&["fs", "gc", "--yes"]).code == 0 {
            workload.count("gc runs during the workload");
        }
        site.runtime.block_on(workload.fsck_beside_programs(&fs))?;
    }
    Ok(())
}

/// Pauses the programs and checks everything: through a new client, `fsck` and a mount.
fn audit(site: &Site, workload: &Workload) -> Result<(), Violation> {
    let _paused = site.runtime.block_on(workload.pause());
    let fs = site.client();
    let report = site.runtime.block_on(workload.audit(&fs))?;
    site.runtime.block_on(fs.shutdown()).expect("the client has written nothing");
    // Otherwise the next lost disk would destroy data, although the cluster reports itself healthy.
    assert_eq!(report.mismatches, [], "replicas differ");
    let degraded: Vec<_> =
        report.damaged_files.iter().filter(|file| file.findings.degraded_stripes > 0).collect();
    assert!(degraded.is_empty(), "stripes were not rebuilt: {degraded:?}");
    workload.verify_with(|path| std::fs::read(site.mount.join(&path[1..])))
}

#[test]
#[ignore = "takes several minutes; make faults runs it"]
fn acknowledged_data_survive_disk_faults_and_operator_commands() {
    let seed = variable("FIREFLY_FAULTS_SEED").unwrap_or(1);
    let limit = variable("FIREFLY_FAULTS_SECONDS").map(Duration::from_secs);
    let only = std::env::var("FIREFLY_FAULTS_ONLY").unwrap_or_default();
    let mut faults: Vec<_> =
        FAULTS.into_iter().filter(|fault| format!("{fault:?}").starts_with(&only)).collect();
    assert!(!faults.is_empty(), "FIREFLY_FAULTS_ONLY={only} matches none of {FAULTS:?}");
    println!(
        "repeat with FIREFLY_FAULTS_SEED={seed} cargo test -p firefly-tests --test all durability::acknowledged -- --ignored"
    );

    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let site = Site::start();
    let (clients, storage) = ([site.client(), site.client()], site.chunk_client());
    // Erasure-coded files lose chunks with the disks. Further losses would exceed the parity.
    let settings =
        Settings { seed: rng.random(), chunk_bytes: CHUNK_BYTES, loss_rate: 0.01, loses_coded_chunks: false };
    let workload = site.runtime.block_on(Workload::prepare(&clients[0], settings)).expect("the directories");
    site.cluster.ff(&["fs", "erasure-coding", "on", CODED, "--scheme", "2+1"]).ok();
    site.heal(&workload);

    let (stop, started, operator_seed) = (CancellationToken::new(), Instant::now(), rng.random());
    let mut nemesis =
        Nemesis { site: &site, workload: &workload, rng: ChaCha8Rng::seed_from_u64(rng.random()) };
    let verdicts = std::thread::scope(|scope| {
        // Also if this thread panics.
        let running = stop.clone().drop_guard();
        let programs = scope.spawn(|| {
            site.runtime.block_on(workload.run(&clients, &storage, MAX_PAUSE, || stop.is_cancelled()))
        });
        let operator = scope.spawn(|| operate(&site, &workload, operator_seed, &stop));
        let mut audited = Ok(());
        for round in 0.. {
            // Without a time limit, each fault happens once.
            let is_over =
                limit.map_or(round == faults.len(), |limit| round > 0 && started.elapsed() >= limit);
            if is_over || audited.is_err() || programs.is_finished() || operator.is_finished() {
                break;
            }
            if round % faults.len() == 0 {
                faults.shuffle(&mut rng);
            }
            let fault = faults[round % faults.len()];
            println!("{:6.1} s: round {round}, {fault:?}", started.elapsed().as_secs_f64());
            nemesis.inject(fault);
            audited = audit(&site, &workload);
        }
        drop(running);
        [programs.join().expect("the programs end"), operator.join().expect("the operator ends"), audited]
    });
    let counts = workload.counts();
    println!("{counts:#?}");
    if let Some(violation) = verdicts.into_iter().find_map(Result::err) {
        panic!("seed {seed}: {violation}");
    }
    assert!(counts.contains_key("reads of replicated files"), "the programs hardly ran");
}

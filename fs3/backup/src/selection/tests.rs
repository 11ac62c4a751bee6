use super::*;
use crate::record::{Failure, Record, SnapshotName};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rustic_core::Id;
use rustic_core::jiff::Timestamp;

fn backup(cluster: &str, sequence: u64, hour: i64, lacks: &[&str], is_described: bool) -> Backup {
    let record = Record {
        path: "/".into(),
        cluster: cluster.into(),
        description: if is_described { "{}" } else { "" }.into(),
        snapshot: SnapshotName { id: sequence, name: String::new() },
        ..Record::default()
    };
    let record = record.with_failures(lacks.iter().map(|path| Failure::new(path.as_ref(), "lost")).collect());
    let file = record.to_file(Default::default(), Timestamp::from_second(hour * 3600).unwrap());
    Backup::new(Id::random(), file.unwrap(), record)
}

/// One backup per hour. `c` is complete, `i` and `j` each lack another file, `o` is of another cluster, and `m` is not
/// recoverable. `F` is dated a year ahead, and `P` in 1970.
fn kept(history: &str, options: ForgetOptions) -> String {
    let backups = history.chars().zip(1..).map(|(kind, sequence)| {
        let hour = match kind {
            'F' => 20_000,
            'P' => 0,
            _ => 10_000 + sequence as i64,
        };
        let lacks: &[_] = match kind {
            'i' => &["/i"],
            'j' => &["/j"],
            _ => &[],
        };
        backup(if kind == 'o' { "other" } else { "own" }, sequence, hour, lacks, kind != 'm')
    });
    let backups: Vec<_> = backups.collect();
    let listing = Listing::new(backups.clone());
    let expired = listing.expired(&options);
    history
        .chars()
        .zip(&backups)
        .map(|(kind, backup)| if expired.contains(&*backup.id) { '-' } else { kind })
        .collect()
}

fn none() -> ForgetOptions {
    ForgetOptions::default()
}

#[test]
fn an_incomplete_backup_never_takes_the_place_of_a_complete_one() {
    assert_eq!(kept("ccciii", none()), "--c--i");
    assert_eq!(kept("cicic", ForgetOptions { keep_last: 2, ..none() }), "--cic");
    assert_eq!(kept("ccciii", ForgetOptions { keep_hourly: 2, ..none() }), "-cc-ii");
    assert_eq!(kept("oocc", none()), "-o-c");
    assert_eq!(kept("oocc", ForgetOptions { cluster: Some("own".into()), ..none() }), "oo-c");
}

#[test]
fn retention_keeps_what_a_recovery_needs() {
    assert_eq!(kept("ccmm", none()), "-c-m");
    assert_eq!(kept("ccjjii", none()), "-c-j-i");
}

#[test]
fn a_wrong_date_neither_stays_the_newest_nor_displaces_the_history() {
    assert_eq!(kept("cFc", none()), "--c");
    assert_eq!(kept("cccP", ForgetOptions { keep_hourly: 3, ..none() }), "-ccP");
    assert_eq!(kept("Fcccc", ForgetOptions { keep_hourly: 3, ..none() }), "--ccc");
}

#[test]
fn after_any_history_a_recovery_finds_the_newest_stored_version_of_each_file() {
    const FILES: [&str; 4] = ["/a/1", "/a/2", "/b/1", "/c"];
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut backups, mut newest) = (Vec::new(), [None; FILES.len()]);
        for sequence in 1..40 {
            let lacks: Vec<_> = FILES.into_iter().chain(["/a"]).filter(|_| rng.random_bool(0.3)).collect();
            let (cluster, is_described) =
                (if rng.random_bool(0.2) { "other" } else { "own" }, rng.random_bool(0.8));
            let new = backup(cluster, sequence, rng.random_range(0..2000), &lacks, is_described);
            for (file, newest) in FILES.iter().zip(&mut newest) {
                if cluster == "own" && is_described && !lacks.iter().any(|lacking| file.starts_with(lacking))
                {
                    *newest = Some(sequence);
                }
            }
            backups.push(new);
            let listing = Listing::new(backups.clone());
            if rng.random_bool(0.5) {
                let [keep_last, keep_daily] = [(); 2].map(|()| rng.random_range(0..3));
                let expired = listing.expired(&ForgetOptions { keep_last, keep_daily, ..none() });
                backups.retain(|backup| !expired.contains(&*backup.id));
            }
            let listing = Listing::new(backups.clone());
            let history = listing.history(Some("own"), Scope::Recoverable);
            let source = |file: &str| history.iter().find(|backup| !backup.gaps.covers(file.as_ref()));
            assert_eq!(FILES.map(|file| source(file).map(|backup| backup.sequence)), newest, "seed {seed}");
        }
    }
}

//! Silent corruption on real servers: the continuous scrub, the rebuild of stripes, and the list of damaged files.

use crate::faults::client;
use crate::fsck::{CHUNK, layout, start};
use firefly_tests::{Cluster, eventually, eventually_within, observe};
use firefly_types::{DataId, Generation};
use fs3_client::{ChunkClient, Credentials, Fs3, Inode, SetAttr};
use fs3_core::coding::CODED;
use rand::{Rng as _, RngExt as _, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Runtime;

const ROOT: &Credentials = &Credentials::ROOT;
const BLOCK: usize = 4096;
/// Two stripes of 2+1, with a partial last block.
const FILE_BYTES: usize = 4 * CHUNK - 1000;

/// A volume, and the offset of a block in it.
pub(crate) type Place = (PathBuf, u64);

/// The entries of all storage servers' data directories.
fn entries(cluster: &Cluster) -> impl Iterator<Item = PathBuf> + use<> {
    let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    let is_server = |dir: &PathBuf| dir.file_name().unwrap().to_str().unwrap().starts_with("storage-");
    list(cluster.local.state().to_owned()).filter(is_server).flat_map(list)
}

/// All blocks of all volumes, by their first bytes.
pub(crate) fn blocks(cluster: &Cluster) -> BTreeMap<Vec<u8>, Vec<Place>> {
    let mut blocks = BTreeMap::<_, Vec<_>>::new();
    for volume in entries(cluster).map(|dir| dir.join("volume")).filter(|volume| volume.exists()) {
        for (index, block) in fs::read(&volume).unwrap().as_chunks::<BLOCK>().0.iter().enumerate() {
            if block[..16] != [0; 16] {
                blocks
                    .entry(block[..16].to_vec())
                    .or_default()
                    .push((volume.clone(), (index * BLOCK) as u64));
            }
        }
    }
    blocks
}

pub(crate) fn corrupt((volume, offset): &Place) {
    let file = File::options().write(true).open(volume).unwrap();
    file.write_all_at(b"silent corruption", offset + 100).unwrap();
    file.sync_data().unwrap();
}

/// The blocks that protect each other: both replicas of a block, or one block of each chunk of a stripe. Any two are a loss.
struct Group {
    path: String,
    /// The chunk or the stripe.
    unit: usize,
    places: Vec<Place>,
}

struct Site {
    runtime: Runtime,
    cluster: Cluster,
    fs: Arc<Fs3>,
    contents: BTreeMap<String, Vec<u8>>,
    groups: Vec<Group>,
}

impl Site {
    /// Writes `count` replicated files `/plain/N`, and as many erasure-coded ones `/coded/N`.
    fn new(count: usize, rng: &mut ChaCha8Rng) -> Self {
        let runtime = Runtime::new().unwrap();
        let (cluster, fs) = start(&runtime);
        runtime.block_on(fs.create_dirs(ROOT, b"/plain", 0o755)).unwrap();
        let mut contents = BTreeMap::new();
        for path in (0..count).flat_map(|n| [format!("/coded/{n}"), format!("/plain/{n}")]) {
            let mut bytes = vec![0; FILE_BYTES];
            rng.fill_bytes(&mut bytes);
            runtime.block_on(fs.write_all(ROOT, path.as_bytes(), &bytes)).unwrap();
            contents.insert(path, bytes);
        }
        let mut site = Self { runtime, cluster, fs, contents, groups: Vec::new() };
        eventually("the files are erasure-coded", || {
            (0..count).all(|n| !site.inode(&format!("/coded/{n}")).coded.is_empty())
        });
        site.groups = site.find_groups();
        site
    }

    fn inode(&self, path: &str) -> Inode {
        self.runtime.block_on(self.fs.resolve(ROOT, path.as_bytes(), false)).unwrap()
    }

    fn find_groups(&self) -> Vec<Group> {
        let (blocks, mut groups) = (blocks(&self.cluster), Vec::new());
        let table = self.fs.routing().current();
        let coded = table.table().chains.iter().filter(|chain| chain.coding.is_some());
        let coded: Vec<String> = coded.map(|chain| format!("t{}/volume", chain.targets[0])).collect();
        // The freed replicas of encoded files are still on their volumes.
        let shard = |start: &[u8]| {
            let mut places = blocks[start].iter();
            places.find(|(volume, _)| coded.iter().any(|name| volume.ends_with(name))).unwrap().clone()
        };
        for (path, bytes) in &self.contents {
            for offset in (0..FILE_BYTES).step_by(BLOCK) {
                let (chunk, start) = (offset / CHUNK, &bytes[offset..offset + 16]);
                let (unit, places) = if path.starts_with("/plain") {
                    assert_eq!(blocks[start].len(), 2, "the replicas of {path} at {offset}");
                    (chunk, blocks[start].clone())
                } else if chunk % 2 == 0 {
                    let second = &bytes[offset + CHUNK..][..16];
                    let parity: Vec<u8> = start.iter().zip(second).map(|(a, b)| a ^ b).collect();
                    (chunk / 2, vec![shard(start), shard(second), shard(&parity)])
                } else {
                    continue;
                };
                groups.push(Group { path: path.clone(), unit, places });
            }
        }
        groups
    }

    /// The index of a file's first group.
    fn group_of(&self, path: &str) -> usize {
        self.groups.iter().position(|group| group.path == path).unwrap()
    }

    fn json(&self, args: &[&str]) -> Value {
        let ran = self.cluster.ff(&[&["--json", "fs"], args].concat());
        serde_json::from_str(&ran.out).unwrap_or_else(|_| panic!("{ran:?}"))
    }

    /// The listed files, each with its damage.
    fn damage(&self) -> BTreeSet<String> {
        let list = self.json(&["damage"]);
        let entry =
            |file: &Value| format!("{} {}", file["path"].as_str().unwrap(), file["damage"].as_str().unwrap());
        observe(list["files"].as_array().unwrap().iter().map(entry).collect())
    }

    fn assert_intact(&self, path: &str) {
        assert!(
            self.runtime.block_on(self.fs.read_all(ROOT, path.as_bytes())).unwrap() == self.contents[path],
            "{path}"
        );
    }

    /// Stops the cluster, changes the text of each target's scrub record, and starts the cluster again.
    fn restart_with_scrub_records(&self, change: impl Fn(String) -> String) {
        self.cluster.ff(&["down"]).ok();
        for file in entries(&self.cluster).filter(|path| path.extension().is_some_and(|it| it == "scrub")) {
            fs::write(&file, change(fs::read_to_string(&file).unwrap())).unwrap();
        }
        self.cluster.up();
        eventually("every chain serves", || self.cluster.is_whole());
    }
}

/// Nothing reads the files, and no command changes anything, until the damage is repaired or listed.
fn corruptions_are_repaired_or_named(files: usize, corruptions: usize, waits_for_next_pass: bool) {
    let mut rng = ChaCha8Rng::seed_from_u64(corruptions as u64);
    let site = Site::new(files, &mut rng);
    let (plain, coded) = (site.group_of("/plain/0"), site.group_of("/coded/0"));
    let (stripe, tail) = (site.group_of("/coded/1"), site.group_of("/coded/2") - 1);
    let mut victims = BTreeSet::from([
        // Losses, each before a repairable block of the same chunk.
        (plain, 0),
        (plain, 1),
        (plain + 1, 0),
        (coded, 0),
        (coded, 2),
        (coded + 1, 1),
        // All chunks of a stripe, in different blocks.
        (stripe, 0),
        (stripe + 1, 1),
        (stripe + 2, 2),
        // The partial block at the end of a file.
        (tail, 1),
    ]);
    while victims.len() < corruptions {
        let group = rng.random_range(0..site.groups.len());
        let places = site.groups[group].places.len();
        let count = if rng.random_bool(0.1) { 2 } else { 1 };
        victims.extend((0..count).map(|_| (group, rng.random_range(0..places))));
    }
    victims.iter().for_each(|(group, place)| corrupt(&site.groups[*group].places[*place]));
    let lost = victims.iter().filter(|(group, _)| victims.range((*group, 0)..(group + 1, 0)).count() > 1);
    let chunk = |(group, place): &(usize, usize)| {
        let Group { path, unit, places } = &site.groups[*group];
        (path, unit, &places[*place].0)
    };
    let lost_chunks: BTreeSet<_> = lost.map(chunk).collect();
    let expected: BTreeSet<String> = lost_chunks.iter().map(|(path, ..)| format!("{path} lost")).collect();

    let since = firefly_control::unix_seconds();
    if !waits_for_next_pass {
        // A target without a valid record is scrubbed at once.
        site.restart_with_scrub_records(|_| String::new());
    }
    eventually_within(Duration::from_secs(200), "every corruption is repaired or named", || {
        std::thread::sleep(Duration::from_millis(500));
        let scrub = site.json(&["scrub", "status"]);
        let is_scrubbed =
            |target: &Value| target["done"] == true && target["completed_unix_s"].as_u64() >= Some(since);
        scrub["targets"].as_array().unwrap().iter().all(is_scrubbed)
            && observe(scrub["chunks_bad"].as_u64()) == Some(lost_chunks.len() as u64)
            && site.damage() == expected
    });
    let status = site.cluster.ff(&["status"]);
    assert!(status.out.contains("damaged: /coded/0: data are missing or corrupt"), "{status:?}");
    status.fails(1, "data are damaged in");
    site.cluster.ff(&["fs", "fsck"]).fails(1, &format!("{} files lack data", expected.len()));

    // A second pass finds nothing that the first has left.
    let second = site.json(&["scrub", "start", "--rate", "1GiB", "--wait"]);
    assert!(second["blocks_repaired"] == 0 && second["chunks_bad"] == lost_chunks.len(), "{second}");
    assert_eq!(site.damage(), expected);
    for path in site.contents.keys() {
        match expected.contains(&format!("{path} lost")) {
            true => drop(site.cluster.ff(&["fs", "rm", path]).ok()),
            false => site.assert_intact(path),
        }
    }
    eventually("the status passes", || observe(site.cluster.ff(&["status", "--check"])).code == 0);
}

#[test]
fn the_scrub_repairs_or_names_corruptions_without_an_operator() {
    corruptions_are_repaired_or_named(3, 14, false);
}

#[test]
#[ignore = "slow: it waits a minute for the next pass of the scrub"]
fn slow_the_scrub_repairs_or_names_100_corruptions_without_an_operator() {
    corruptions_are_repaired_or_named(20, 100, true);
}

#[test]
fn a_lost_stripe_does_not_stop_the_rebuild_of_a_disk() {
    let site = Site::new(3, &mut ChaCha8Rng::seed_from_u64(1));
    let places = &site.groups[site.group_of("/coded/0") + 1].places;
    let server = places[1].0.ancestors().nth(2).unwrap();
    corrupt(&places[0]);
    site.cluster.configure("manager", |config| {
        config.manager.as_mut().unwrap().settings.timing.rebuild_after_ms = 5000;
    });
    site.cluster.ff(&["down"]).ok();
    fs::remove_dir_all(server).unwrap();
    site.cluster.up();
    eventually("the disk is rebuilt", || site.cluster.is_whole());
    eventually("the file is named", || site.damage() == ["/coded/0 lost".to_owned()].into());
    assert_eq!(site.json(&["fsck"])["warnings"], Value::Array(vec![]));
    // The rebuilt chunk ends before the lost block, so that no zeros take its place.
    let got = site.cluster.dir().join("got");
    site.cluster.ff(&["fs", "get", "/coded/0", got.to_str().unwrap()]).fails(1, "missing or corrupt");
    ["/coded/1", "/coded/2", "/plain/0"].into_iter().for_each(|path| site.assert_intact(path));
}

#[test]
fn reads_and_fsck_feed_a_list_that_hides_private_paths_and_survives_a_restart() {
    let site = Site::new(2, &mut ChaCha8Rng::seed_from_u64(2));
    let (short, degraded) = (site.inode("/plain/0"), site.inode("/coded/0"));
    site.runtime.block_on(async {
        let options = client(&site.cluster);
        let chunks = ChunkClient::connect(&options.manager, options.identity).await.unwrap();
        let placement = layout(&short.layout.as_ref().unwrap().chains);
        chunks.cut(DataId(short.data_id), Generation(short.generation), &placement, 10).await.unwrap();
        site.fs.read_all(ROOT, b"/plain/0").await.unwrap_err();
        eventually("a read reports the missing chunks", || site.damage().contains("/plain/0 lost"));
        let coded = &degraded.coded[0];
        chunks.remove_range(DataId(coded.data_id), CODED, &layout(&coded.chains[..1]), 0).await.unwrap();
    });
    assert_eq!(site.json(&["fsck"])["warnings"][0]["degraded_stripes"], 2);
    eventually("the incomplete stripes are rebuilt", || {
        site.json(&["fsck"])["warnings"] == Value::Array(vec![])
    });

    let sees = |mode: u32, uid: u32| {
        let (dir, who) =
            (site.inode("/plain").inode_id, Credentials { uid, gid: uid, groups: Vec::new(), umask: 0 });
        site.runtime.block_on(async {
            site.fs.setattr(ROOT, dir, &SetAttr { mode: Some(mode), ..SetAttr::default() }).await.unwrap();
            let files = site.fs.damage(&who, &[], false).await.unwrap().list.unwrap().files;
            assert!(!files.is_empty(), "everybody learns the number");
            files.iter().any(|file| file.path == "/plain/0" || file.inode_id == short.inode_id)
        })
    };
    let owner = SetAttr { uid: Some(1001), ..SetAttr::default() };
    site.runtime.block_on(site.fs.setattr(ROOT, short.inode_id, &owner)).unwrap();
    assert_eq!([0o755, 0o711, 0o700].map(|mode| sees(mode, 1001)), [true, true, false], "the owner");
    assert_eq!([0o755, 0o711, 0o700].map(|mode| sees(mode, 1002)), [true, false, false], "another user");

    // The last pass of each target now ended in 1970, and the next one is not due yet.
    let now = firefly_control::unix_seconds();
    site.restart_with_scrub_records(|text| format!("{}\n{now} 1\n", text.lines().next().unwrap()));
    assert!(site.damage().contains("/plain/0 lost"));
    site.cluster.ff(&["status", "--wait"]).ok();
    site.cluster.ff(&["fs", "rm", "/plain/0"]).ok();
    site.cluster.ff(&["fs", "damage", "--check"]).ok();
    site.cluster.ff(&["status", "--check"]).fails(1, "the scrub is overdue");
    site.cluster.ff(&["fs", "scrub", "start", "--wait"]).ok();
    site.cluster.ff(&["status", "--check"]).ok();
}

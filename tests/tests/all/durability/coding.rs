//! A disk that is rolled back just after it has stored erasure-coded chunks. The manager cannot detect that.

use super::site::{CHUNK_BYTES, SERVERS, Site, replace, role};
use firefly_tests::eventually;
use serde_json::json;
use std::time::Duration;

/// Encodes a file, and rolls a disk back `delay` after `ff fs stat` counts chunks under `field`.
fn roll_back_after(field: &str, delay: Duration) {
    let site = Site::start();
    let (victim, image) = (SERVERS[0], site.cluster.dir().join("image"));
    std::fs::create_dir(site.mount.join("coded")).unwrap();
    // Each stripe has a chunk on every server.
    site.cluster.ff(&["fs", "erasure-coding", "on", "/coded", "--scheme", "3+1"]).ok();
    eventually("every chain serves", || site.is_healthy());
    let content: Vec<u8> = (0..9 * CHUNK_BYTES).map(|n| (n % 251) as u8).collect();
    std::fs::write(site.mount.join("file"), &content).unwrap();
    site.copy_disk(victim, &image);

    std::fs::rename(site.mount.join("file"), site.mount.join("coded/file")).unwrap();
    let has_chunks =
        |field: &str| site.json(&["fs", "stat", "/coded/file"])["data"][field].as_u64() > Some(0);
    eventually(field, || has_chunks(field) || has_chunks("coded_chunks"));
    std::thread::sleep(delay);
    site.kill("manager");
    site.kill(&role(victim));
    replace(&site.directory(&role(victim)), &image);
    site.start_all();

    eventually("the file is erasure-coded", || has_chunks("coded_chunks"));
    eventually("every chain serves again", || site.is_healthy());
    let report = site.json(&["fs", "fsck"]);
    assert_eq!((&report["complete"], &report["warnings"]), (&json!(true), &json!([])), "{report}");
    site.kill(&role(SERVERS[1]));
    let copy = site.cluster.dir().join("copy");
    site.cluster.ff(&["fs", "get", "/coded/file", copy.to_str().unwrap()]).ok();
    assert!(std::fs::read(copy).unwrap() == content);
}

#[test]
#[ignore = "slow; make faults runs it"]
fn slow_stripes_are_complete_after_a_rollback_that_follows_their_encoding() {
    roll_back_after("coded_chunks", Duration::ZERO);
}

#[test]
#[ignore = "slow; make faults runs it"]
fn slow_stripes_are_complete_after_a_rollback_during_their_encoding() {
    roll_back_after("shared_chunks", Duration::from_millis(100));
}

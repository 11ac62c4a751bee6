//! Listings in the kernel's cache.

use super::{World, run, skipped};
use std::ffi::CString;
use std::fs::File;
use std::path::Path;

const FILES: usize = 3000;

/// The mount's requests for directory entries so far.
fn requests(mount: &Path) -> u64 {
    let mut bytes = vec![0; 1 << 16];
    let length = rustix::fs::getxattr(mount, "user.firefly.stats", &mut bytes[..]).unwrap();
    let stats: serde_json::Value = serde_json::from_slice(&bytes[..length]).unwrap();
    let operations = stats["operations"].as_array().unwrap().iter();
    let reads =
        operations.filter(|one| one["operation"].as_str().unwrap().to_lowercase().starts_with("readdir"));
    reads.flat_map(|one| one["counts"].as_array().unwrap()).map(|count| count.as_u64().unwrap()).sum()
}

fn names(dir: &mut rustix::fs::Dir) -> Vec<CString> {
    dir.rewind();
    dir.map(|entry| entry.unwrap().file_name().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_listing_is_cached_until_any_node_changes_it() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let (one, two) = (world.mount().await, world.mount().await);
    let (there, here) = (one.path(), two.path());
    run(&there, &format!("mkdir d; cd d; mkdir $(seq {FILES}); sync ."));
    let open = || rustix::fs::Dir::new(File::open(here.join("d")).unwrap()).unwrap();
    let open_cached = || {
        // The kernel closes the earlier handles in the background.
        for _ in 0..100 {
            let (mut dir, before) = (open(), requests(&here));
            assert_eq!(names(&mut dir).len(), FILES + 2);
            if requests(&here) == before {
                return dir;
            }
            drop(dir);
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        panic!("every listing reaches the mount");
    };
    let before = requests(&here);
    drop(open_cached());
    assert!(requests(&here) > before, "the requests are not counted");

    // With the old time, the kernel cannot tell that the directory has changed.
    let rename = |mount, from: &str, to: &str| {
        run(mount, &format!("touch -r d time; mv d/{from} d/{to}; touch -r time d"));
        (CString::new(from).unwrap(), CString::new(to).unwrap())
    };
    for (number, mount) in [&there, &there, &here].into_iter().enumerate() {
        let kept = Some(open_cached()).filter(|_| number > 0);
        let (old, new) = rename(mount, &(number + 1).to_string(), &format!("new-{number}"));
        // An open would drop the cache for the handle that was kept.
        let listed = names(&mut kept.unwrap_or_else(open));
        assert!(listed.contains(&new) && !listed.contains(&old), "rename {number} is not listed");
        assert_eq!(names(&mut open()), listed);
    }

    // The kernel checks permissions itself, and discards the reply that follows a dropped listing.
    let _kept = open_cached();
    let enter = "setpriv --reuid 1000 test -e d/100 && echo entered || true";
    assert_eq!(run(&here, enter), "entered\n");
    run(&there, "chmod 700 d");
    assert_eq!(run(&here, enter), "");
}

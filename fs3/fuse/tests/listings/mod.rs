//! Listings that take several requests.

use super::{World, run, skipped};
use std::ffi::CString;
use std::fs::File;

const FILES: usize = 3000;

fn names(dir: &mut rustix::fs::Dir) -> Vec<CString> {
    dir.rewind();
    dir.map(|entry| entry.unwrap().file_name().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_or_rewound_listing_shows_the_changes_of_any_node() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let (one, two) = (world.mount().await, world.mount().await);
    let (there, here) = (one.path(), two.path());
    run(&there, &format!("mkdir d; cd d; mkdir $(seq {FILES}); sync ."));
    let open = || rustix::fs::Dir::new(File::open(here.join("d")).unwrap()).unwrap();
    let open_listed = || {
        let mut dir = open();
        assert_eq!(names(&mut dir).len(), FILES + 2);
        dir
    };

    // With the old time, the kernel cannot tell that the directory has changed.
    let rename = |mount, from: &str, to: &str| {
        run(mount, &format!("touch -r d time; mv d/{from} d/{to}; touch -r time d"));
        (CString::new(from).unwrap(), CString::new(to).unwrap())
    };
    for (number, mount) in [&there, &there, &here].into_iter().enumerate() {
        let kept = (number > 0).then_some(open_listed());
        let (old, new) = rename(mount, &(number + 1).to_string(), &format!("new-{number}"));
        let listed = names(&mut kept.unwrap_or_else(open));
        assert!(listed.contains(&new) && !listed.contains(&old), "rename {number} is not listed");
        assert_eq!(names(&mut open()), listed);
    }

    // The kernel checks permissions itself.
    let _kept = open_listed();
    let enter = "setpriv --reuid 1000 test -e d/100 && echo entered || true";
    assert_eq!(run(&here, enter), "entered\n");
    run(&there, "chmod 700 d");
    assert_eq!(run(&here, enter), "");
}

//! `..` and the path of a directory that is in use here while another node moves it.

use super::{World, skipped};
use rustix::fs::{Mode, OFlags, openat};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::{Duration, Instant};

fn read_at(dir: &File, path: &str) -> Result<String, Errno> {
    let file = File::from(openat(dir, path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?);
    Ok(std::io::read_to_string(file).unwrap())
}

/// Creates directories, each with a file `cfg` that contains the directory's path.
fn create(root: &Path, dirs: &[&str]) {
    for dir in dirs {
        fs::create_dir_all(root.join(dir)).unwrap();
        fs::write(root.join(dir).join("cfg"), dir).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dot_dot_follows_a_move_on_another_node() {
    if skipped() {
        return;
    }
    let world = World::start().await;
    let (one, two) = (world.mount().await, world.mount().await);
    let (there, here) = (one.path(), two.path());
    create(&here, &["a", "a/work/deep", "a/idle/deep", "b"]);
    create(&there, &["c", "c/d"]);
    let rename = |root: &Path, from, to| fs::rename(root.join(from), root.join(to)).unwrap();

    // This mount holds a lease on `idle`, so it gets a recall. The link's target is what `getcwd` returns.
    let idle = File::open(here.join("a/idle/deep")).unwrap();
    rename(&there, "a/idle", "b/renamed");
    let began = Instant::now();
    while fs::read_link(format!("/proc/self/fd/{}", idle.as_raw_fd())).unwrap() != here.join("b/renamed/deep")
    {
        assert!(began.elapsed() < Duration::from_secs(20), "the path does not follow the move");
        std::thread::sleep(Duration::from_millis(5));
    }

    // After the first move, it gets no new lease for a while.
    let [work, deep] = ["a/work", "a/work/deep"].map(|dir| File::open(here.join(dir)).unwrap());
    assert_eq!(read_at(&work, "../cfg").unwrap(), "a");
    rename(&there, "a/work", "b/work");
    assert_eq!(read_at(&work, "../cfg").unwrap(), "b");
    rename(&there, "b/work", "c/d/new");
    assert_eq!(read_at(&deep, "../../cfg").unwrap(), "c/d");
    assert_eq!(read_at(&work, "../../cfg").unwrap(), "c");

    // The kernel still has the old parent inside the directory's new child.
    rename(&there, "c/d/new", "work");
    rename(&there, "c", "work/c");
    assert_eq!(read_at(&work, "c/../../a/cfg").unwrap(), "a");

    // A move while the mount searches for the new name is no error.
    std::thread::scope(|scope| {
        let mover = scope.spawn(|| {
            for _ in 0..20 {
                rename(&there, "work", "b/work");
                rename(&there, "b/work", "work");
            }
        });
        while !mover.is_finished() {
            work.metadata().unwrap();
        }
    });

    // The kernel cannot move its entry during a rename between directories. A repeat of that rename succeeds.
    work.metadata().unwrap();
    rename(&there, "work", "b/work");
    work.metadata().unwrap();
    rename(&there, "b/work", "work");
    let began = Instant::now();
    while let Err(error) = fs::rename(here.join("work"), here.join("a/work")) {
        assert_eq!(error.kind(), std::io::ErrorKind::StaleNetworkFileHandle);
        assert!(began.elapsed() < Duration::from_secs(20), "the rename never succeeds");
        std::thread::sleep(Duration::from_millis(5));
    }

    // A thread that has just used another name of the directory renames an alias.
    for (from, to, parent) in [("a/work", "b/work", "b"), ("b/work", "a/work", "a")] {
        rename(&here, from, to);
        assert_eq!(read_at(&work, "../cfg").unwrap(), parent);
    }
    rename(&here, "a/work", "work");
    work.metadata().unwrap();

    // A detached mount cannot reach itself. Its own moves need no lookup, and other nodes' moves cause an error.
    let root = File::open(&here).unwrap();
    rustix::mount::unmount(&here, rustix::mount::UnmountFlags::DETACH).unwrap();
    rustix::fs::renameat(&root, "work", &root, "a/work").unwrap();
    assert_eq!(read_at(&work, "../cfg").unwrap(), "a");
    rename(&there, "a/work", "b/work");
    assert_eq!(read_at(&work, "../cfg"), Err(Errno::STALE));
    read_at(&root, "b/work/deep/cfg").unwrap();
    assert_eq!(read_at(&work, "../cfg").unwrap(), "b");
    drop((idle, work, deep, root));
}

//! The two clients of a handover: only one of them acts at any moment.

use super::World;
use fs3_client::{Cache, Credentials, Durability, File, Fs3, Name, OpenMode, Quiesced, ROOT, SetAttr};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::sleep;

const WHO: &Credentials = &Credentials::ROOT;

/// Long enough for a request to a server in this process.
const A_WHILE: Duration = Duration::from_millis(300);

/// Counts the recalls that a client carries out.
#[derive(Default)]
struct Recalls(AtomicUsize);

impl Cache for Recalls {
    fn invalidate<'a>(&'a self, _: u64, _: &'a [Name]) -> BoxFuture<'a, ()> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(std::future::ready(()))
    }
}

fn recalls_of(fs: &Fs3) -> Arc<Recalls> {
    let recalls = Arc::new(Recalls::default());
    fs.set_cache(recalls.clone());
    recalls
}

async fn written(fs: &Fs3) -> File {
    let mode = OpenMode { write: true, read: true, ..OpenMode::default() };
    let (_, file) = fs.create(WHO, ROOT, b"file", 0o600, true, mode).await.unwrap();
    file.write_at(0, b"data", Durability::Buffered).await.unwrap();
    file
}

async fn rest(fs: &Fs3) -> Quiesced {
    loop {
        fs.flush_for_handover().await.unwrap();
        if let Some(resting) = fs.quiesce() {
            return resting;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recall_waits_for_the_client_that_goes_on() {
    let world = World::start().await;
    let (old, other) = (world.connect().await, world.connect().await);
    let (before, file) = (recalls_of(&old), written(&old).await);
    let resting = rest(&old).await;
    let (id, cutting) = (file.inode_id(), other.clone());
    let cut = tokio::spawn(async move {
        cutting.setattr(WHO, id, &SetAttr { length: Some(2), ..SetAttr::default() }).await
    });
    sleep(A_WHILE).await;
    assert!(!cut.is_finished());

    let successor = other.successor(&resting.state()).await.unwrap();
    let (new, inherited) = (successor.fs(), successor.file(&resting.file(&file).unwrap()).unwrap());
    let after = recalls_of(&new);
    resting.retire();
    successor.begin();
    cut.await.unwrap().unwrap();
    assert_eq!([before, after].map(|recalls| recalls.0.load(Ordering::Relaxed) > 0), [false, true]);
    assert_eq!(&*inherited.read_at(0, 9, false).await.unwrap(), b"da");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_that_does_not_go_on_closes_nothing() {
    let world = World::start().await;
    let (old, other) = (world.connect().await, world.connect().await);
    let file = written(&old).await;
    let id = file.inode_id();
    old.unlink(WHO, ROOT, b"file", false).await.unwrap();
    let resting = rest(&old).await;
    let (client, state) = (resting.state(), resting.file(&file).unwrap());

    let failed = other.successor(&client).await.unwrap();
    drop((failed.file(&state).unwrap(), failed));
    let successor = other.successor(&client).await.unwrap();
    let inherited = successor.file(&state).unwrap();
    resting.retire();
    drop(file);
    sleep(A_WHILE).await;
    successor.begin();
    // Only its session keeps a file without a name.
    assert_eq!(other.getattr(id).await.unwrap().length, 4);
    inherited.close().await.unwrap();
    for _ in 0..100 {
        if other.getattr(id).await.is_err() {
            return;
        }
        sleep(A_WHILE).await;
    }
    panic!("the file stays after its last close");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_rests_only_when_the_servers_know_all_that_it_does() {
    let world = World::start().await;
    let fs = world.connect().await;
    let file = written(&fs).await;
    if fs.quiesce().is_some() {
        // The client has published by itself in that moment, which it does once a second.
        file.write_at(0, b"data", Durability::Buffered).await.unwrap();
        assert!(fs.quiesce().is_none());
    }
    drop(rest(&fs).await);
    // So many names that it answers for the directory.
    for nth in 0..50 {
        let name = nth.to_string();
        fs.mkdir(WHO, ROOT, name.as_bytes(), 0o700).await.unwrap();
        drop(fs.create_missing(WHO, ROOT, name.as_bytes(), 0o600, OpenMode::default()));
    }
    assert!(fs.quiesce().is_none());
    drop(rest(&fs).await);
}

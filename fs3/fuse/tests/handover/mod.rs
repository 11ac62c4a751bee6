//! The two clients of a handover: only one is active at any moment.

use super::World;
use fs3_client::{Cache, Credentials, Durability, File, Fs3, Name, OpenMode, Quiesced, ROOT, SetAttr};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::sleep;

const WHO: &Credentials = &Credentials::ROOT;

/// Long enough for a request to a server in this process.
const REQUEST_TIME: Duration = Duration::from_millis(300);

/// Counts the recalls that a client handles.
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

async fn quiesce(fs: &Fs3) -> Quiesced {
    loop {
        fs.flush_for_handover().await.unwrap();
        if let Some(quiesced) = fs.quiesce() {
            return quiesced;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recall_waits_for_the_successor() {
    let world = World::start().await;
    let (old, other) = (world.connect().await, world.connect().await);
    let (before, file) = (recalls_of(&old), written(&old).await);
    let quiesced = quiesce(&old).await;
    let (id, truncating) = (file.inode_id(), other.clone());
    let truncate = tokio::spawn(async move {
        truncating.setattr(WHO, id, &SetAttr { length: Some(2), ..SetAttr::default() }).await
    });
    sleep(REQUEST_TIME).await;
    assert!(!truncate.is_finished());

    let successor = other.successor(&quiesced.state()).await.unwrap();
    let (new, inherited) = (successor.fs(), successor.file(&quiesced.file(&file).unwrap()).unwrap());
    let after = recalls_of(&new);
    quiesced.retire();
    successor.begin();
    truncate.await.unwrap().unwrap();
    assert_eq!([before, after].map(|recalls| recalls.0.load(Ordering::Relaxed) > 0), [false, true]);
    assert_eq!(&*inherited.read_at(0, 9, false).await.unwrap(), b"da");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retired_or_failed_client_closes_nothing() {
    let world = World::start().await;
    let (old, other) = (world.connect().await, world.connect().await);
    let file = written(&old).await;
    let id = file.inode_id();
    old.unlink(WHO, ROOT, b"file", false).await.unwrap();
    let quiesced = quiesce(&old).await;
    let (client, state) = (quiesced.state(), quiesced.file(&file).unwrap());

    let failed = other.successor(&client).await.unwrap();
    drop((failed.file(&state).unwrap(), failed));
    let successor = other.successor(&client).await.unwrap();
    let inherited = successor.file(&state).unwrap();
    quiesced.retire();
    drop(file);
    sleep(REQUEST_TIME).await;
    successor.begin();
    // Only its session keeps the unlinked file alive.
    assert_eq!(other.getattr(id).await.unwrap().length, 4);
    inherited.close().await.unwrap();
    for _ in 0..100 {
        if other.getattr(id).await.is_err() {
            return;
        }
        sleep(REQUEST_TIME).await;
    }
    panic!("the file stays after its last close");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_quiesces_only_when_fully_flushed() {
    let world = World::start().await;
    let fs = world.connect().await;
    let file = written(&fs).await;
    if fs.quiesce().is_some() {
        // The periodic flush, once a second, has just run.
        file.write_at(0, b"data", Durability::Buffered).await.unwrap();
        assert!(fs.quiesce().is_none());
    }
    drop(quiesce(&fs).await);
    // Enough creates to acquire a directory delegation.
    for nth in 0..50 {
        let name = nth.to_string();
        fs.mkdir(WHO, ROOT, name.as_bytes(), 0o700).await.unwrap();
        drop(fs.create_missing(WHO, ROOT, name.as_bytes(), 0o600, OpenMode::default()));
    }
    assert!(fs.quiesce().is_none());
    drop(quiesce(&fs).await);
}

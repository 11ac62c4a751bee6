//! On full disks `write` fails, and the space of deleted files is usable at once.

use super::*;

/// Too large to be stored inline.
static DATA: [u8; 20_000] = [1; 20_000];

impl Setup {
    /// Gives the metadata server a usage report, and waits until the clients have polled.
    async fn report_free(&self, bytes: u64) {
        self.cluster.running_meta().set_free_space(bytes, bytes);
        sleep(Duration::from_secs(3)).await;
    }

    /// The errors of `write` and `close` for a new file.
    async fn errors(&self, name: &str) -> [Option<ErrorKind>; 2] {
        let file = self.create(&self.a, name).await;
        [kind(write(&file, &DATA).await), kind(file.close().await)]
    }
}

const AT_WRITE: [Option<ErrorKind>; 2] = [Some(ErrorKind::NoSpace), None];
const AT_CLOSE: [Option<ErrorKind>; 2] = [None, Some(ErrorKind::NoSpace)];

#[test]
fn the_first_write_to_full_disks_fails_itself() {
    let errors = |without| {
        run(1, without, async |setup| {
            setup.report_free(0).await;
            setup.put(&setup.a, "fits", &DATA).await.expect("a write without a grant is tried");
            setup.switches.is_full.store(true, Relaxed);
            setup.errors("refused").await
        })
    };
    assert_eq!(errors(None), AT_WRITE);
    assert_eq!(errors(Some(Without::SpaceGrants)), AT_CLOSE);
}

#[test]
fn a_refusal_ends_buffering_until_there_is_space_again() {
    run(1, None, async |setup| {
        setup.report_free(1 << 40).await;
        setup.switches.is_full.store(true, Relaxed);
        assert_eq!(setup.errors("unexpected").await, AT_CLOSE);
        assert_eq!(setup.errors("next").await, AT_WRITE);
        setup.switches.is_full.store(false, Relaxed);
        sleep(Duration::from_secs(6)).await;
        setup.report_free(1 << 40).await;
        let file = setup.create(&setup.a, "buffered").await;
        write(&file, &DATA).await.unwrap();
        assert!(file.try_append(&[1]).is_some(), "writes are buffered again");
    });
}

#[test]
fn a_write_waits_for_the_space_of_a_deleted_file() {
    let errors = |without, frees_after| {
        run(1, without, async |setup| {
            setup.cluster.running_meta().set_free_delay(Duration::from_secs(15));
            setup.put(&setup.b, "old", &DATA).await.unwrap();
            setup.report_free(0).await;
            setup.switches.is_full.store(true, Relaxed);
            // The server keeps the file for this reader, which delays its removal further.
            let old = setup.b.lookup(ADMIN, setup.dir, b"old").await.unwrap().inode_id;
            setup.b.open_on_server(ADMIN, old, OpenMode::default()).await.unwrap();
            setup.b.unlink(ADMIN, setup.dir, b"old", false).await.unwrap();
            let collect_garbage = async {
                sleep(Duration::from_secs(frees_after)).await;
                setup.switches.is_full.store(false, Relaxed);
            };
            tokio::join!(setup.errors("new"), collect_garbage).0
        })
    };
    assert_eq!(errors(None, 18), [None; 2]);
    assert_eq!(errors(None, 60), AT_WRITE, "the wait is bounded");
    assert_eq!(errors(Some(Without::PendingFree), 18), AT_WRITE);
}

//! A client that was paused or cut off keeps its deferred changes, unless another node has used their directory.

use super::*;

impl Setup {
    /// Stops client `a` for longer than the server waits for it, and runs `meanwhile`.
    async fn pause(&self, seconds: u64, meanwhile: impl Future<Output = ()>) {
        self.cluster.network.stop(1);
        tokio::join!(sleep(Duration::from_secs(seconds)), meanwhile);
        self.cluster.network.resume(1);
    }
}

#[test]
fn a_new_file_survives_while_no_other_node_uses_its_directory() {
    for (seed, seconds) in (0..12).zip([8, 8, 20].into_iter().cycle()) {
        run(seed, None, async |setup| {
            let log = setup.create_deferred("log").await;
            write(&log, b"before").await.unwrap();
            let other_name = async {
                if seed % 2 == 0 {
                    setup.b.mkdir(ADMIN, ROOT, b"other", 0o755).await.unwrap();
                }
            };
            setup.pause(seconds, other_name).await;
            write(&log, b" after").await.unwrap();
            log.close().await.unwrap();
            assert_eq!(setup.get(&setup.b, "log").await.unwrap(), b"before after");
        });
    }
}

#[test]
fn every_write_fails_once_another_node_has_taken_the_name() {
    for seed in 0..10 {
        run(seed, None, async |setup| {
            let log = setup.create_deferred("log").await;
            write(&log, b"first").await.unwrap();
            setup.pause(8, async { setup.put(&setup.b, "log", b"second").await.unwrap() }).await;
            assert!(write(&log, b"!").await.is_err());
            assert_eq!(
                kind(setup.get(&setup.a, "log").await),
                Some(ErrorKind::Internal),
                "the loss is reported"
            );
            assert_eq!(setup.get(&setup.a, "log").await.unwrap(), b"second");
            // The lost file must not appear when the name is free again.
            setup.b.unlink(ADMIN, setup.dir, b"log", false).await.unwrap();
            assert!(write(&log, b"!").await.is_err());
            assert!(log.close().await.is_err());
            assert_eq!(kind(setup.get(&setup.b, "log").await), Some(ErrorKind::NotFound));
        });
    }
}

#[test]
fn a_create_whose_reply_was_lost_is_not_taken_for_another_nodes() {
    run(1, None, async |setup| {
        let log = setup.create_deferred("log").await;
        write(&log, b"before").await.unwrap();
        setup.switches.loses_create_replies.store(true, Relaxed);
        assert!(log.fsync().await.is_err());
        setup.switches.loses_create_replies.store(false, Relaxed);
        write(&log, b" after").await.unwrap();
        log.close().await.unwrap();
        assert_eq!(setup.get(&setup.b, "log").await.unwrap(), b"before after");
    });
}

#[test]
fn a_deferred_unlink_survives_unless_another_node_changed_the_directory() {
    let content = |is_replaced| {
        run(1, None, async |setup| {
            setup.create_deferred("file").await.close().await.unwrap();
            assert!(setup.a.unlink_seen(setup.dir, b"file"));
            setup.cluster.network.stop(1);
            let replace = async {
                if is_replaced {
                    setup.b.unlink(ADMIN, setup.dir, b"file", false).await.unwrap();
                    setup.put(&setup.b, "file", b"new").await.unwrap();
                }
            };
            setup.pause(8, replace).await;
            setup.a.sync_names().await;
            setup.get(&setup.b, "file").await.ok()
        })
    };
    assert_eq!([content(false), content(true)], [None, Some(b"new".to_vec())]);
}

#[test]
fn buffered_data_survive_a_reader_on_another_node() {
    let outcome = |without| {
        run(1, without, async |setup| {
            let log = setup.create(&setup.a, "log").await;
            write(&log, &[1; 20_000]).await.unwrap();
            log.fsync().await.unwrap();
            let reader = setup.open(&setup.b, "log", OpenMode::default()).await.unwrap();
            write(&log, b"buffered").await.unwrap();
            let read = async {
                sleep(Duration::from_secs(6)).await;
                assert_eq!(reader.read_at(0, 1 << 20, false).await.unwrap().len(), 20_000);
            };
            setup.pause(8, read).await;
            write(&log, b"!").await?;
            log.close().await?;
            Ok(reader.read_at(20_000, 100, false).await?.to_vec())
        })
    };
    assert_eq!(outcome(None).map_err(|error: FsError| error.to_string()), Ok(b"buffered!".to_vec()));
    assert!(outcome(Some(Without::ReadOnlyLookups)).is_err());
}

/// The guarantee between two attempts of a job: the first one's node is cut off with buffered data, and returns later.
#[test]
fn a_returning_node_never_overwrites_a_file_that_another_node_opened_for_writing() {
    let content = |seed, is_rewritten| {
        run(seed, None, async |setup| {
            setup.put(&setup.a, "state", &[0; 20_000]).await.unwrap();
            let old_attempt = setup.open(&setup.a, "state", WRITE).await.unwrap();
            old_attempt.write_at(0, &[1; 20_000], Durability::Buffered).await.unwrap();
            setup.cluster.network.cut(1);
            sleep(Duration::from_secs(6)).await;
            if is_rewritten {
                let new_attempt = setup.open(&setup.b, "state", WRITE).await.unwrap();
                new_attempt.write_at(0, &[2; 20_000], Durability::Buffered).await.unwrap();
                new_attempt.close().await.unwrap();
            }
            setup.cluster.network.join(1);
            assert_eq!(old_attempt.close().await.is_err(), is_rewritten);
            setup.get(&setup.b, "state").await.unwrap()
        })
    };
    for seed in 0..10 {
        assert!(content(seed, true) == [2; 20_000]);
        // The limit of the guarantee: fs3 does not know attempts, so data for an untouched file arrive late.
        assert!(content(seed, false) == [1; 20_000]);
    }
}

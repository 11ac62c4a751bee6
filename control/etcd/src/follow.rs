//! Settings that are stored in etcd.

use crate::outage::OutageLog;
use crate::{EtcdError, Site};
use etcd_client::{Client, WatchOptions};
use std::time::Duration;
use tokio::sync::mpsc;

/// Interval between reads if the watch reports nothing.
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Yields the value of a setting, now and after each change. Yields nothing while etcd is unavailable or the
/// key is missing, because an etcd that has lost its data must not change anything.
pub fn follow(site: &Site, name: &str) -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    let (site, key) = (site.clone(), site.setting(name));
    tokio::spawn(async move {
        let ended = sender.clone();
        tokio::select! {
            () = ended.closed() => {}
            () = watch_key(site, key, sender) => {}
        }
    });
    receiver
}

async fn watch_key(site: Site, key: String, sender: mpsc::Sender<String>) {
    let (mut last_sent, mut outage) = (None, OutageLog::default());
    loop {
        let seen = read(&site, &key).await;
        let since = match seen {
            Ok((text, revision)) => {
                outage.note(&key, None);
                if let Some(new) = text.filter(|text| last_sent.as_ref() != Some(text)) {
                    if sender.send(new.clone()).await.is_err() {
                        return;
                    }
                    last_sent = Some(new);
                }
                Some(revision + 1)
            }
            Err(error) => {
                outage.note(&key, Some(error));
                None
            }
        };
        let changes = async {
            match since {
                Some(since) => changed(&site, &key, since).await,
                None => None,
            }
        };
        // A cause that ends a watch at once, such as a compaction, would end the next one too.
        if let Ok(None) = tokio::time::timeout(POLL_INTERVAL, changes).await {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The value, and the revision at which it was read.
async fn read(site: &Site, key: &str) -> Result<(Option<String>, i64), EtcdError> {
    let found = site.call(|mut etcd| async move { etcd.get(key, None).await }).await?;
    let text = found.kvs().first().map(|kv| String::from_utf8_lossy(kv.value()).into_owned());
    Ok((text, found.header().map_or(0, |header| header.revision())))
}

/// Waits until the key has changed since that revision. Returns `None` if the watch has failed.
async fn changed(site: &Site, key: &str, since: i64) -> Option<()> {
    let watch = |mut etcd: Client| async move {
        etcd.watch(key, Some(WatchOptions::new().with_start_revision(since))).await
    };
    let mut changes = site.call(watch).await.ok()?;
    loop {
        let response = changes.message().await.ok()??;
        if response.canceled() {
            return None;
        }
        if !response.events().is_empty() {
            return Some(());
        }
    }
}

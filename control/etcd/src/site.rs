//! A cluster's place in a site's etcd.

use crate::{EtcdError, EtcdSettings, Server};
use etcd_client::{Client, GetOptions, KeyValue};
use firefly_control::Finder;
use firefly_types::{ClusterId, lock};
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Longest wait for one member's answer.
const ANSWER: Duration = Duration::from_secs(2);
/// A server that is being started shows within this time.
const COMES: Duration = Duration::from_secs(2);
const AGAIN: Duration = Duration::from_millis(100);

/// A site's etcd, and what of it is this cluster's. All that use one share a connection.
#[derive(Clone)]
pub struct Site(Arc<Inner>);

struct Inner {
    settings: EtcdSettings,
    /// What all keys begin with; ends without a `/`.
    root: String,
    connected: Mutex<Connected>,
}

/// One member at a time: a client that spreads its questions over all asks those that are gone, too.
#[derive(Default)]
struct Connected {
    /// Which of the endpoints.
    nth: usize,
    client: Option<Client>,
}

impl Site {
    /// Asks nobody yet.
    pub fn new(settings: EtcdSettings, cluster: ClusterId) -> Result<Self, EtcdError> {
        settings.check()?;
        let root = format!("{}/{cluster}", settings.prefix.trim_end_matches('/'));
        Ok(Self(Arc::new(Inner { settings, root, connected: Mutex::default() })))
    }

    /// Where the setting of that name stands.
    pub(crate) fn setting(&self, name: &str) -> String {
        format!("{}/settings/{name}", self.0.root)
    }

    /// Where the servers of a role show that they run: what their keys begin with.
    pub(crate) fn servers(&self, role: &str) -> String {
        format!("{}/servers/{role}/", self.0.root)
    }

    /// Where the one of them that leads stands. Elections of etcd look for a key in such a folder.
    pub(crate) fn leader(&self, role: &str) -> String {
        format!("{}/leaders/{role}/now", self.0.root)
    }

    /// Asks the members one after the other until one answers.
    pub(crate) async fn ask<T, F>(&self, question: impl Fn(Client) -> F) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let mut others = self.0.settings.endpoints.len();
        loop {
            let nth = lock(&self.0.connected).nth;
            let answer = async { Ok::<T, EtcdError>(question(self.client(nth).await?).await?) };
            let error = match tokio::time::timeout(ANSWER, answer).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => error,
                Err(_) => EtcdError::Away(format!("no response within {} s", ANSWER.as_secs())),
            };
            {
                let mut connected = lock(&self.0.connected);
                // Somebody else may have gone on to the next already.
                if connected.nth == nth {
                    *connected = Connected { nth: nth + 1, client: None };
                }
            }
            if others == 0 || !matches!(error, EtcdError::Away(_)) {
                return Err(error);
            }
            others -= 1;
        }
    }

    /// Where the servers of a role answer that show that they run.
    async fn addresses(&self, role: &str) -> Result<Vec<String>, EtcdError> {
        let under = self.servers(role);
        let ask = |mut etcd: Client| {
            let under = under.clone();
            async move { etcd.get(under, Some(GetOptions::new().with_prefix())).await }
        };
        let found = self.ask(ask).await?;
        let server = |kv: &KeyValue| serde_json::from_slice::<Server>(kv.value()).ok();
        let addresses = found.kvs().iter().filter_map(server).map(|server| server.address);
        Ok(addresses.filter(|address| !address.is_empty()).collect())
    }

    async fn client(&self, nth: usize) -> Result<Client, EtcdError> {
        if let Connected { nth: at, client: Some(client) } = &*lock(&self.0.connected)
            && *at == nth
        {
            return Ok(client.clone());
        }
        let settings = &self.0.settings;
        let endpoint = &settings.endpoints[nth % settings.endpoints.len()];
        let client = Client::connect([endpoint], Some(settings.options(endpoint)?)).await?;
        let mut connected = lock(&self.0.connected);
        if connected.nth == nth {
            connected.client = Some(client.clone());
        }
        Ok(client)
    }
}

impl Finder for Site {
    fn find<'a>(&'a self, role: &'a str) -> BoxFuture<'a, Result<Vec<String>, String>> {
        Box::pin(async move {
            let until = Instant::now() + COMES;
            loop {
                let found = self.addresses(role).await.map_err(|error| error.to_string())?;
                if !found.is_empty() {
                    return Ok(found);
                }
                if Instant::now() > until {
                    return Err(EtcdError::Nobody(role.to_owned()).to_string());
                }
                tokio::time::sleep(AGAIN).await;
            }
        })
    }
}

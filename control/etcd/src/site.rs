//! A cluster's keys in an external etcd.

use crate::{EtcdError, EtcdSettings, Server};
use etcd_client::{Client, GetOptions, KeyValue};
use firefly_control::Finder;
use firefly_types::{ClusterId, lock};
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Timeout for one member's response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a server that is starting to register.
const STARTUP_WAIT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to a cluster's keys in etcd. Clones share one connection.
#[derive(Clone)]
pub struct Site(Arc<Inner>);

struct Inner {
    settings: EtcdSettings,
    /// The prefix of all keys, without a trailing `/`.
    root: String,
    connected: Mutex<Connected>,
}

/// The connection to one member. A client that balances requests over all members would also use the dead
/// ones.
#[derive(Default)]
struct Connected {
    /// Index of the endpoint.
    nth: usize,
    client: Option<Client>,
}

impl Site {
    /// Validates the settings without connecting.
    pub fn new(settings: EtcdSettings, cluster: ClusterId) -> Result<Self, EtcdError> {
        settings.check()?;
        let root = format!("{}/{cluster}", settings.prefix.trim_end_matches('/'));
        Ok(Self(Arc::new(Inner { settings, root, connected: Mutex::default() })))
    }

    /// The key of a setting.
    pub(crate) fn setting(&self, name: &str) -> String {
        format!("{}/settings/{name}", self.0.root)
    }

    /// The key prefix under which the servers of a role register.
    pub(crate) fn servers(&self, role: &str) -> String {
        format!("{}/servers/{role}/", self.0.root)
    }

    /// The key of a role's leader. The election API of etcd looks for a key under such a prefix.
    pub(crate) fn leader(&self, role: &str) -> String {
        format!("{}/leaders/{role}/now", self.0.root)
    }

    /// Tries the members in turn until one responds.
    pub(crate) async fn call<T, F>(&self, request: impl Fn(Client) -> F) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let mut retries_left = self.0.settings.endpoints.len();
        loop {
            let nth = lock(&self.0.connected).nth;
            let response = async { Ok::<T, EtcdError>(request(self.client(nth).await?).await?) };
            let error = match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => error,
                Err(_) => {
                    EtcdError::Unavailable(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))
                }
            };
            {
                let mut connected = lock(&self.0.connected);
                // Another task may have moved on to the next endpoint already.
                if connected.nth == nth {
                    *connected = Connected { nth: nth + 1, client: None };
                }
            }
            if retries_left == 0 || !matches!(error, EtcdError::Unavailable(_)) {
                return Err(error);
            }
            retries_left -= 1;
        }
    }

    /// The addresses of the registered servers of a role.
    async fn addresses(&self, role: &str) -> Result<Vec<String>, EtcdError> {
        let under = self.servers(role);
        let ask = |mut etcd: Client| {
            let under = under.clone();
            async move { etcd.get(under, Some(GetOptions::new().with_prefix())).await }
        };
        let found = self.call(ask).await?;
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
            let until = Instant::now() + STARTUP_WAIT;
            loop {
                let found = self.addresses(role).await.map_err(|error| error.to_string())?;
                if !found.is_empty() {
                    return Ok(found);
                }
                if Instant::now() > until {
                    return Err(EtcdError::NotRegistered(role.to_owned()).to_string());
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        })
    }
}

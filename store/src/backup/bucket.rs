//! A backup location in a bucket of an S3 server: the objects below one prefix.

use super::credentials::Access;
use super::files::{Entry, Files};
use super::response::{Failure, Reply, receive};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use firefly_types::{Backoff, lock};
use md5::{Digest as _, Md5};
use rusty_s3::actions::{ListObjectsV2, ListObjectsV2Response};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::time::{Duration, Instant};
use ureq::Agent;
use ureq::http::{HeaderMap, StatusCode};
use ureq::tls::{Certificate, RootCerts, TlsConfig, TlsProvider};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a signature is valid. It also covers a clock that is a little behind the server's.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(600);

/// A request is tried at least this often: a timeout alone uses up any short time limit.
const MIN_ATTEMPTS: u32 = 3;
/// Only the delays; [`Retry`] has the limits.
const DELAYS: Backoff =
    Backoff { first: Duration::from_millis(100), most: Duration::from_secs(2), total: Duration::MAX };

/// How long a request is retried after transient failures.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retry {
    /// Until the endpoint has answered like an S3 server. Short, so that a wrong address is reported quickly.
    pub(super) before_contact: Duration,
    pub(super) after_contact: Duration,
    /// An attempt fails when its connection is silent for this long. One that progresses has no limit.
    pub(super) idle_timeout: Duration,
}

impl Retry {
    /// The running backup reports a failure and tries again later.
    pub(super) const BACKGROUND: Self = Self {
        before_contact: Duration::from_secs(5),
        after_contact: Duration::from_secs(5),
        idle_timeout: Duration::from_secs(20),
    };
    /// A restore that gives up loses all that it has downloaded.
    pub(super) const RESTORE: Self = Self { after_contact: Duration::from_secs(300), ..Self::BACKGROUND };
}

pub(super) struct Bucket {
    name: String,
    /// Ends with a `/`, or is empty.
    prefix: String,
    keys: Option<PathBuf>,
    /// The text of a credentials file. It replaces `keys`.
    access: Option<String>,
    retry: Retry,
    /// Rebuilt after a failure, because the keys or the endpoint may have been corrected.
    client: Mutex<Option<Arc<Client>>>,
    has_contact: AtomicBool,
    versioning_notice: Once,
}

struct Client {
    agent: Agent,
    bucket: rusty_s3::Bucket,
    credentials: Credentials,
}

fn wrong(why: impl Display) -> io::Error {
    io::Error::other(why.to_string())
}

/// The certificates that the system trusts, or those in a file.
fn trusted(access: &Access) -> io::Result<RootCerts> {
    let found = match &access.certificates {
        Some(file) => rustls_native_certs::load_certs_from_paths(Some(file), None),
        None => rustls_native_certs::load_native_certs(),
    };
    let certificates: Vec<_> =
        found.certs.iter().map(|certificate| Certificate::from_der(certificate).to_owned()).collect();
    if certificates.is_empty() {
        let why = found.errors.first().map_or_else(String::new, |error| format!(": {error}"));
        return Err(wrong(format!(
            "there are no CA certificates to verify the server{why}; install ca-certificates"
        )));
    }
    Ok(RootCerts::Specific(Arc::new(certificates)))
}

impl Client {
    fn new(name: &str, access: Access, idle_timeout: Duration) -> io::Result<Self> {
        let endpoint = match &access.endpoint {
            Some(endpoint) => endpoint.clone(),
            None => format!("https://s3.{}.amazonaws.com", access.region),
        };
        let refuse = |why: String| wrong(format!("{endpoint:?} is not a valid server address: {why}"));
        let address = endpoint.parse().map_err(|error: url::ParseError| refuse(error.to_string()))?;
        // Self-hosted servers seldom have a host name per bucket, and a wildcard certificate covers only one level.
        let is_in_host = access.is_in_host.unwrap_or(access.endpoint.is_none() && !name.contains('.'));
        let style = if is_in_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
        let bucket = rusty_s3::Bucket::new(address, style, name.to_owned(), access.region.clone());
        let bucket = bucket.map_err(|error| refuse(error.to_string()))?;
        let mut config = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .timeout_resolve(Some(CONNECT_TIMEOUT))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(idle_timeout))
            .timeout_per_write(Some(idle_timeout))
            .user_agent(concat!("firefly/", env!("CARGO_PKG_VERSION")));
        if endpoint.starts_with("https") {
            let tls = TlsConfig::builder()
                .provider(TlsProvider::Rustls)
                .unversioned_rustls_crypto_provider(firefly_tls::provider())
                .root_certs(trusted(&access)?);
            config = config.tls_config(tls.build());
        }
        let credentials = match access.token {
            Some(token) => Credentials::new_with_token(access.key, access.secret, token),
            None => Credentials::new(access.key, access.secret),
        };
        Ok(Self { agent: config.build().new_agent(), bucket, credentials })
    }

    /// For messages. A signed URL must never appear in one, because it contains the access key.
    fn server(&self) -> String {
        let url = self.bucket.base_url();
        let host = url.host_str().unwrap_or_default();
        url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
    }
}

fn parse_listing(xml: &str) -> Option<ListObjectsV2Response> {
    // The parser accepts a document that is truncated after an element, which would hide the remaining files.
    let is_empty_element = xml.matches('<').count() <= 2 && xml.trim_end().ends_with("/>");
    ListObjectsV2::parse_response(xml)
        .ok()
        .filter(|_| xml.contains("</ListBucketResult>") || is_empty_element)
}

/// An environment variable. systemd sets no `HOME` for a unit without `User=`; the user database has it.
pub(super) fn variable(name: &str) -> Option<String> {
    match name {
        "HOME" => std::env::home_dir()?.into_os_string().into_string().ok(),
        _ => std::env::var(name).ok(),
    }
}

impl Bucket {
    pub(super) fn new(name: String, prefix: &str, keys: Option<PathBuf>, retry: Retry) -> Self {
        let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}/") };
        let (client, has_contact) = Default::default();
        Self { name, prefix, keys, access: None, retry, client, has_contact, versioning_notice: Once::new() }
    }

    pub(super) fn with_access(self, access: Option<String>) -> Self {
        Self { access, ..self }
    }

    fn client(&self) -> io::Result<Arc<Client>> {
        let mut client = lock(&self.client);
        if let Some(client) = &*client {
            return Ok(client.clone());
        }
        let access = match &self.access {
            Some(text) => Access::find(Some("the stored S3 access".as_ref()), variable, |_| Ok(text.clone())),
            None => Access::find(self.keys.as_deref(), variable, firefly_types::text::read),
        };
        let new = Arc::new(Client::new(&self.name, access.map_err(wrong)?, self.retry.idle_timeout)?);
        Ok(client.insert(new).clone())
    }

    /// Repeats `attempt` until it succeeds, fails permanently, or reaches the limits of [`Retry`].
    fn request<T>(&self, attempt: impl Fn(&Client) -> Result<T, Failure>) -> io::Result<T> {
        let client = self.client()?;
        let (started, mut attempts) = (Instant::now(), 0);
        let error = loop {
            let why = match attempt(&client) {
                Ok(value) => {
                    self.has_contact.store(true, Ordering::Relaxed);
                    return Ok(value);
                }
                Err(Failure::Permanent(error)) => break error,
                Err(Failure::Throttled(why)) => {
                    self.has_contact.store(true, Ordering::Relaxed);
                    why
                }
                Err(Failure::Transient(why)) => why,
            };
            attempts += 1;
            let has_contact = self.has_contact.load(Ordering::Relaxed);
            let limit = if has_contact { self.retry.after_contact } else { self.retry.before_contact };
            let delay = DELAYS.delay(attempts, Duration::ZERO, rand::random()).unwrap_or(DELAYS.most);
            if attempts >= MIN_ATTEMPTS && started.elapsed() + delay > limit {
                break wrong(format!("{} is unavailable: {why}", client.server()));
            }
            if attempts.is_multiple_of(10) {
                tracing::warn!(server = client.server(), attempts, why, "retrying an S3 request");
            }
            std::thread::sleep(delay);
        };
        *lock(&self.client) = None;
        Err(error)
    }

    /// The names of the subdirectories.
    pub(super) fn parts(&self) -> io::Result<Vec<String>> {
        let mut parts = Vec::new();
        self.each_page(None, "", |page| {
            parts.extend(page.common_prefixes.iter().filter_map(|common| self.relative(&common.prefix)));
        })?;
        Ok(parts)
    }

    fn relative(&self, key: &str) -> Option<String> {
        key.strip_prefix(&self.prefix).map(|name| name.trim_end_matches('/').to_owned())
    }

    /// The objects at any depth below a directory, with their sizes.
    pub(super) fn list_tree(&self, directory: &str) -> io::Result<Vec<(String, u64)>> {
        let mut objects = Vec::new();
        self.each_page(Some(directory), "", |page| {
            objects.extend(page.contents.iter().map(|object| (self.relative(&object.key), object.size)));
        })?;
        let sized = |(name, size): (Option<String>, Option<u64>)| name.zip(size);
        let objects: Option<_> = objects.into_iter().map(sized).collect();
        objects.ok_or_else(|| wrong("the server's listing lacks the name or the size of an object"))
    }

    /// Returns fewer bytes only at the end of the object.
    pub(super) fn read_range(&self, name: &str, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let (key, range) =
            (format!("{}{name}", self.prefix), format!("bytes={offset}-{}", offset + length - 1));
        // rclone's server answers with status 200 and the right range.
        let is_range = |headers: &HeaderMap| {
            headers
                .get("content-range")
                .is_some_and(|it| it.as_bytes().starts_with(format!("bytes {offset}-").as_bytes()))
        };
        self.request(|client| {
            let url = client.bucket.get_object(Some(&client.credentials), &key).sign(SIGNATURE_LIFETIME);
            match client.agent.get(url.as_str()).header("range", &range).call() {
                Ok(response) if response.status() == StatusCode::RANGE_NOT_SATISFIABLE => Ok(Vec::new()),
                // A proxy's page, or a whole object from a server that ignores ranges.
                Ok(response) if response.status() == StatusCode::OK && !is_range(response.headers()) => {
                    match receive(Ok(response))? {
                        reply if reply.has_etag && offset == 0 && reply.body.len() as u64 <= length => {
                            Ok(reply.body)
                        }
                        _ => Err(Failure::not_s3()),
                    }
                }
                response => Ok(receive(response)?.body),
            }
        })
    }

    /// Lists the top level, or with `tree` everything below that directory.
    fn each_page(
        &self,
        tree: Option<&str>,
        after: &str,
        mut visit: impl FnMut(&ListObjectsV2Response),
    ) -> io::Result<()> {
        let mut token = None::<String>;
        loop {
            let page = self.request(|client| {
                let mut list = client.bucket.list_objects_v2(Some(&client.credentials));
                match tree {
                    Some(directory) => list.with_prefix(format!("{}{directory}/", self.prefix)),
                    None => {
                        list.with_prefix(self.prefix.as_str());
                        list.with_delimiter("/");
                    }
                }
                match &token {
                    Some(token) => list.with_continuation_token(token.as_str()),
                    None if after.is_empty() => {}
                    None => list.with_start_after(format!("{}{after}", self.prefix)),
                }
                let Reply { body, .. } =
                    receive(client.agent.get(list.sign(SIGNATURE_LIFETIME).as_str()).call())?;
                parse_listing(&String::from_utf8_lossy(&body)).ok_or_else(Failure::not_s3)
            });
            // S3 lists an empty prefix with status 200, so no failure means that there is no backup.
            let page =
                page.map_err(|error| if error.kind() == ErrorKind::NotFound { wrong(error) } else { error })?;
            visit(&page);
            match page.next_continuation_token {
                None => return Ok(()),
                next if next == token => {
                    return Err(wrong(
                        "the server repeats one page of the listing: check for a caching proxy",
                    ));
                }
                next => token = next,
            }
        }
    }
}

impl Files for Bucket {
    fn describe(&self) -> String {
        format!("s3://{}/{}", self.name, self.prefix)
    }

    fn prepare(&self) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, after: &str) -> io::Result<Vec<Entry>> {
        let mut entries = Vec::new();
        self.each_page(None, after, |page| {
            let objects = page.contents.iter();
            entries.extend(
                objects.filter_map(|object| {
                    Some(Entry { name: self.relative(&object.key)?, bytes: object.size })
                }),
            );
        })?;
        Ok(entries)
    }

    fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let key = format!("{}{name}", self.prefix);
        // Object Lock requires a checksum. Several S3-compatible services reject `x-amz-checksum-*`; this one is the original.
        let checksum = BASE64_STANDARD.encode(Md5::digest(bytes));
        let reply = self.request(|client| {
            let mut put = client.bucket.put_object(Some(&client.credentials), &key);
            put.headers_mut().insert("content-md5", checksum.as_str());
            let request = client.agent.put(put.sign(SIGNATURE_LIFETIME).as_str());
            let reply = receive(request.header("content-md5", checksum.as_str()).send(bytes))?;
            // A proxy's login or maintenance page may come with status 200.
            if reply.has_etag || reply.body.is_empty() { Ok(reply) } else { Err(Failure::not_s3()) }
        })?;
        if reply.is_versioned {
            self.versioning_notice.call_once(|| {
                tracing::warn!(
                    location = self.describe(),
                    "the backup bucket is versioned, so deleting old runs frees no space: make sure that a \
                     lifecycle rule expires noncurrent versions and delete markers"
                );
            });
        }
        Ok(())
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let key = format!("{}{name}", self.prefix);
        self.request(|client| {
            let url = client.bucket.get_object(Some(&client.credentials), &key).sign(SIGNATURE_LIFETIME);
            let reply = receive(client.agent.get(url.as_str()).call())?;
            // A proxy's page must not count as a damaged file.
            let is_page = !reply.has_etag && reply.body.trim_ascii_start().starts_with(b"<");
            if is_page { Err(Failure::not_s3()) } else { Ok(reply.body) }
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let key = format!("{}{name}", self.prefix);
        self.request(|client| {
            let url = client.bucket.delete_object(Some(&client.credentials), &key).sign(SIGNATURE_LIFETIME);
            receive(client.agent.delete(url.as_str()).call()).map(drop)
        })
    }
}

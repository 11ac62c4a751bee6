//! An open repository, and the context in which an operation on it runs.

use crate::backend::{Backend, Health, Location, View, hash, object_name};
use crate::migrate;
use crate::throttle::Throttle;
use aes256ctr_poly1305aes::aead::Aead as _;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key, Nonce};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use firefly_store::{BackupPlace, ObjectStore};
use rustic_core::repofile::{Chunker, MasterKey};
use rustic_core::{
    ConfigOptions, Credentials, FileType, Id, IndexedFullStatus, KeyOptions, OpenStatus, RepositoryBackends,
    RepositoryOptions, RusticResult,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::RwLock;

/// Files are cut at fixed offsets, so that the chunks of a hole are known without reading it.
pub(crate) const CHUNK_BYTES: u64 = 4 << 20;
/// A pack is uploaded in one request, and a killed run loses those in flight.
pub(crate) const PACK_BYTES: u64 = 16 << 20;
/// Each of the library's threads downloads a pack. Its default is one thread for each CPU.
const LIBRARY_THREADS: usize = 6;

/// The next step after damage.
pub(crate) const REPAIR_ADVICE: &str = "if the object is damaged, run `ff backup repair-repository`";

pub(crate) type Session = rustic_core::Repository<OpenStatus>;
pub(crate) type Indexed = rustic_core::Repository<IndexedFullStatus>;

/// Each operation's thread holds this for reading.
static RUNNING: RwLock<()> = RwLock::const_new(());

/// Waits until all operations of this process have ended. One whose future was dropped continues until it has released its
/// lock and its snapshot.
pub async fn wait_for_operations() {
    drop(RUNNING.write().await);
}

/// Replaces the library's message about a blob that cannot be decrypted or decompressed.
pub(crate) fn reword(message: &str) -> String {
    match message.strip_prefix("error processing Pack:").and_then(|rest| rest.split(' ').next()) {
        Some(pack) => format!("pack {pack} is damaged; run `ff backup repair-repository --read-data`"),
        None if message.starts_with("Data decryption failed") => {
            "it is damaged, and cannot be decrypted".into()
        }
        None => message.trim_end_matches('.').into(),
    }
}

/// The conversion of the library's errors, whose own text has several paragraphs.
pub(crate) trait Concise<T> {
    fn concise(self) -> Result<T>;
}

impl<T> Concise<T> for RusticResult<T> {
    fn concise(self) -> Result<T> {
        self.map_err(|error| {
            let text = error.display_log();
            let text = text.strip_prefix("Error: ").unwrap_or(&text);
            anyhow!("{}", reword(text.split(" (kind: ").next().unwrap_or(text)))
        })
    }
}

/// The location of a repository, and the means to access it.
#[derive(Clone)]
pub struct Destination {
    /// A directory or a bucket.
    pub place: BackupPlace,
    /// The repository's password.
    pub password: String,
    /// The text of an S3 credentials file. It replaces all other sources of credentials.
    pub s3_access: Option<String>,
    /// A limit on the traffic with the repository, and on a backup's reads from fs3.
    pub bytes_per_second: Option<u64>,
    /// Write nothing, not even a lock.
    pub is_read_only: bool,
}

impl Destination {
    fn location(&self) -> Result<Arc<Location>> {
        let name = self.place.to_string();
        let objects = ObjectStore::open(&self.place, self.s3_access.clone());
        let objects = objects.with_context(|| format!("cannot use {name}"))?;
        Ok(Arc::new(Location {
            name,
            objects,
            throttle: Throttle::new(self.bytes_per_second),
            is_read_only: self.is_read_only,
        }))
    }

    /// A value that changes with the repository's backups and keys. It is much cheaper than opening the repository.
    pub async fn fingerprint(&self) -> Result<String> {
        let destination = self.clone();
        tokio::task::spawn_blocking(move || {
            let location = destination.location()?;
            let mut objects = [location.list("snapshots")?, location.list("keys")?].concat();
            objects.sort();
            Ok(hash(&serde_json::to_vec(&objects)?).to_hex().as_str().to_owned())
        })
        .await?
    }
}

/// A restic repository whose key is unlocked.
#[derive(Clone)]
pub struct Repository {
    pub(crate) location: Arc<Location>,
    pub(crate) bytes_per_second: Option<u64>,
    /// The first digits of the repository's ID.
    pub(crate) id: String,
    /// zstd's level. `None`: the repository has no compression.
    compression: Option<i32>,
    key: MasterKey,
    config: Bytes,
}

fn library(backend: Arc<Backend>) -> Result<rustic_core::Repository<()>> {
    // It fails if the pool exists.
    let _ = rayon::ThreadPoolBuilder::new().num_threads(LIBRARY_THREADS).build_global();
    let options = RepositoryOptions::default().no_cache(true);
    rustic_core::Repository::new(&options, &RepositoryBackends::new(backend, None)).concise()
}

fn init(destination: &Destination) -> Result<Repository> {
    ensure!(!destination.password.is_empty(), "cannot create a repository with an empty password");
    let location = destination.location()?;
    if location.read_optional("config")?.is_some() {
        bail!("cannot create a repository in {}: there is one already", location.name);
    }
    if !location.list("snapshots")?.is_empty() || !location.list("keys")?.is_empty() {
        let name = &location.name;
        bail!("cannot create a repository in {name}: it has the remains of one; choose another location");
    }
    let mut options = ConfigOptions::default();
    options.set_chunker = Some(Chunker::FixedSize);
    options.set_chunk_size = CHUNK_BYTES.to_string().parse().ok();
    options.set_datapack_size = PACK_BYTES.to_string().parse().ok();
    options.set_datapack_growfactor = Some(0);
    let backend = Backend::new(location.clone(), Arc::new(Health::new()), View::default());
    let password = Credentials::password(&destination.password);
    let session = library(Arc::new(backend))?.init(&password, &KeyOptions::default(), &options).concise()?;
    let config = location.read("config", 0, u32::MAX)?;
    Repository::new(destination, location, &session, config)
}

fn open(destination: &Destination) -> Result<Repository> {
    let location = destination.location()?;
    let name = &location.name;
    let Some(config) = location.read_optional("config")? else {
        bail!(
            "there is no repository in {name}: check that it is mounted, or create one with `ff backup init`"
        );
    };
    let view = View { overlay: vec![(FileType::Config, Id::default(), config.clone())], ..View::default() };
    let backend = Arc::new(Backend::new(location.clone(), Arc::new(Health::new()), view));
    let mut session = library(backend.clone())?.open(&Credentials::password(&destination.password));
    if session.as_ref().is_err_and(|error| error.is_incorrect_password()) {
        session = library(backend)?
            .open(&Credentials::password(migrate::password_with_mark(&destination.password)));
    }
    let session = match session {
        Err(error) if error.is_incorrect_password() => bail!("cannot open {name}: the password is wrong"),
        session => session.concise().with_context(|| format!("cannot open {name}"))?,
    };
    Repository::new(destination, location, &session, config)
}

/// Stops the threads of an operation whose caller has gone.
struct Cancellation(Arc<Health>);

impl Drop for Cancellation {
    fn drop(&mut self) {
        self.0.fail("the operation was cancelled".into());
    }
}

impl Repository {
    fn new(
        destination: &Destination,
        location: Arc<Location>,
        session: &Session,
        config: Bytes,
    ) -> Result<Self> {
        let (id, compression) = (session.config().id.to_string(), session.config().zstd().concise()?);
        Ok(Self {
            location,
            bytes_per_second: destination.bytes_per_second,
            id,
            compression,
            key: session.key(),
            config,
        })
    }

    /// Creates a repository. Fails if there is one.
    pub async fn init(destination: &Destination) -> Result<Self> {
        let destination = destination.clone();
        tokio::task::spawn_blocking(move || init(&destination)).await?
    }

    /// Opens a repository.
    pub async fn open(destination: &Destination) -> Result<Self> {
        let destination = destination.clone();
        tokio::task::spawn_blocking(move || open(&destination)).await?
    }

    /// Whether the location has a repository. The password is not checked.
    pub async fn exists(destination: &Destination) -> Result<bool> {
        let destination = destination.clone();
        tokio::task::spawn_blocking(move || Ok(destination.location()?.read_optional("config")?.is_some()))
            .await?
    }

    /// Runs an operation on its own thread, because the library blocks.
    pub(crate) async fn operate<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Operation) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let health = Arc::new(Health::new());
        let _cancellation = Cancellation(health.clone());
        let operation = Operation { repository: self.clone(), health, runtime: Handle::current() };
        let running = RUNNING.read().await;
        tokio::task::spawn_blocking(move || {
            let _running = running;
            operation.with_cause(work(&operation))
        })
        .await?
    }

    /// `None`: the repository has no compression.
    pub(crate) fn compress(&self, plain: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.compression.map(|level| zstd::bulk::compress(plain, level)).transpose()?)
    }

    /// Encrypts a blob or a file.
    pub(crate) fn seal(&self, plain: &[u8]) -> Result<Bytes> {
        let key = [&self.key.encrypt[..], &self.key.mac.k, &self.key.mac.r].concat();
        let nonce: [u8; 16] = rand::random();
        let sealed =
            Aes256CtrPoly1305Aes::new(Key::from_slice(&key)).encrypt(Nonce::from_slice(&nonce), plain);
        Ok([&nonce[..], &sealed.map_err(|_| anyhow!("encryption failed"))?].concat().into())
    }
}

/// One running operation. All calls block.
#[derive(Clone)]
pub(crate) struct Operation {
    pub(crate) repository: Repository,
    pub(crate) health: Arc<Health>,
    pub(crate) runtime: Handle,
}

impl Operation {
    pub(crate) fn location(&self) -> &Location {
        &self.repository.location
    }

    /// The library replaces the cause of a failed write with that of a closed channel.
    pub(crate) fn with_cause<T>(&self, result: Result<T>) -> Result<T> {
        result.or_else(|error| self.health.check().and(Err(error)))
    }

    pub(crate) fn session(&self, mut view: View) -> Result<Session> {
        let Repository { location, key, config, .. } = self.repository.clone();
        view.overlay.push((FileType::Config, Id::default(), config));
        let backend = Arc::new(Backend::new(location, self.health.clone(), view));
        library(backend)?.open(&Credentials::Masterkey(key)).concise()
    }

    /// A session with the index in memory.
    pub(crate) fn indexed(&self, view: View) -> Result<Indexed> {
        let indexed = self.session(view)?.to_indexed().concise();
        indexed.map_err(|error| anyhow!("cannot load the repository's index: {error}; {REPAIR_ADVICE}"))
    }

    /// Writes an encrypted JSON object, under its hash unless `id` is given.
    pub(crate) fn write_record(
        &self,
        directory: &str,
        id: Option<Id>,
        record: &impl Serialize,
    ) -> Result<Id> {
        let sealed = self.repository.seal(&serde_json::to_vec(record)?)?;
        let id = id.unwrap_or_else(|| hash(&sealed));
        self.location().write(&object_name(directory, &id), &sealed)?;
        Ok(id)
    }

    /// Reads an encrypted JSON object. `None`: it does not exist.
    pub(crate) fn read_record<T: DeserializeOwned>(&self, directory: &str, id: &Id) -> Result<Option<T>> {
        let name = object_name(directory, id);
        let Some(sealed) = self.location().read_optional(&name)? else { return Ok(None) };
        let session =
            self.session(View { overlay: vec![(FileType::Index, *id, sealed)], ..View::default() })?;
        let json = session.cat_file(FileType::Index, id.to_hex().as_str()).ok();
        let record = json.and_then(|json| serde_json::from_slice(&json).ok());
        Ok(Some(record.with_context(|| format!("{}/{name} is damaged", self.location().name))?))
    }
}

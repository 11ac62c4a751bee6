//! The web UI's TLS certificate, either configured or self-signed.

use firefly_types::atomic_file::{self, Durability, Mode};
use firefly_types::lock;
use rcgen::{CertificateParams, KeyPair};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

/// The lifetime of a self-signed certificate. Some browsers reject more than 825 days.
const LIFETIME: Duration = Duration::from_secs(800 * 86_400);
/// It is renewed this long before it expires.
const RENEWAL_MARGIN: Duration = Duration::from_secs(30 * 86_400);
/// The interval at which the files are reloaded, to pick up renewed certificates.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

/// The source of the web UI's certificate.
#[derive(Clone, Debug)]
pub enum Certificate {
    /// Configured PEM files.
    Of {
        /// The certificate chain, starting with the server's certificate.
        chain: PathBuf,
        /// The private key, which may be in the same file.
        key: PathBuf,
    },
    /// A self-signed certificate, created and stored in this file.
    Own(PathBuf),
}

impl Certificate {
    fn read(&self, names: &[String]) -> io::Result<Loaded> {
        let (chain, key) = match self {
            Self::Of { chain, key } => (chain, key),
            Self::Own(file) => {
                if is_due(file) {
                    create_self_signed(file, names)?;
                }
                (file, file)
            }
        };
        let changed = [chain, key].map(|file| std::fs::metadata(file).and_then(|data| data.modified()).ok());
        let in_file = |file: &Path, error: &dyn std::fmt::Display| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {error}", file.display()))
        };
        let certificates = CertificateDer::pem_file_iter(chain).and_then(Iterator::collect);
        let certificates: Vec<_> = certificates.map_err(|error| in_file(chain, &error))?;
        let private = PrivateKeyDer::from_pem_file(key).map_err(|error| in_file(key, &error))?;
        let certified = CertifiedKey::from_der(certificates, private, &firefly_tls::provider());
        Ok(Loaded { certified: Arc::new(certified.map_err(|error| in_file(chain, &error))?), changed })
    }
}

/// Whether the self-signed certificate is missing or about to expire.
fn is_due(file: &Path) -> bool {
    let made = std::fs::metadata(file).and_then(|data| data.modified());
    made.map_or(true, |made| SystemTime::now() > made + (LIFETIME - RENEWAL_MARGIN))
}

fn create_self_signed(file: &Path, names: &[String]) -> io::Result<()> {
    let key = KeyPair::generate().map_err(io::Error::other)?;
    let mut params = CertificateParams::new(names.to_vec()).map_err(io::Error::other)?;
    let now = SystemTime::now();
    // Allow for clients whose clocks are behind.
    (params.not_before, params.not_after) =
        ((now - Duration::from_secs(86_400)).into(), (now + LIFETIME).into());
    params.distinguished_name.push(rcgen::DnType::CommonName, "Firefly");
    let made = params.self_signed(&key).map_err(io::Error::other)?;
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)?;
    }
    atomic_file::replace(file, made.pem() + &key.serialize_pem(), Mode::PRIVATE, Durability::SyncFile)
}

#[derive(Debug)]
struct Loaded {
    certified: Arc<CertifiedKey>,
    /// The modification times of its files.
    changed: [Option<SystemTime>; 2],
}

/// The current certificate, reloaded when its files change.
#[derive(Debug)]
pub(super) struct Current {
    from: Certificate,
    names: Vec<String>,
    loaded: Mutex<(Loaded, Instant)>,
}

impl Current {
    /// `at` is the listen address.
    pub(super) fn open(from: Certificate, at: SocketAddr) -> io::Result<Arc<Self>> {
        let mut names = vec!["localhost".to_owned()];
        names.extend(firefly_types::procfs::host_name());
        if !at.ip().is_unspecified() {
            names.push(at.ip().to_string());
        }
        let loaded = Mutex::new((from.read(&names)?, Instant::now()));
        Ok(Arc::new(Self { from, names, loaded }))
    }

    fn now(&self) -> Arc<CertifiedKey> {
        let mut loaded = lock(&self.loaded);
        if loaded.1.elapsed() > RELOAD_INTERVAL {
            loaded.1 = Instant::now();
            match self.from.read(&self.names) {
                Ok(read) if read.changed != loaded.0.changed => loaded.0 = read,
                Ok(_) => {}
                // Perhaps only one of the two files has been replaced so far.
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot load the new certificate; the web UI keeps the current one"
                    )
                }
            }
        }
        loaded.0.certified.clone()
    }

    /// The fingerprint of a self-signed certificate, as browsers show it. Empty for a configured
    /// one.
    pub(super) fn fingerprint(&self) -> String {
        let Certificate::Own(_) = self.from else { return String::new() };
        let certified = self.now();
        let hash = Sha256::digest(certified.cert.first().map_or(&[][..], |it| it.as_ref()));
        hash.iter().map(|byte| format!("{byte:02X}")).collect::<Vec<_>>().join(":")
    }
}

impl ResolvesServerCert for Current {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }
}

/// The TLS configuration for browsers.
pub(super) fn config(current: &Arc<Current>) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(firefly_tls::provider());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]).expect("ring speaks TLS 1.3");
    let mut config = builder.with_no_client_auth().with_cert_resolver(current.clone());
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at() -> SocketAddr {
        "10.0.0.1:7501".parse().unwrap()
    }

    #[test]
    fn a_self_signed_certificate_is_reused_and_renewed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("page.pem");
        let print = || Current::open(Certificate::Own(file.clone()), at()).unwrap().fingerprint();
        let first = print();
        assert_eq!(first.len(), 32 * 3 - 1);
        assert_eq!(print(), first);
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        let long_ago = SystemTime::now() - (LIFETIME - RENEWAL_MARGIN) - Duration::from_secs(1);
        std::fs::File::options().append(true).open(&file).unwrap().set_modified(long_ago).unwrap();
        assert_ne!(print(), first);
    }

    #[test]
    fn a_renewed_certificate_is_used_only_with_its_key() {
        let dir = tempfile::tempdir().unwrap();
        let [chain, key] = ["chain.pem", "key.pem"].map(|name| dir.path().join(name));
        let renew = |name: &str| {
            let made = dir.path().join(name);
            create_self_signed(&made, &["site".to_owned()]).unwrap();
            std::fs::read_to_string(made)
                .unwrap()
                .split_inclusive("CERTIFICATE-----\n")
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        let (old, new) = (renew("1"), renew("2"));
        let write = |file: &Path, text: &str, later: u64| {
            std::fs::write(file, text).unwrap();
            let file = std::fs::File::options().append(true).open(file).unwrap();
            file.set_modified(SystemTime::now() + Duration::from_secs(later)).unwrap();
        };
        write(&chain, &old[..2].concat(), 0);
        write(&key, &old[2..].concat(), 0);
        let from = Certificate::Of { chain: chain.clone(), key: key.clone() };
        let current = Current::open(from, at()).unwrap();
        let reload = || {
            lock(&current.loaded).1 = Instant::now() - 2 * RELOAD_INTERVAL;
            current.now().cert.clone()
        };
        let first = reload();
        write(&chain, &new[..2].concat(), 1);
        assert_eq!(reload(), first, "the key does not belong to it");
        write(&key, &new[2..].concat(), 1);
        assert_ne!(reload(), first);
        assert!(current.fingerprint().is_empty());
    }
}

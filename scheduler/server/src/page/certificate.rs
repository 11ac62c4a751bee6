//! What the page shows to browsers that speak TLS: the site's certificate, or one that the page has made for itself.

use firefly_types::lock;
use rcgen::{CertificateParams, KeyPair};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use sha2::{Digest, Sha256};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

/// How long one that the page makes is good: some browsers refuse more than 825 days, whoever signed.
const LASTS: Duration = Duration::from_secs(800 * 86_400);
/// It is made anew so long before its end.
const EARLY: Duration = Duration::from_secs(30 * 86_400);
/// The site's files are looked at again so often: whoever renews them tells nobody.
const LOOK: Duration = Duration::from_secs(60);

/// Where the page's certificate is from.
#[derive(Clone, Debug)]
pub enum Certificate {
    /// Files of the site, in PEM: certificates, the page's own first, and its key.
    Of {
        /// The certificates.
        chain: PathBuf,
        /// The key; it may stand in the same file.
        key: PathBuf,
    },
    /// The page makes one for itself and keeps it in this file.
    Own(PathBuf),
}

impl Certificate {
    fn read(&self, names: &[String]) -> io::Result<Shown> {
        let (chain, key) = match self {
            Self::Of { chain, key } => (chain, key),
            Self::Own(file) => {
                if is_due(file) {
                    make(file, names)?;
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
        let certified = CertifiedKey::from_der(certificates, private, &ring::default_provider());
        Ok(Shown { certified: Arc::new(certified.map_err(|error| in_file(chain, &error))?), changed })
    }
}

/// Whether a certificate that the page makes for itself is not there, or will soon be too old.
fn is_due(file: &Path) -> bool {
    let made = std::fs::metadata(file).and_then(|data| data.modified());
    made.map_or(true, |made| SystemTime::now() > made + (LASTS - EARLY))
}

fn make(file: &Path, names: &[String]) -> io::Result<()> {
    let key = KeyPair::generate().map_err(io::Error::other)?;
    let mut wanted = CertificateParams::new(names.to_vec()).map_err(io::Error::other)?;
    let now = SystemTime::now();
    // Clocks of visitors may be behind.
    (wanted.not_before, wanted.not_after) =
        ((now - Duration::from_secs(86_400)).into(), (now + LASTS).into());
    wanted.distinguished_name.push(rcgen::DnType::CommonName, "Firefly");
    let made = wanted.self_signed(&key).map_err(io::Error::other)?;
    if let Some(folder) = file.parent() {
        std::fs::create_dir_all(folder)?;
    }
    let new = file.with_extension("new");
    match std::fs::remove_file(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut text = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
    text.write_all((made.pem() + &key.serialize_pem()).as_bytes())?;
    text.sync_all()?;
    std::fs::rename(new, file)
}

#[derive(Debug)]
struct Shown {
    certified: Arc<CertifiedKey>,
    /// When the files were changed that it is from.
    changed: [Option<SystemTime>; 2],
}

/// The certificate as it is now.
#[derive(Debug)]
pub(super) struct Current {
    from: Certificate,
    names: Vec<String>,
    shown: Mutex<(Shown, Instant)>,
}

impl Current {
    /// `at`: where the page listens.
    pub(super) fn open(from: Certificate, at: SocketAddr) -> io::Result<Arc<Self>> {
        let mut names = vec!["localhost".to_owned()];
        names.extend(super::host_name());
        if !at.ip().is_unspecified() {
            names.push(at.ip().to_string());
        }
        let shown = Mutex::new((from.read(&names)?, Instant::now()));
        Ok(Arc::new(Self { from, names, shown }))
    }

    fn now(&self) -> Arc<CertifiedKey> {
        let mut shown = lock(&self.shown);
        if shown.1.elapsed() > LOOK {
            shown.1 = Instant::now();
            match self.from.read(&self.names) {
                Ok(read) if read.changed != shown.0.changed => shown.0 = read,
                Ok(_) => {}
                // Perhaps only one of both files has been replaced yet.
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot load the new certificate; the web UI keeps the current one"
                    )
                }
            }
        }
        shown.0.certified.clone()
    }

    /// By which people know one that nobody else has signed, as browsers show it. Empty: the site's.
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

/// How browsers are met.
pub(super) fn config(current: &Arc<Current>) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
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
    fn the_page_makes_a_certificate_once_and_again_in_time() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("page.pem");
        let print = || Current::open(Certificate::Own(file.clone()), at()).unwrap().fingerprint();
        let first = print();
        assert_eq!(first.len(), 32 * 3 - 1);
        assert_eq!(print(), first);
        let mode = std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(&file).unwrap().permissions());
        assert_eq!(mode & 0o777, 0o600);
        let long_ago = SystemTime::now() - (LASTS - EARLY) - Duration::from_secs(1);
        std::fs::File::options().append(true).open(&file).unwrap().set_modified(long_ago).unwrap();
        assert_ne!(print(), first);
    }

    #[test]
    fn a_renewed_certificate_of_the_site_is_shown_and_half_of_one_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let [chain, key] = ["chain.pem", "key.pem"].map(|name| folder.path().join(name));
        let renew = |name: &str| {
            let made = folder.path().join(name);
            make(&made, &["site".to_owned()]).unwrap();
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
        let look = || {
            lock(&current.shown).1 = Instant::now() - 2 * LOOK;
            current.now().cert.clone()
        };
        let first = look();
        write(&chain, &new[..2].concat(), 1);
        assert_eq!(look(), first, "the key does not belong to it");
        write(&key, &new[2..].concat(), 1);
        assert_ne!(look(), first);
        assert!(current.fingerprint().is_empty());
    }
}

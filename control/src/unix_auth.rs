//! Unix authentication: the credential with which a machine's daemon vouches for a local user, and its renewal.
//!
//! The daemon answers each connection to [`SOCKET`] with a credential or with the reason for a refusal.

use firefly_types::clock::unix_ms;
use firefly_types::secret::{from_hex, to_hex};
use firefly_types::{ClusterSecret, lock};
use std::io::{self, Read};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use tonic::Status;

/// The socket of the daemon whose secret is in `/etc/firefly`.
pub const SOCKET: &str = "/run/firefly/auth.sock";
/// The prefix of user tokens, by which bug reports and secret scanners recognise a credential, and a type code.
const PREFIX: &str = "fft_0e";
const DOMAIN: &[u8] = b"firefly unix credential v1";
const MAX_REPLY_BYTES: usize = 4096;
/// A renewal blocks the request that has caused it.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The content of a credential. It has no role, so it cannot grant more than that of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixIdentity {
    pub user: String,
    pub uid: u32,
    pub gid: u32,
    pub expires_unix_s: u64,
}

impl UnixIdentity {
    fn encode(&self) -> Vec<u8> {
        let (uid, gid) = (self.uid.to_be_bytes(), self.gid.to_be_bytes());
        [&self.expires_unix_s.to_be_bytes()[..], &uid, &gid, self.user.as_bytes()].concat()
    }

    /// The credential, without the server key.
    pub fn sign(&self, secret: &ClusterSecret) -> String {
        let body = self.encode();
        format!("{PREFIX}{}{}", to_hex(&body), to_hex(&secret.prove(&[DOMAIN, &body])))
    }

    /// The unverified identity and its MAC. A server key may follow them.
    fn parse(credential: &str) -> Option<(Self, [u8; 32])> {
        let bytes = from_hex(credential.strip_prefix(PREFIX)?.split('_').next()?, MAX_REPLY_BYTES)?;
        let (body, mac) = bytes.split_last_chunk()?;
        let (expiry, rest) = body.split_first_chunk()?;
        let (uid, rest) = rest.split_first_chunk()?;
        let (gid, user) = rest.split_first_chunk()?;
        let (uid, gid) = (u32::from_be_bytes(*uid), u32::from_be_bytes(*gid));
        let user = String::from_utf8(user.to_vec()).ok()?;
        Some((Self { user, uid, gid, expires_unix_s: u64::from_be_bytes(*expiry) }, *mac))
    }

    /// The identity in a credential that a holder of `secret` has signed. It may have expired.
    pub fn verify(credential: &str, secret: &ClusterSecret) -> Option<Self> {
        let (identity, mac) = Self::parse(credential)?;
        secret.verify(&[DOMAIN, &identity.encode()], &mac).then_some(identity)
    }
}

struct Credential {
    text: String,
    expires_unix_s: u64,
    /// The time of the last request to the daemon.
    requested_unix_s: u64,
}

impl Credential {
    fn request(socket: &Path, timeout: Duration, unix_s: u64) -> io::Result<Self> {
        let (stream, mut text) = (UnixStream::connect(socket)?, String::new());
        stream.set_read_timeout(Some(timeout))?;
        stream.take(MAX_REPLY_BYTES as u64).read_to_string(&mut text)?;
        match UnixIdentity::parse(&text) {
            Some((UnixIdentity { expires_unix_s, .. }, _)) => {
                Ok(Self { text, expires_unix_s, requested_unix_s: unix_s })
            }
            None if text.is_empty() => Err(io::ErrorKind::ConnectionReset.into()),
            None => Err(io::Error::new(io::ErrorKind::PermissionDenied, text)),
        }
    }
}

/// A credential that renews itself on use. It has no thread, so it also works after a `fork`.
pub struct UnixLogin {
    socket: PathBuf,
    credential: Mutex<Credential>,
}

impl UnixLogin {
    /// Requests the first credential. The daemon's refusal has the kind `PermissionDenied`.
    pub fn open(socket: &Path, timeout: Duration) -> io::Result<Self> {
        let credential = Credential::request(socket, timeout, unix_ms() / 1000)?.into();
        Ok(Self { socket: socket.to_owned(), credential })
    }

    /// The credential for a request. Each attempt to renew it is due after half of its remaining lifetime.
    pub(crate) fn credential(&self, unix_s: u64) -> String {
        let mut current = lock(&self.credential);
        if unix_s > current.requested_unix_s.midpoint(current.expires_unix_s) {
            match Credential::request(&self.socket, RENEWAL_TIMEOUT, unix_s) {
                Ok(renewed) => *current = renewed,
                Err(_) => current.requested_unix_s = unix_s,
            }
        }
        current.text.clone()
    }

    /// Fails if the renewal has failed until the credential is about to expire. Servers would refuse it, which ends a
    /// command, although the daemon may only be restarting.
    pub(crate) fn check_renewal(&self, unix_s: u64) -> Result<(), Status> {
        if unix_s + 1 < lock(&self.credential).expires_unix_s {
            return Ok(());
        }
        Err(Status::unavailable(format!(
            "cannot renew your credential: this machine's Firefly service at {} gives none; ask an administrator to \
             run `ff doctor`",
            self.socket.display()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::net::UnixListener;

    fn credential(expires_unix_s: u64) -> String {
        UnixIdentity { user: "ann".into(), uid: 2001, gid: 100, expires_unix_s }
            .sign(&ClusterSecret::from_bytes([1; 32]))
    }

    #[test]
    fn a_changed_or_foreign_credential_is_invalid() {
        let (text, secret) = (credential(9), ClusterSecret::from_bytes([1; 32]));
        assert!(text.starts_with("fft_0e0000000000000009000007d100000064616e6e"), "{text}");
        assert_eq!(UnixIdentity::verify(&text, &secret).map(|it| (it.uid, it.gid)), Some((2001, 100)));
        assert_eq!(UnixIdentity::verify(&text, &ClusterSecret::from_bytes([2; 32])), None);
        for at in 0..text.len() {
            let digit = if &text[at..=at] == "1" { "2" } else { "1" };
            for wrong in [&text[..at], &[&text[..at], digit, &text[at + 1..]].concat()] {
                assert_eq!(UnixIdentity::verify(wrong, &secret), None, "{wrong}");
            }
        }
    }

    #[test]
    fn a_login_renews_its_credential_across_an_outage_of_the_daemon() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, start) = (dir.path().join("socket"), unix_ms() / 1000);
        let [first, second] = [10_000, 20_000].map(|seconds| credential(start + seconds));
        let (listener, replies) =
            (UnixListener::bind(&socket).unwrap(), [first.clone(), String::new(), second.clone()]);
        std::thread::spawn(move || {
            replies
                .iter()
                .for_each(|reply| listener.accept().unwrap().0.write_all(reply.as_bytes()).unwrap());
        });
        let login = UnixLogin::open(&socket, Duration::from_secs(60)).unwrap();
        // The attempt at 6,000 s fails, so the next one is due at 8,000 s.
        for seconds in [4_000, 6_000, 7_900] {
            assert_eq!(login.credential(start + seconds), first, "{seconds}");
        }
        assert!(login.check_renewal(start + 8_100).is_ok());
        assert_eq!(login.check_renewal(start + 10_000).unwrap_err().code(), tonic::Code::Unavailable);
        assert_eq!(login.credential(start + 8_100), second);
        assert!(login.check_renewal(start + 10_000).is_ok());
    }
}

//! Bearer tokens for gRPC. The client adds one to each request, and the server rejects requests without the
//! right one. Tokens are compared in constant time.
//!
//! Cluster members prove knowledge of the cluster secret. A user without the secret has a token that the
//! scheduler issued (`USER_TOKEN_PREFIX`), and only the scheduler accepts it. An access key is accepted only by
//! services that ask for it ([`CheckToken::accepting_keys`]).

use crate::unix_auth::UnixLogin;
use firefly_tls::ServerKey;
use firefly_types::ClusterSecret;
use firefly_types::clock::unix_ms;
use firefly_types::key::{KEY_PREFIX, KeyGrant};
use std::sync::OnceLock;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::{Request, Status};

/// The prefix of user tokens, which lets secret scanners recognise them.
pub const USER_TOKEN_PREFIX: &str = "fft_";
/// The header in which a member names the user it acts for. It is informational: a holder of the secret has
/// all permissions and could send any value.
pub const USER_HEADER: &str = "firefly-user";

/// The user token that this process presents instead of the cluster secret, and the key of the servers it is
/// for.
static USER_TOKEN: OnceLock<(MetadataValue<Ascii>, Option<ServerKey>)> = OnceLock::new();
/// This process's Unix login, and the random value that stands for it in place of a secret.
static UNIX_LOGIN: OnceLock<(UnixLogin, ClusterSecret)> = OnceLock::new();
/// The user that this process acts for.
static USER: OnceLock<MetadataValue<Ascii>> = OnceLock::new();

/// A user token as it is issued: with the key by which its holder authenticates the cluster's servers.
pub fn with_server_key(token: &str, secret: &ClusterSecret) -> String {
    format!("{token}_{}", ServerKey::of(secret))
}

/// Splits a user token into its credential and the server key. Older tokens have no key.
pub fn split_token(token: &str) -> (&str, Option<ServerKey>) {
    let parts = token.rsplit_once('_').and_then(|(proof, key)| {
        let key = key.parse().ok().filter(|_| proof.len() > USER_TOKEN_PREFIX.len())?;
        Some((proof, Some(key)))
    });
    parts.unwrap_or((token, None))
}

/// Makes this process present a user token instead of the cluster secret. Returns false if the text is not a
/// user token.
pub fn use_token(token: &str) -> bool {
    let (proof, key) = split_token(token);
    let is_token =
        proof.strip_prefix(USER_TOKEN_PREFIX).is_some_and(|rest| rest.bytes().all(|b| b.is_ascii_hexdigit()));
    let Some(value) = header(proof).filter(|_| is_token) else { return false };
    // The first call wins: a process acts for one user.
    let _ = USER_TOKEN.set((value, key));
    true
}

/// The stand-in secret with which connections present this process's Unix login. `log_in` runs if there is none yet.
pub fn use_unix_login<E>(log_in: impl FnOnce() -> Result<UnixLogin, E>) -> Result<ClusterSecret, E> {
    if let Some((_, secret)) = UNIX_LOGIN.get() {
        return Ok(secret.clone());
    }
    let login = log_in()?;
    Ok(UNIX_LOGIN.get_or_init(|| (login, ClusterSecret::generate())).1.clone())
}

fn unix_login(secret: &ClusterSecret) -> Option<&'static UnixLogin> {
    UNIX_LOGIN.get().filter(|(_, stand_in)| stand_in == secret).map(|(login, _)| login)
}

/// This process's user token, unless `secret` is the access key that the token was exchanged for.
fn user_token(secret: &ClusterSecret) -> Option<&'static (MetadataValue<Ascii>, Option<ServerKey>)> {
    USER_TOKEN.get().filter(|_| secret.grant().is_none())
}

/// The server key for this secret, or the one in this process's user token. `None` if that token has no key.
pub(crate) fn server_key(secret: &ClusterSecret) -> Option<ServerKey> {
    if let Some(login) = unix_login(secret) {
        return split_token(&login.credential(unix_ms() / 1000)).1;
    }
    user_token(secret).map_or_else(|| Some(ServerKey::of(secret)), |(_, key)| *key)
}

/// Makes this process name `user` in its requests.
pub fn set_acting_user(user: &str) {
    if let Ok(value) = user.parse() {
        // The first call wins.
        let _ = USER.set(value);
    }
}

fn header(token: &str) -> Option<MetadataValue<Ascii>> {
    let mut value: MetadataValue<Ascii> = format!("Bearer {token}").parse().ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Adds the token to every request.
#[derive(Clone)]
pub struct AddToken(Source);

#[derive(Clone)]
enum Source {
    Fixed(MetadataValue<Ascii>),
    Unix(&'static UnixLogin),
}

impl AddToken {
    /// A client-side interceptor that proves membership by `secret`.
    pub fn new(secret: &ClusterSecret) -> Self {
        if let Some(login) = unix_login(secret) {
            return Self(Source::Unix(login));
        }
        user_token(secret)
            .map_or_else(|| Self::member(secret), |(token, _)| Self(Source::Fixed(token.clone())))
    }

    /// An interceptor that uses `secret` even if this process has a user token.
    pub fn member(secret: &ClusterSecret) -> Self {
        Self(Source::Fixed(header(&secret.bearer_token()).expect("hexadecimal digits are ASCII")))
    }

    /// An interceptor that presents a user token. `None` if it is not a valid header value.
    pub fn person(token: &str) -> Option<Self> {
        header(token).map(Source::Fixed).map(Self)
    }

    /// Sets the token in a request's headers, replacing any other.
    pub fn add_to(&self, headers: &mut MetadataMap) {
        let value = match &self.0 {
            Source::Fixed(value) => Some(value.clone()),
            Source::Unix(login) => header(split_token(&login.credential(unix_ms() / 1000)).0),
        };
        if let Some(value) = value {
            headers.insert("authorization", value);
        }
    }
}

impl tonic::service::Interceptor for AddToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        self.add_to(request.metadata_mut());
        crate::protocol::announce(request.metadata_mut());
        if let Source::Unix(login) = self.0 {
            login.check_renewal(unix_ms() / 1000)?;
        }
        if let Some(user) = USER.get() {
            request.metadata_mut().insert(USER_HEADER, user.clone());
        }
        Ok(request)
    }
}

/// The token that a request carries.
pub fn token_of(headers: &MetadataMap) -> Option<&str> {
    headers.get("authorization")?.to_str().ok()?.strip_prefix("Bearer ")
}

/// Refuses requests that do not carry the token.
#[derive(Clone)]
pub struct CheckToken {
    secret: ClusterSecret,
    expected: [u8; 32],
    accepts_keys: bool,
}

impl CheckToken {
    /// A server-side interceptor for the members who hold `secret`.
    pub fn new(secret: &ClusterSecret) -> Self {
        let expected = secret.prove(&[secret.bearer_token().as_bytes()]);
        Self { secret: secret.clone(), expected, accepts_keys: false }
    }

    /// An interceptor that also admits access keys, and adds their [`KeyGrant`] to the request's extensions. The
    /// service must check that the key is still valid.
    pub fn accepting_keys(secret: &ClusterSecret) -> Self {
        Self { accepts_keys: true, ..Self::new(secret) }
    }

    /// The grant of the request's access key, if it has one of this cluster.
    pub fn key(&self, headers: &MetadataMap) -> Option<KeyGrant> {
        Some(self.secret.verify_key_token(token_of(headers)?)?.grant)
    }

    /// Rejects a request that is not from a member.
    pub fn check(&self, headers: &MetadataMap) -> Result<(), Status> {
        let token = token_of(headers).ok_or_else(|| {
            Status::unauthenticated(
                "the request has no token: set FIREFLY_STATE or --state to the cluster's state directory",
            )
        })?;
        // Comparing MACs prevents a timing leak of how much of a token was right.
        if self.secret.verify(&[token.as_bytes()], &self.expected) {
            return Ok(());
        }
        if self.key(headers).is_some() {
            return Err(Status::permission_denied(
                "this operation requires the cluster's secret: an access key is valid only for files",
            ));
        }
        Err(Status::unauthenticated(if token.starts_with(USER_TOKEN_PREFIX) {
            "this operation requires the cluster's secret: a user token is valid only for jobs, nodes and files"
        } else if token.starts_with(KEY_PREFIX) {
            "invalid access key: it is damaged or belongs to another cluster"
        } else {
            "invalid token: the command uses the secret of another cluster"
        }))
    }
}

impl tonic::service::Interceptor for CheckToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        crate::protocol::check_client(request.metadata())?;
        if let Some(grant) = self.key(request.metadata()).filter(|_| self.accepts_keys) {
            request.extensions_mut().insert(grant);
            return Ok(request);
        }
        self.check(request.metadata()).map(|()| request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::service::Interceptor;

    #[test]
    fn only_the_right_token_passes() {
        let secret = ClusterSecret::from_bytes([1; 32]);
        let mut check = CheckToken::new(&secret);
        let with = |s: &ClusterSecret| AddToken::new(s).call(Request::new(())).unwrap();
        assert!(check.call(with(&secret)).is_ok());
        assert!(check.call(with(&ClusterSecret::from_bytes([2; 32]))).is_err());
        assert!(check.call(Request::new(())).is_err());
        let person = AddToken::person("fft_00").unwrap().call(Request::new(())).unwrap();
        assert!(check.call(person).unwrap_err().message().contains("requires the cluster's secret"));
    }

    #[test]
    fn a_user_token_carries_the_server_key() {
        let secret = ClusterSecret::from_bytes([1; 32]);
        let token = format!("{USER_TOKEN_PREFIX}{}", "7a".repeat(32));
        let issued = with_server_key(&token, &secret);
        assert_eq!(split_token(&issued), (&*token, Some(ServerKey::of(&secret))));
        assert_eq!(split_token(&token), (&*token, None));
        for odd in ["", "_", "fft_", "fft_00_12"] {
            assert_eq!(split_token(odd), (odd, None), "{odd}");
        }
    }

    #[test]
    fn only_a_user_token_replaces_the_secret() {
        for wrong in ["", "fft", "00", "fft_0\n", "fft_0 0", "fft_é"] {
            assert!(!use_token(wrong), "{wrong:?}");
        }
        assert!(USER_TOKEN.get().is_none());
    }
}

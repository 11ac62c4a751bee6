//! Bearer tokens on gRPC: the client side adds one to each request, the server side refuses
//! requests without the right one. Compared in constant time.
//!
//! Members prove the cluster's secret. A person who does not hold it has a token that the scheduler has made
//! (`PERSONS`); only the scheduler takes those.

use firefly_tls::ServerKey;
use firefly_types::ClusterSecret;
use std::sync::OnceLock;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};
use tonic::{Request, Status};

/// Persons' tokens begin with this, so that programs that look for secrets in texts find them.
pub const PERSONS: &str = "fft_";
/// The header in which a member says on whose behalf it asks. Nothing is decided by it: whoever holds the secret may do
/// everything, and could say anything here.
pub const USER_HEADER: &str = "firefly-user";

/// A person's token that this process shows in place of the cluster's secret, and the key of the servers that it is for.
static SHOWN: OnceLock<(MetadataValue<Ascii>, Option<ServerKey>)> = OnceLock::new();
/// On whose behalf this process asks.
static USER: OnceLock<MetadataValue<Ascii>> = OnceLock::new();

/// A person's token as it is handed out: with the key by which its holder knows the cluster's servers.
pub fn with_server_key(token: &str, secret: &ClusterSecret) -> String {
    format!("{token}_{}", ServerKey::of(secret))
}

/// What a person's token proves, and the key of the servers. Tokens that were made without have none.
pub fn parts_of(token: &str) -> (&str, Option<ServerKey>) {
    let parts = token.rsplit_once('_').and_then(|(proof, key)| {
        let key = key.parse().ok().filter(|_| proof.len() > PERSONS.len())?;
        Some((proof, Some(key)))
    });
    parts.unwrap_or((token, None))
}

/// From now on, this process shows a person's token wherever it would prove the cluster's secret. `false`: the text is no
/// such token.
pub fn show(token: &str) -> bool {
    let (proof, key) = parts_of(token);
    let is_token =
        proof.strip_prefix(PERSONS).is_some_and(|rest| rest.bytes().all(|b| b.is_ascii_hexdigit()));
    let Some(value) = header(proof).filter(|_| is_token) else { return false };
    // The first call counts: a process speaks for one person.
    let _ = SHOWN.set((value, key));
    true
}

/// The key of the servers that prove this secret, or for which this process shows a person's token. `None`: that one does
/// not say.
pub(crate) fn server_key(secret: &ClusterSecret) -> Option<ServerKey> {
    SHOWN.get().map_or_else(|| Some(ServerKey::of(secret)), |(_, key)| *key)
}

/// From now on, this process says that it asks on this user's behalf.
pub fn speak_for(user: &str) {
    if let Ok(value) = user.parse() {
        // As above.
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
pub struct AddToken(MetadataValue<Ascii>);

impl AddToken {
    /// A client-side interceptor that proves membership by `secret`.
    pub fn new(secret: &ClusterSecret) -> Self {
        SHOWN.get().map_or_else(|| Self::member(secret), |(token, _)| Self(token.clone()))
    }

    /// The same, whatever this process shows to others.
    pub fn member(secret: &ClusterSecret) -> Self {
        Self(header(&secret.bearer_token()).expect("hexadecimal digits are ASCII"))
    }

    /// Shows a person's token; `None` if it is no text for a header.
    pub fn person(token: &str) -> Option<Self> {
        header(token).map(Self)
    }

    /// Puts it into a request's headers, in place of what is there.
    pub fn add_to(&self, headers: &mut MetadataMap) {
        headers.insert("authorization", self.0.clone());
    }
}

impl tonic::service::Interceptor for AddToken {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        self.add_to(request.metadata_mut());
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
}

impl CheckToken {
    /// A server-side interceptor for the members who hold `secret`.
    pub fn new(secret: &ClusterSecret) -> Self {
        let expected = secret.prove(&[secret.bearer_token().as_bytes()]);
        Self { secret: secret.clone(), expected }
    }

    /// Refuses what does not come from a member.
    pub fn check(&self, headers: &MetadataMap) -> Result<(), Status> {
        let token = token_of(headers).ok_or_else(|| {
            Status::unauthenticated(
                "the request has no token: set FIREFLY_STATE or --state to the cluster's state directory",
            )
        })?;
        // Comparing MACs of the tokens hides, in time, how much of a wrong token was right.
        if self.secret.verify(&[token.as_bytes()], &self.expected) {
            return Ok(());
        }
        Err(Status::unauthenticated(match token.starts_with(PERSONS) {
            true => {
                "this operation requires the cluster's secret: a user token is valid only for jobs and nodes"
            }
            false => "invalid token: the command uses the secret of another cluster",
        }))
    }
}

impl tonic::service::Interceptor for CheckToken {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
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
    fn a_persons_token_says_whose_servers_it_is_for() {
        let secret = ClusterSecret::from_bytes([1; 32]);
        let token = format!("{PERSONS}{}", "7a".repeat(32));
        let handed_out = with_server_key(&token, &secret);
        assert_eq!(parts_of(&handed_out), (&*token, Some(ServerKey::of(&secret))));
        assert_eq!(parts_of(&token), (&*token, None));
        for odd in ["", "_", "fft_", "fft_00_12"] {
            assert_eq!(parts_of(odd), (odd, None), "{odd}");
        }
    }

    #[test]
    fn only_a_persons_token_is_shown_in_place_of_the_secret() {
        for wrong in ["", "fft", "00", "fft_0\n", "fft_0 0", "fft_é"] {
            assert!(!show(wrong), "{wrong:?}");
        }
        assert!(SHOWN.get().is_none());
    }
}

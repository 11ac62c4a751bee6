//! TLS without a certificate authority. One Ed25519 key, derived from the cluster secret, is presented as a
//! raw public key (RFC 7250) and compared.
//!
//! * Members authenticate each other with it: [`member`] and [`of_members`].
//! * A client that has only the public key ([`ServerKey`]) can authenticate the cluster's servers: [`guest`]
//!   and [`for_all`].

mod key;
mod verify;

pub use key::ServerKey;

use firefly_types::ClusterSecret;
use key::KeyPair;
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption, WantsClientCert};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::ServerName;
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, SupportedProtocolVersion, WantsVerifier};
use std::io;
use std::sync::Arc;
use tokio::net::TcpStream;
use verify::KeyVerifier;

const VERSIONS: &[&SupportedProtocolVersion] = &[&rustls::version::TLS13];
const SUPPORTS_TLS13: &str = "ring speaks TLS 1.3";
/// The first byte of every TLS connection: a handshake record. No other protocol here starts with it.
const RECORD: u8 = 0x16;

/// The client configuration of a member, for mutual authentication. The holder of an access key presents a key
/// pair of its own, which only [`of_members_and_keys`] accepts.
pub fn member(secret: &ClusterSecret) -> ClientConfig {
    client_config(&KeyPair { public: ServerKey::of(secret).to_der(), ..KeyPair::of(secret) })
}

/// The configuration of a server for [`member`] clients with the secret or an access key. The protocol inside
/// authenticates the client.
pub fn of_members_and_keys(secret: &ClusterSecret) -> ServerConfig {
    server_for(&KeyPair::of(secret), KeyVerifier::new(None))
}

/// The server configuration of a member, for mutual authentication.
pub fn of_members(secret: &ClusterSecret) -> ServerConfig {
    server_config(&KeyPair::of(secret))
}

/// The configuration of a client without the secret, which authenticates the server by `key`. With `None` it
/// accepts any server, which protects only against passive eavesdropping.
pub fn guest(key: Option<ServerKey>) -> ClientConfig {
    let verifier = Arc::new(KeyVerifier::new(key.map(|key| key.to_der())));
    let mut client = client(&verifier).with_no_client_auth();
    client.resumption = Resumption::disabled();
    client
}

/// The configuration of a server that accepts any client. The protocol inside authenticates the client.
pub fn for_all(secret: &ClusterSecret) -> ServerConfig {
    let keys = KeyPair::of(secret);
    let mut server = server().with_no_client_auth().with_cert_resolver(resolver(&keys));
    server.send_tls13_tickets = 0;
    server
}

/// The server name that a client must pass. It is ignored, because the key identifies the server.
pub fn name() -> ServerName<'static> {
    ServerName::try_from("firefly").expect("a valid name")
}

/// Whether the peer starts with TLS. Consumes nothing from the stream.
pub async fn begins_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(stream.peek(&mut first).await? == 1 && first[0] == RECORD)
}

fn client_config(keys: &KeyPair) -> ClientConfig {
    let verifier = Arc::new(KeyVerifier::new(Some(keys.public.clone())));
    let resolver = Arc::new(AlwaysResolvesClientRawPublicKeys::new(keys.certified.clone()));
    let mut client = client(&verifier).with_client_cert_resolver(resolver);
    // Connections are long-lived, so each one does a full mutual handshake.
    client.resumption = Resumption::disabled();
    client
}

fn server_config(keys: &KeyPair) -> ServerConfig {
    server_for(keys, KeyVerifier::new(Some(keys.public.clone())))
}

fn server_for(keys: &KeyPair, clients: KeyVerifier) -> ServerConfig {
    let mut server = server().with_client_cert_verifier(Arc::new(clients)).with_cert_resolver(resolver(keys));
    server.send_tls13_tickets = 0;
    server
}

fn resolver(keys: &KeyPair) -> Arc<AlwaysResolvesServerRawPublicKeys> {
    Arc::new(AlwaysResolvesServerRawPublicKeys::new(keys.certified.clone()))
}

fn client(verifier: &Arc<KeyVerifier>) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(VERSIONS);
    builder.expect(SUPPORTS_TLS13).dangerous().with_custom_certificate_verifier(verifier.clone())
}

fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(VERSIONS);
    builder.expect(SUPPORTS_TLS13)
}

/// The cryptography of all of Firefly's TLS connections.
pub fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "rustls prefers aws-lc-rs, which would be a second C cryptography library")]
    let mut provider = ring::default_provider();
    // These connections carry bulk data, and AES-128 has fewer rounds than AES-256, which rustls prefers.
    provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::{CertificateError, Error};
    use tokio::net::TcpListener;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    fn secret(of: u8) -> ClusterSecret {
        ClusterSecret::from_bytes([of; 32])
    }

    /// Performs a handshake and returns the client's result.
    async fn handshake(client: ClientConfig, server: ServerConfig) -> Result<(), Option<Error>> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (far, _) = listener.accept().await.unwrap();
        assert!(!begins_with_tls_soon(&far).await);
        let dials = async {
            let outcome = TlsConnector::from(Arc::new(client)).connect(name(), near).await;
            outcome.map(drop).map_err(|e| e.get_ref().and_then(|e| e.downcast_ref::<Error>()).cloned())
        };
        let answers = async {
            assert!(begins_with_tls(&far).await.unwrap());
            // The client's result reflects a failure here.
            let _ = TlsAcceptor::from(Arc::new(server)).accept(far).await;
        };
        tokio::join!(dials, answers).0
    }

    async fn begins_with_tls_soon(stream: &TcpStream) -> bool {
        let soon = std::time::Duration::from_millis(10);
        matches!(tokio::time::timeout(soon, begins_with_tls(stream)).await, Ok(Ok(true)))
    }

    const WRONG_KEY: Error = Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure);

    #[tokio::test]
    async fn a_guest_authenticates_servers_by_their_key() {
        let of_cluster = ServerKey::of(&secret(1));
        let guest = |key| guest(key);
        assert_eq!(handshake(guest(Some(of_cluster)), for_all(&secret(1))).await, Ok(()));
        assert_eq!(handshake(guest(Some(of_cluster)), for_all(&secret(2))).await, Err(Some(WRONG_KEY)));
        assert_eq!(handshake(guest(None), for_all(&secret(2))).await, Ok(()));
    }

    #[tokio::test]
    async fn members_authenticate_each_other() {
        assert_eq!(handshake(member(&secret(1)), of_members(&secret(1))).await, Ok(()));
        assert_eq!(handshake(member(&secret(1)), of_members(&secret(2))).await, Err(Some(WRONG_KEY)));
    }

    /// A server that presents the right public key without having the private key.
    #[tokio::test]
    async fn presenting_the_public_key_is_not_enough() {
        for (signs_with, outcome) in [(1, true), (2, false)] {
            let keys = KeyPair::of(&secret(signs_with));
            let server = keys.presenting(&KeyPair::of(&secret(1)).public);
            let result = handshake(member(&secret(1)), server_config(&server)).await;
            assert_eq!(result.is_ok(), outcome, "{result:?}");
        }
    }
}

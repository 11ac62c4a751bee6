//! Encryption of a job's secret environment variables. The journal, its backups and the event log hold only
//! ciphertext.

use firefly_control::sealing::{seal, unseal};
use firefly_types::ClusterSecret;
use firefly_types::secret::to_hex;
use scheduler_core::JobSpec;

/// The key binds the value to its owner and name.
fn key(secret: &ClusterSecret, salt: &[u8], user: &str, name: &str) -> [u8; 32] {
    secret.prove(&["firefly job variable v1", &to_hex(salt), user, "\0", name].map(str::as_bytes))
}

pub(crate) fn encrypt(secret: &ClusterSecret, user: &str, name: &str, value: &str) -> Option<String> {
    seal(|salt| key(secret, salt, user, name), value.into())
}

/// The value of a job's secret variable. `None` if it has none, or if the cluster secret has changed.
pub(crate) fn decrypt(secret: &ClusterSecret, spec: &JobSpec, name: &str) -> Option<String> {
    let value = unseal(|salt| key(secret, salt, &spec.user, name), spec.encrypted_env.get(name)?)?;
    String::from_utf8(value).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_decrypts_only_for_its_cluster_owner_and_name() {
        let secret = ClusterSecret::generate();
        let encrypted = encrypt(&secret, "ann", "A", "välue").unwrap();
        assert_ne!(encrypted, encrypt(&secret, "ann", "A", "välue").unwrap());
        let open = |secret: &ClusterSecret, user: &str, name: &str| {
            let encrypted_env = [(name.to_owned(), encrypted.clone())].into();
            decrypt(secret, &JobSpec { user: user.into(), encrypted_env, ..JobSpec::default() }, name)
        };
        assert_eq!(open(&secret, "ann", "A").as_deref(), Some("välue"));
        assert_eq!(open(&secret, "bob", "A").or(open(&secret, "ann", "B")), None);
        assert_eq!(open(&ClusterSecret::generate(), "ann", "A"), None);
    }
}

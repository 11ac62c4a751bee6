//! Encryption with the cluster secret. Access keys with root's rights can read what fs3 stores, but must not get the
//! backup's credentials.

use anyhow::{Context as _, Result};
use firefly_control::sealing;
use firefly_types::ClusterSecret;
use serde::Serialize;
use serde::de::DeserializeOwned;

const PURPOSE: &[u8] = b"firefly backup schedule v1";

pub(crate) fn seal(secret: &ClusterSecret, value: &impl Serialize) -> Result<String> {
    let sealed = sealing::seal(|salt| secret.prove(&[PURPOSE, salt]), serde_json::to_vec(value)?);
    sealed.context("cannot encrypt the backup schedule")
}

/// `None` if the text is damaged, or was sealed with another secret.
pub(crate) fn unseal<T: DeserializeOwned>(secret: &ClusterSecret, text: &str) -> Option<T> {
    serde_json::from_slice(&sealing::unseal(|salt| secret.prove(&[PURPOSE, salt]), text)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::secret::to_hex;

    #[test]
    fn the_stored_format_is_opened() {
        let secret = ClusterSecret::from_hex(&"01".repeat(32)).unwrap();
        let stored = "02".repeat(32) + "2d107814f38265947de925bed4260f8717ce432bbb44a871adb2";
        assert_eq!(unseal(&secret, &stored), Some("password".to_owned()));
    }

    #[test]
    fn only_the_cluster_secret_opens_an_intact_value() {
        let secret = ClusterSecret::generate();
        let sealed = seal(&secret, &"password").unwrap();
        assert!(!sealed.contains(&to_hex(b"password")));
        assert_eq!(unseal(&secret, &sealed), Some("password".to_owned()));
        assert_eq!(unseal::<String>(&ClusterSecret::generate(), &sealed), None);
        assert!((0..sealed.len()).all(|end| unseal::<String>(&secret, &sealed[..end]).is_none()));
    }
}

//! Connection settings for etcd.

use crate::EtcdError;
use etcd_client::{Certificate, ConnectOptions, Identity, TlsOptions};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Timeouts for connecting and for keep-alive pings.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// An external etcd, which shows the running servers and leaders, provides service discovery, and may hold
/// settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EtcdSettings {
    /// The etcd endpoints, such as `["https://10.0.0.1:2379"]`.
    pub endpoints: Vec<String>,
    /// Prefix of all keys, followed by the cluster id. Default `/firefly`.
    #[serde(default = "default_prefix")]
    pub prefix: String,
    /// User name, if etcd requires authentication. The user needs read and write permission below the prefix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// File with that user's password, mode 0600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    /// File with the CA certificates that verify etcd (PEM). Default: the system's trust store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// File with a client certificate (PEM), if etcd requires one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cert_file: Option<PathBuf>,
    /// File with the key of the client certificate (PEM), mode 0600.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_file: Option<PathBuf>,
}

fn default_prefix() -> String {
    "/firefly".into()
}

fn is_tls(endpoint: &str) -> bool {
    endpoint.starts_with("https://")
}

fn read(path: &Path) -> Result<String, EtcdError> {
    std::fs::read_to_string(path)
        .map_err(|error| EtcdError::Settings(format!("cannot read {}: {error}", path.display())))
}

impl EtcdSettings {
    /// Settings for an etcd without authentication.
    pub fn new(endpoints: Vec<String>) -> Self {
        Self {
            endpoints,
            prefix: default_prefix(),
            user: None,
            password_file: None,
            ca_file: None,
            cert_file: None,
            key_file: None,
        }
    }

    /// Rejects invalid combinations.
    pub(crate) fn check(&self) -> Result<(), EtcdError> {
        let refuse = |why: &str| Err(EtcdError::Settings(why.to_owned()));
        if self.endpoints.is_empty() {
            return refuse("`endpoints` is empty");
        }
        if let Some(wrong) = self.endpoints.iter().find(|it| !is_tls(it) && !it.starts_with("http://")) {
            return refuse(&format!("{wrong:?} in `endpoints` must start with https:// or http://"));
        }
        if self.user.is_some() != self.password_file.is_some() {
            return refuse("`user` and `password_file` must be set together");
        }
        if self.cert_file.is_some() != self.key_file.is_some() {
            return refuse("`cert_file` and `key_file` must be set together");
        }
        let has_files = self.ca_file.is_some() || self.cert_file.is_some();
        if has_files && !self.endpoints.iter().all(|endpoint| is_tls(endpoint)) {
            return refuse("`ca_file` and `cert_file` require endpoints that start with https://");
        }
        Ok(())
    }

    /// The connection options for one endpoint. The files are read each time, so that a correction needs no
    /// restart.
    pub(crate) fn options(&self, endpoint: &str) -> Result<ConnectOptions, EtcdError> {
        let mut options = ConnectOptions::new()
            .with_connect_timeout(CONNECT_TIMEOUT)
            .with_keep_alive(KEEP_ALIVE, KEEP_ALIVE)
            // A member that is partitioned from the others is of no use.
            .with_require_leader(true)
            .with_auto_token_refresh(true);
        if let (Some(user), Some(file)) = (&self.user, &self.password_file) {
            options = options.with_user(user, read(file)?.trim_end_matches(['\r', '\n']));
        }
        if is_tls(endpoint) {
            let mut tls = match &self.ca_file {
                Some(file) => TlsOptions::new().ca_certificate(Certificate::from_pem(read(file)?)),
                None => TlsOptions::new().with_native_roots(),
            };
            if let (Some(certificate), Some(key)) = (&self.cert_file, &self.key_file) {
                tls = tls.identity(Identity::from_pem(read(certificate)?, read(key)?));
            }
            options = options.with_tls(tls);
        }
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_settings_are_rejected_by_key_name() {
        let good = EtcdSettings::new(vec!["https://a:2379".into()]);
        good.check().unwrap();
        let refused = |named: &str, change: fn(&mut EtcdSettings)| {
            let mut settings = good.clone();
            change(&mut settings);
            let error = settings.check().unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        };
        refused("`endpoints`", |it| it.endpoints.clear());
        refused("\"b:2379\"", |it| it.endpoints.push("b:2379".into()));
        refused("`password_file`", |it| it.user = Some("ann".into()));
        refused("`key_file`", |it| it.cert_file = Some("cert".into()));
        refused("https://", |it| {
            it.endpoints = vec!["http://a:2379".into()];
            it.ca_file = Some("ca".into());
        });
    }
}

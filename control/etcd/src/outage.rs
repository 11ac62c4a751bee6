//! Logging of etcd outages: once at the start and once at the end.

use crate::EtcdError;

#[derive(Default)]
pub(crate) struct OutageLog(bool);

impl OutageLog {
    pub(crate) fn note(&mut self, what: &str, error: Option<EtcdError>) {
        let before = std::mem::replace(&mut self.0, error.is_some());
        match error {
            Some(error) if !before => {
                tracing::warn!(what, "{error}; retrying in the background, and the cluster is not blocked")
            }
            None if before => tracing::info!(what, "etcd is available again"),
            _ => {}
        }
    }
}

//! Says once that etcd is of no use, and once that it is again.

use crate::EtcdError;

#[derive(Default)]
pub(crate) struct Trouble(bool);

impl Trouble {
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

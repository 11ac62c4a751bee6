//! Errors from etcd.

/// A failure to use etcd. The message states the next step.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EtcdError {
    /// The settings are invalid.
    #[error("[etcd]: {0}")]
    Settings(String),
    /// It is unreachable or has no quorum.
    #[error("etcd is unavailable: {0}")]
    Unavailable(String),
    /// It is out of space.
    #[error("etcd is out of space: compact and defragment it, then run `etcdctl alarm disarm`")]
    Full,
    /// It denies access to this user.
    #[error(
        "etcd denied access: {0}; check `user` and `password_file` in [etcd], and the permissions of that \
         user's role"
    )]
    Refused(String),
    /// No server of this role is registered.
    #[error("no running {0} is registered in etcd: start one with the same [etcd] settings")]
    NotRegistered(String),
}

impl From<etcd_client::Error> for EtcdError {
    fn from(error: etcd_client::Error) -> Self {
        let etcd_client::Error::GRpcStatus(status) = &error else {
            return Self::Unavailable(error.to_string());
        };
        let message = status.message().trim_start_matches("etcdserver: ").to_owned();
        match message.as_str() {
            "mvcc: database space exceeded" => Self::Full,
            "permission denied" | "invalid auth token" | "user name is empty" => Self::Refused(message),
            _ if message.starts_with("authentication failed") => Self::Refused(message),
            _ => Self::Unavailable(message),
        }
    }
}

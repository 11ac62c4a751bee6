//! Why etcd is of no use now.

/// Everything that can go wrong between a server and etcd. The message says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EtcdError {
    /// The settings cannot work.
    #[error("[etcd]: {0}")]
    Settings(String),
    /// It does not answer, or cannot decide.
    #[error("etcd is unavailable: {0}")]
    Away(String),
    /// It has no room.
    #[error("etcd is out of space: compact and defragment it, then run `etcdctl alarm disarm`")]
    Full,
    /// It does not let this user in.
    #[error(
        "etcd denied access: {0}; check `user` and `password_file` in [etcd], and the permissions of that \
         user's role"
    )]
    Refused(String),
    /// It knows no server of a role.
    #[error("no running {0} is registered in etcd: start one with the same [etcd] settings")]
    Nobody(String),
}

impl From<etcd_client::Error> for EtcdError {
    fn from(error: etcd_client::Error) -> Self {
        let etcd_client::Error::GRpcStatus(status) = &error else {
            return Self::Away(error.to_string());
        };
        let said = status.message().trim_start_matches("etcdserver: ").to_owned();
        match said.as_str() {
            "mvcc: database space exceeded" => Self::Full,
            "permission denied" | "invalid auth token" | "user name is empty" => Self::Refused(said),
            _ if said.starts_with("authentication failed") => Self::Refused(said),
            _ => Self::Away(said),
        }
    }
}

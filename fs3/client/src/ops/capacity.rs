//! Disk usage, and directory and user quotas.

use crate::cache::changes::Scope;
use crate::{Credentials, Fs3, FsError, StatFs};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;

impl Fs3 {
    /// Capacity and usage, at most a few seconds old. If the directory `id` is under a quota, the
    /// figures are those of the quota.
    pub async fn statfs(&self, id: u64) -> Result<StatFs, FsError> {
        let (shared, root) = (&self.shared, Credentials::ROOT);
        let request = |caller| StatFsRequest { caller: Some(caller), inode_id: id };
        let inode_stats = shared.meta.ask("reading file system statistics", method::STAT_FS, &root, request);
        let (reply, space) = tokio::join!(inode_stats, shared.space.get(&shared.session, self.routing()));
        Ok(StatFs::new(space, reply?))
    }

    /// Sets a quota's limits, or deletes it if `remove`. Requires root.
    pub async fn set_quota(&self, who: &Credentials, quota: Quota, remove: bool) -> Result<(), FsError> {
        let request = |caller| SetQuotaRequest { caller: Some(caller), quota: Some(quota), remove };
        self.shared.meta.delegations.invalidate_defaults(quota.inode_id);
        let _: SetQuotaReply = self
            .shared
            .meta
            .change("setting a quota", method::SET_QUOTA, (who, Scope::Unknown), request)
            .await?;
        Ok(())
    }

    /// The quotas visible to `who`: all directory quotas and the user's own. Root sees all.
    pub async fn quotas(&self, who: &Credentials) -> Result<Vec<Quota>, FsError> {
        let request = |caller| ListQuotasRequest { caller: Some(caller) };
        let reply: ListQuotasReply =
            self.shared.meta.ask("listing quotas", method::LIST_QUOTAS, who, request).await?;
        Ok(reply.quotas)
    }
}

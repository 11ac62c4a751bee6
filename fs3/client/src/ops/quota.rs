//! Directory and user quotas.

use crate::cache::changes::Scope;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::{ListQuotasReply, ListQuotasRequest, Quota, SetQuotaReply, SetQuotaRequest};
use firefly_proto::methods::meta as method;

impl Fs3 {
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

//! Extended attributes.

use crate::cache::changes::Scope;
use crate::{Credentials, Fs3, FsError};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;

impl Fs3 {
    /// Sets an extended attribute; `flags` are XATTR_CREATE 1, XATTR_REPLACE 2.
    pub async fn setxattr(
        &self,
        who: &Credentials,
        id: u64,
        name: &[u8],
        value: &[u8],
        flags: u32,
    ) -> Result<(), FsError> {
        let (meta, what) = (&self.shared.meta, "setting an extended attribute");
        let request = |caller| SetXattrRequest {
            caller: Some(caller),
            inode_id: id,
            name: name.to_vec(),
            value: value.to_vec(),
            flags,
        };
        meta.delegations.invalidate_defaults(id);
        meta.change(what, method::SET_XATTR, (who, Scope::Inodes(&[id])), request)
            .await
            .map(|XattrReply {}| ())
    }

    /// Value of an extended attribute.
    pub async fn getxattr(&self, who: &Credentials, id: u64, name: &[u8]) -> Result<Vec<u8>, FsError> {
        let request = |caller| GetXattrRequest { caller: Some(caller), inode_id: id, name: name.to_vec() };
        let reply = self.shared.meta.ask("reading an extended attribute", method::GET_XATTR, who, request);
        reply.await.map(|reply: GetXattrReply| reply.value)
    }

    /// Names of the extended attributes.
    pub async fn listxattr(&self, who: &Credentials, id: u64) -> Result<Vec<Vec<u8>>, FsError> {
        let request = |caller| ListXattrRequest { caller: Some(caller), inode_id: id };
        let reply = self.shared.meta.ask("listing extended attributes", method::LIST_XATTR, who, request);
        reply.await.map(|reply: ListXattrReply| reply.names)
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, who: &Credentials, id: u64, name: &[u8]) -> Result<(), FsError> {
        let (meta, what) = (&self.shared.meta, "removing an extended attribute");
        let request = |caller| RemoveXattrRequest { caller: Some(caller), inode_id: id, name: name.to_vec() };
        meta.delegations.invalidate_defaults(id);
        meta.change(what, method::REMOVE_XATTR, (who, Scope::Inodes(&[id])), request)
            .await
            .map(|XattrReply {}| ())
    }
}

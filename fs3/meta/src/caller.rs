//! Who asks: the part of every request that the door looks at first.

use crate::error::MetaError;
use crate::limits::{MAX_CHANNELS, MAX_GROUPS};
use crate::perm::Cred;
use firefly_proto::{meta as wire, meta_compat};
use firefly_types::ClientId;
use firefly_types::key::VerifiedKey;
use std::sync::Arc;

/// A caller that the door has looked at.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Caller {
    pub(crate) client: ClientId,
    pub(crate) epoch: u64,
    pub(crate) channel: u32,
    pub(crate) sequence: u64,
    pub(crate) cred: Cred,
    /// The job and which attempt at it, if the client belongs to one.
    pub(crate) attempt: Option<(u64, u32)>,
    /// The newest fence of job attempts that it has handled. 0: it serves no attempts.
    pub(crate) fence_serial: u64,
}

impl Caller {
    /// Looks at what a request says about its sender.
    pub(crate) fn from_wire(
        caller: Option<wire::Caller>,
        key: Option<&Arc<VerifiedKey>>,
    ) -> Result<Self, MetaError> {
        let bad = |why: String| MetaError::Invalid(format!("invalid caller in the request: {why}"));
        let caller = caller.ok_or_else(|| bad("absent".into()))?;
        if caller.client_id == 0 || caller.session_epoch == 0 {
            return Err(bad("the client id and session epoch must be above 0; open a session first".into()));
        }
        if !meta_compat::is_supported_client(&caller) {
            let why = "the metadata server cannot serve this client, because it is older than 0.5.0 or was started \
                       before `ff upgrade finish`; upgrade Firefly on this machine and mount the file system again";
            return Err(MetaError::Unsupported(why.into()));
        }
        if caller.session_epoch == u64::MAX {
            return Err(bad("the session epoch is out of range".into()));
        }
        if caller.channel >= MAX_CHANNELS {
            return Err(bad(format!("channel {}, the limit is {MAX_CHANNELS}", caller.channel)));
        }
        if caller.groups.len() > MAX_GROUPS {
            return Err(bad(format!("{} groups, the limit is {MAX_GROUPS}", caller.groups.len())));
        }
        if caller.uid == u32::MAX || caller.gid == u32::MAX {
            return Err(bad("4294967295 is not a valid user or group id".into()));
        }
        // Sessions, locks and fencing are kept by client and by job.
        if let Some(key) = key.filter(|key| !key.grant.owns(ClientId(caller.client_id)) || caller.job_id != 0)
        {
            let message = format!("the request's client or job does not belong to key {}", key.grant.id);
            return Err(MetaError::KeyDenied(message));
        }
        Ok(Self {
            client: ClientId(caller.client_id),
            epoch: caller.session_epoch,
            channel: caller.channel,
            sequence: caller.sequence,
            cred: Cred::new(caller.uid, caller.gid, caller.groups, key.cloned()),
            attempt: (caller.job_id != 0).then_some((caller.job_id, caller.attempt_epoch)),
            fence_serial: caller.fence_serial,
        })
    }

    /// A change needs a number by which a retry is known.
    pub(crate) fn need_sequence(&self) -> Result<(), MetaError> {
        if self.sequence == 0 {
            return Err(MetaError::Invalid(
                "a mutating request needs a sequence number of 1 or higher".into(),
            ));
        }
        Ok(())
    }
}

//! The open file's side of a deferred create: it passes the contents to the journal, and applies the result.

use super::state::{DirtyAttrs, State};
use crate::delegation::LossHandler;
use crate::delegation::fence::Fenced;
use crate::delegation::new_file::{Lifecycle, NewFile, PendingCreate};
use crate::inode::OpenInode;
use crate::lease::Lease;
use crate::shared::Shared;
use crate::{Credentials, FsError, SetAttr};
use firefly_proto::meta::{Inode, StagedData};
use firefly_types::ErrorKind;
use firefly_types::costs::{Cost, count};
use futures::future::BoxFuture;
use std::collections::HashSet;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A file whose create is pending buffers this much before it needs its chains.
const MAX_PENDING_BYTES: u64 = 1 << 20;

impl State {
    /// Whether a write that is too large to be inline may stay in the buffer until the file is closed. Then no write
    /// waits for the create's commit.
    pub(crate) fn waits_for_create(&mut self, offset: u64, end: u64) -> bool {
        let may_wait = self.lifecycle.is_pending() && offset <= self.length() && end <= MAX_PENDING_BYTES;
        self.goes_to_chains |= may_wait && matches!(self.lifecycle, Lifecycle::Local(_));
        may_wait && self.goes_to_chains
    }

    /// The file's data, if they are one extent of one chunk.
    fn stageable_data(&self) -> Option<&[u8]> {
        let (_, data) = self.chunks.get(&0).filter(|_| self.goes_to_chains)?.dirty.iter().next()?;
        (data.len() as u64 == self.length()).then_some(data)
    }
}

impl NewFile for OpenInode {
    fn begin_create(&self, enqueue: impl FnOnce() -> PendingCreate) {
        let mut state = self.state();
        (state.lifecycle, state.lease) = (Lifecycle::Local(Arc::new(enqueue())), Lease::unlimited());
    }

    fn commit_create(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async { if self.has_pending_create() { self.publish().await } else { Ok(()) } })
    }

    fn edit_attributes(&self, version: u64, edit: impl FnOnce() -> Option<Inode>) -> Option<Inode> {
        let mut state = self.state();
        let is_clean = !state.has_dirty() && state.attr.version == version;
        is_clean.then(edit)?.inspect(|attr| state.set_attr(attr))
    }
}

impl LossHandler for Shared {
    fn discard_dependent_writes(
        &self,
        position: u64,
        changed: &HashSet<u64>,
        fenced: &HashSet<Fenced>,
        loss: &str,
    ) {
        self.loss_listener.get().into_iter().for_each(|report| report(fenced, loss));
        let is_fenced = |writer: &Fenced| *writer == Fenced::NO_SESSION || fenced.contains(writer);
        for file in self.all_open() {
            if changed.contains(&file.id) {
                // The next reply replaces attributes that only this client has.
                file.state().attr.version = 0;
            }
            let can_depend = changed.contains(&file.id) || file.state().barrier_writers.iter().any(is_fenced);
            if can_depend && file.state().barrier > position {
                let message = format!("{loss}; later writes to this file are lost too");
                file.discard_writes(None, FsError::invalid(ErrorKind::Internal, message));
            }
        }
    }
}

impl OpenInode {
    pub(crate) fn has_pending_create(&self) -> bool {
        self.state().lifecycle.is_pending()
    }

    /// Flushes the file if its create is pending.
    pub(crate) async fn flush_create(&self) -> Result<(), FsError> {
        if self.has_pending_create() { self.flush().await } else { Ok(()) }
    }

    /// Adds a change of attributes to the pending create, unless that has been sent.
    pub(crate) fn amend_create(&self, who: &Credentials, change: &SetAttr) -> Option<Inode> {
        let (delegations, mut state) = (&self.shared.meta.delegations, self.state());
        let (pending, file) = (state.lifecycle.pending()?, (state.attr.clone(), state.length()));
        let (attr, mtime) = delegations.amend_create(pending, who, file, change, state.next_ctime())?;
        (state.attr, state.dirty_mtime) = (attr, mtime.or(state.dirty_mtime));
        Some(state.view())
    }

    /// Takes the file from [`Lifecycle::InJournal`] to [`Lifecycle::Committed`]. The caller holds `publishing`.
    pub(crate) async fn finish_create(
        &self,
        pending: &PendingCreate,
        mut dirty: DirtyAttrs,
        may_stage: bool,
    ) -> Result<(), FsError> {
        let sent = self.shared.leases.stamp();
        let is_staged = match self.send_create(pending, &mut dirty, may_stage).await {
            Ok((attr, is_staged)) => {
                self.published(Some(&attr), &dirty, sent)?;
                self.shared.meta.cache.insert_created(attr);
                is_staged
            }
            Err(error) => self.create_failed(pending, error).await.map(|()| false)?,
        };
        self.end_create(pending, is_staged.then_some(dirty.serial));
        Ok(())
    }

    /// Commits the create, with the file's contents if they are inline or `may_stage` lets them be staged. Also returns
    /// whether the file has got staged contents. `AlreadyExists` may mean that an earlier call has committed it.
    async fn send_create(
        &self,
        pending: &PendingCreate,
        dirty: &mut DirtyAttrs,
        may_stage: bool,
    ) -> Result<(Inode, bool), FsError> {
        let delegations = &self.shared.meta.delegations;
        let hurry = (!self.is_flushing_in_background()).then(|| delegations.journal().hurry());
        let (sender, created) = oneshot::channel();
        let (closed, has_data) = {
            let state = self.state();
            // Data must not overtake a change that the program made before it wrote them.
            let is_in_order = state.barrier <= pending.position;
            dirty.small.take_if(|_| !is_in_order);
            let closed = delegations.close_create((pending.position, sender), |request| {
                (request.mtime, request.ctime, request.small) =
                    (state.dirty_mtime, state.ctime(), dirty.small());
            });
            (closed, is_in_order && dirty.small.is_none() && state.has_unsent())
        };
        let Some(mut closed) = closed else {
            delegations.journal().wait_for(pending.position + 1).await?;
            return Err(FsError::invalid(ErrorKind::AlreadyExists, "the metadata server did not accept it"));
        };
        if may_stage && has_data {
            if hurry.is_none() {
                // The program's `close` returns before the data are copied and sent.
                tokio::task::yield_now().await;
            }
            closed.staged = self.stage().await;
        }
        let staged = closed.staged;
        closed.send();
        let stopped = || {
            FsError::invalid(ErrorKind::Cancelled, "cannot commit a deferred create: the client has stopped")
        };
        let attr = created.await.unwrap_or_else(|_| Err(stopped()))?;
        if dirty.small.take_if(|_| !attr.is_small).is_some() {
            self.state().goes_to_chains = true;
        }
        let is_staged = staged.is_some_and(|staged| staged.data_id == attr.data_id);
        Ok((attr, is_staged))
    }

    /// Makes the buffered data durable in a slot, if one and memory are available. `None`: they must follow the create.
    async fn stage(&self) -> Option<StagedData> {
        let (Shared { io, staging, .. }, chunk_bytes) = (&*self.shared, self.state().layout.chunk_bytes());
        // Otherwise the journal would wait for a permit in vain.
        self.state().stageable_data()?;
        let prepare = || {
            let mut state = self.state();
            state.stageable_data()?;
            let dirty = &mut state.chunks.get_mut(&0)?.dirty;
            dirty.freeze();
            let payload = dirty.payload(0).or_else(|| {
                let data = state.stageable_data()?;
                let mut payload = io.net().pool().try_alloc(data.len())?;
                count(Cost::CopiedByte, data.len());
                payload.copy_from_slice(data);
                Some(payload.freeze())
            })?;
            Some((staging.take()?, payload))
        };
        staging.upload(io, chunk_bytes, prepare).await
    }

    /// Handles a failure of the deferred create. `Ok`: the file exists, because an earlier request got through.
    ///
    /// A refusal is final. Creating the file later, when the name is free again, would let two exclusive creates succeed.
    async fn create_failed(&self, pending: &PendingCreate, error: FsError) -> Result<(), FsError> {
        use ErrorKind::*;
        if !matches!(
            error.kind(),
            AlreadyExists
                | InvalidArgument
                | NotFound
                | AccessDenied
                | PermissionDenied
                | QuotaExceeded
                | NoSpace
        ) {
            return Err(error);
        }
        match self.shared.meta.fetch_attr(self.id).await {
            Ok(attr) => {
                self.learn(&attr);
                return Ok(());
            }
            Err(missing) if missing.kind() == NotFound => {}
            Err(other) => return Err(other),
        }
        // Errors other than a lack of quota or space would make no sense from `write` or `close`.
        let kind = if matches!(error.kind(), QuotaExceeded | NoSpace) { error.kind() } else { Internal };
        let name = String::from_utf8_lossy(&pending.name);
        let lost = FsError::invalid(
            kind,
            format!("the deferred create of {name:?} failed, and its data are lost: {error}"),
        );
        self.end_create(pending, None);
        self.discard_writes(None, lost.clone());
        Err(lost)
    }

    /// Enters [`Lifecycle::Committed`]. `staged`: the create has committed the write buffer as of this serial.
    fn end_create(&self, pending: &PendingCreate, staged: Option<u64>) {
        let mut state = self.state();
        // Not earlier: reads use only the buffer while the create is pending.
        if staged == Some(state.dirty_serial) {
            self.shared.budget.give(state.drop_unsent());
        }
        state.lifecycle = Lifecycle::Committed;
        state.lease.end_unlimited();
        drop(state);
        self.shared.meta.delegations.end_create(self.id, pending);
    }
}

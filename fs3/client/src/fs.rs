//! The file system at inode level: what the mount calls.

use crate::cache::Slot;
use crate::cache::changes::Scope;
use crate::connection::reply_inode;
use crate::data::route::Route;
use crate::delegation::{Delegations, Intent};
use crate::file::File;
use crate::hold::Hold;
use crate::lease::{Cache, LeaseView, ReplyKind, RequestStamp};
use crate::options::ClientOptions;
use crate::request::{
    NewNode, OpenMode, SetAttr, SetTime, check_name, rename_request, setattr_request, shown,
};
use crate::routing::{RoutingCache, open_session};
use crate::shared::Shared;
use crate::snapshot::is_read_only;
use crate::stats::{ClientStats, Stats};
use crate::transport::{self, Transport};
use crate::write_buffer::WriteBuffer;
use crate::{Credentials, FsError, watch};
use firefly_net::BufMut;
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Inode number of the root directory.
pub const ROOT: u64 = 1;

/// Longest wait for the server to look through a directory that is removed with everything in it: some seconds for ten
/// million names.
const LOOKS_THROUGH: Duration = Duration::from_secs(25);

/// A connected client.
pub struct Fs3 {
    pub(crate) shared: Arc<Shared>,
    pub(crate) pins: crate::pins::Pins,
}

/// A page of a directory.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// Entries without "." and "..".
    pub entries: Vec<Entry>,
    /// No more pages.
    pub end: bool,
    /// Inode of the parent directory.
    pub parent: u64,
}

/// Target of a symbolic link.
pub fn symlink_target(inode: &Inode) -> &[u8] {
    if inode.symlink_target.is_empty() { inode.symlink.as_bytes() } else { &inode.symlink_target }
}

impl Fs3 {
    /// Connects: waits for a routing table and opens a session.
    pub fn connect(options: ClientOptions) -> BoxFuture<'static, Result<Arc<Self>, FsError>> {
        Box::pin(async move {
            let net = transport::connect(&options)?;
            Self::connect_through(net, options).await
        })
    }

    /// As [`Fs3::connect`], in a world that may be another one.
    pub fn connect_through(
        net: Arc<dyn Transport>,
        options: ClientOptions,
    ) -> BoxFuture<'static, Result<Arc<Self>, FsError>> {
        // Boxed here, so that the compiler makes the client's code in this crate: whoever calls may be optimised less.
        Box::pin(Self::begin(net, options))
    }

    async fn begin(net: Arc<dyn Transport>, options: ClientOptions) -> Result<Arc<Self>, FsError> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let stats = Arc::new(Stats::default());
        let manager = net.manager();
        let routing = RoutingCache::start(manager.clone(), stats.clone(), stop.clone()).await?;
        let session =
            open_session(manager, &routing, &options.description, options.attempt, stop.clone()).await?;
        if !session.cluster_id.is_empty() && session.cluster_id != options.identity.cluster.to_string() {
            return Err(FsError::invalid(
                ErrorKind::Unauthenticated,
                format!(
                    "the manager at {} belongs to cluster {}, but this client belongs to cluster \
                     {}; check the manager address",
                    options.manager, session.cluster_id, options.identity.cluster
                ),
            ));
        }
        let every = options.publish_every;
        guard.disarm();
        fs3_chunks::witness::spawn(&*net, &routing, &session, false, &stop);
        let shared = Shared::new(options, net, routing, session, stats, stop.clone());
        let received = watch::begin(&shared).await?;
        tokio::spawn(watch::run(Arc::downgrade(&shared), received, shared.listens.clone()));
        tokio::spawn(Shared::publish_periodically(Arc::downgrade(&shared), every, stop));
        Ok(Arc::new(Self { shared, pins: Default::default() }))
    }

    /// Flushes what waits and ends the session. Handles that are still open fail afterwards.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), FsError>> {
        Box::pin(async move {
            let flushed = self.shared.flush_everything().await;
            self.shared.settle_metadata().await;
            self.shared.locks.leave().await;
            self.shared.listens.cancel();
            self.shared.leases.leave(&self.shared.meta.connection).await;
            self.shared.stop.cancel();
            self.shared.session.close().await;
            flushed.and(self.delegations().fence().sync())
        })
    }

    /// Sends and publishes everything that any file of this client holds back.
    pub async fn sync(&self) -> Result<(), FsError> {
        self.shared.flush_everything().await?;
        self.delegations().fence().sync()
    }

    /// Memory for `len` bytes to be written with [`File::write_buf`], once the client has room for them:
    /// fill it and freeze it.
    pub async fn buffer(&self, len: usize) -> BufMut {
        self.shared.io.net().pool().alloc(len).await
    }

    /// Memory for the data of a buffered write ([`Source::Owned`](crate::Source::Owned)), if some is free now.
    pub fn write_buffer(&self) -> Option<WriteBuffer> {
        self.shared.write_buffers.take()
    }

    /// Sets how long calls wait for an unavailable cluster before they fail. The default is 30 s, and [`Duration::MAX`]
    /// waits without a limit.
    pub fn set_timeout(&self, timeout: Duration) {
        self.shared.stats.waits.set_timeout(timeout);
    }

    /// The call that has waited longest for the cluster, if any is waiting.
    pub fn longest_wait(&self) -> Option<crate::Wait> {
        self.shared.stats.waits.longest()
    }

    /// Whether the metadata server has responded within the last few seconds.
    pub fn is_connected(&self) -> bool {
        self.shared.leases.is_active()
    }

    /// How often the server may have proceeded without this client.
    pub fn expiries(&self) -> u64 {
        self.shared.leases.expiries()
    }

    /// Waits for [`Fs3::is_connected`], up to the timeout.
    pub async fn wait_connected(&self) -> Result<(), FsError> {
        self.shared.wait_active().await
    }

    /// Counters since the connection.
    pub fn stats(&self) -> ClientStats {
        self.shared.stats.snapshot(self.shared.budget.in_use() as u64)
    }

    fn delegations(&self) -> &Arc<Delegations> {
        &self.shared.meta.delegations
    }

    /// The routing table's cache.
    pub fn routing(&self) -> &RoutingCache {
        self.shared.io.routing()
    }

    /// Our id in the cluster.
    pub fn client_id(&self) -> u64 {
        self.shared.session.client_id
    }

    /// To be called before a question whose answer the caller keeps: see [`Fs3::leases`].
    pub fn asking(&self) -> RequestStamp {
        self.shared.leases.stamp()
    }

    /// For how long answers may be believed. No recall ends while this is held.
    pub fn leases(&self) -> LeaseView<'_> {
        self.shared.leases.view()
    }

    /// From now on `cache` hears of every recall.
    pub fn set_cache(&self, cache: Arc<dyn Cache>) {
        self.shared.leases.set_cache(cache);
    }

    /// Attributes that a server sent, as this client sees them: with what has been written to the
    /// file here and is not published yet.
    pub fn as_seen(&self, attr: Inode) -> Inode {
        match self.shared.find(attr.inode_id).filter(|open| open.is_same(&attr)) {
            Some(open) => {
                open.learn(&attr);
                Inode { lease_ms: attr.lease_ms, ..open.state().view() }
            }
            None => attr,
        }
    }

    /// Lets this client acknowledge namespace changes in busy directories itself, and commit them a few milliseconds
    /// later. Other clients still see each change at once. They are durable after [`Fs3::sync_directories`],
    /// [`Fs3::sync`] or [`Fs3::shutdown`], so call one of these before the process exits.
    pub fn defer_changes(&self) {
        self.delegations().defer_changes();
    }

    /// The deferred changes and closed files that a crash of this client would lose, although their calls have returned.
    pub fn uncommitted_changes(&self) -> usize {
        self.delegations().journal().pending() as usize + self.shared.background_flushes.count()
    }

    /// Limits the memory for cached attributes, directory listings and inline data, and empties that cache. The default
    /// is 128 MiB.
    pub fn set_metadata_cache_bytes(&self, bytes: usize) {
        self.shared.meta.cache.set_limit(bytes);
    }

    /// Changes attributes.
    pub fn setattr<'a>(
        &'a self,
        who: &'a Credentials,
        id: u64,
        change: &'a SetAttr,
    ) -> BoxFuture<'a, Result<Inode, FsError>> {
        Box::pin(async move {
            if let Some(attr) = self.setattr_locally(who, id, change) {
                return Ok(attr);
            }
            let what = format!("setting attributes of inode {id}");
            let Some(length) = change.length else {
                let open = self.shared.find(id);
                if let Some(open) = open.as_ref().filter(|open| open.has_pending_create()) {
                    let hurry = self.delegations().journal().hurry();
                    open.flush_create().await?;
                    drop(hurry);
                    if let Some(attr) = self.setattr_locally(who, id, change) {
                        return Ok(attr);
                    }
                }
                // A time that a write has left, and that is on its way to the server, must not come after this one.
                let _one = match &open {
                    Some(open) if change.mtime.is_some() => Some(open.publishing.lock().await),
                    _ => None,
                };
                let attr = self.send_setattr(&what, who, id, change, None).await?;
                if let Some(open) = &open {
                    if change.mtime.is_some() {
                        open.state().mtime_set(attr.mtime);
                    }
                    open.learn(&attr);
                    return Ok(open.state().view());
                }
                return Ok(attr);
            };
            let start = self.shared.find(id).filter(|_| change.opened).map(|open| open.write_start());
            // Other nodes store their mapped pages only for a writer. Stored later, those would undo the truncation.
            let _writer = match change.opened {
                true => None,
                false => Some(self.open(who, id, OpenMode { write: true, ..OpenMode::default() }).await?),
            };
            let known = self.getattr(id).await?;
            if known.kind() == InodeKind::Directory {
                return Err(FsError::invalid(
                    ErrorKind::IsDirectory,
                    format!("cannot truncate inode {id}: it is a directory"),
                ));
            }
            let open = self.shared.opened(&known)?;
            if (1..known.length).contains(&length) && !known.is_small {
                // The server removes the end from every chain. Waiting there would occupy one of this client's lanes.
                open.wait_for_chains(0..u64::MAX, Route::Direct).await?;
            }
            let _alone = open.lock_exclusively().await?;
            open.flush().await?;
            let most = open.state().layout.max_length();
            if length > most {
                return Err(FsError::invalid(
                    ErrorKind::TooLarge,
                    format!("file too large: the maximum size for this layout is {most} bytes"),
                ));
            }
            let mut change = change.clone();
            change.mtime.get_or_insert(SetTime::Now);
            let asked = self.asking();
            // The request may wait through an outage, so the server must check for a fence.
            let mut version = start.map(|_| open.state().attr.truncate_version);
            if start.is_some_and(|start| open.is_fenced_since(start)) {
                return Err(open.lost_writes_error());
            }
            let attr = loop {
                match open.quietly(self.send_setattr(&what, who, id, &change, version)).await {
                    Err(error) if error.kind() == ErrorKind::Busy && version.take().is_some() => {
                        if start.is_some_and(|start| open.has_expired_since(start)) {
                            return Err(open.lost_writes_error());
                        }
                    }
                    result => break result?,
                }
            };
            open.reset(&attr);
            open.told(&attr, asked, ReplyKind::Writable);
            // What others here were told of the file before is old, and nobody may know better soon.
            self.shared.leases.recall(id);
            Ok(Inode { lease_ms: attr.lease_ms, ..open.state().view() })
        })
    }

    fn setattr_locally(&self, who: &Credentials, id: u64, change: &SetAttr) -> Option<Inode> {
        match self.shared.find(id) {
            Some(open) if open.has_pending_create() => open.amend_create(who, change),
            open => self.delegations().setattr_locally(who, id, open.as_deref(), change),
        }
    }

    async fn send_setattr(
        &self,
        what: &str,
        who: &Credentials,
        id: u64,
        change: &SetAttr,
        if_truncate_version: Option<u64>,
    ) -> Result<Inode, FsError> {
        let request = |caller| SetAttrRequest { if_truncate_version, ..setattr_request(caller, id, change) };
        let reply: InodeReply =
            self.shared.meta.change(what, method::SET_ATTR, (who, Scope::Inodes(&[id])), request).await?;
        reply_inode(what, reply.inode)
    }

    async fn send_create(
        &self,
        who: &Credentials,
        parent: u64,
        name: &[u8],
        node: &NewNode,
        exclusive: bool,
        open: OpenMode,
    ) -> Result<CreateReply, FsError> {
        check_name(name)?;
        let what = format!("creating {:?}", shown(name));
        let names = [(parent, name)];
        let scope =
            if open.truncate && !exclusive { Scope::Names(&names) } else { Scope::NewName(names[0], None) };
        let request = |caller| CreateRequest {
            caller: Some(caller),
            parent,
            name: name.to_vec(),
            kind: node.kind.into(),
            mode: node.mode & !who.umask,
            asked_mode: Some(node.mode),
            symlink: String::from_utf8(node.symlink.clone()).unwrap_or_default(),
            symlink_target: node.symlink.clone(),
            rdev: node.rdev,
            exclusive,
            open_write: open.write,
            open_read: open.read && !open.write,
            truncate: open.truncate,
        };
        self.shared.meta.change(&what, method::CREATE, (who, scope), request).await
    }

    /// Makes an inode of any kind; fails if the name exists.
    pub fn make<'a>(
        &'a self,
        who: &'a Credentials,
        parent: u64,
        name: &'a [u8],
        node: &'a NewNode,
    ) -> BoxFuture<'a, Result<Inode, FsError>> {
        Box::pin(async move {
            let locally = || self.delegations().make_locally(who, (parent, name), node);
            if let Some(attr) = self.delegations().defer((parent, &[name]), Intent::Create, locally).await {
                return Ok(attr);
            }
            let reply = self.send_create(who, parent, name, node, true, OpenMode::default()).await?;
            reply_inode("creating", reply.inode)
        })
    }

    /// Makes a directory.
    pub async fn mkdir(
        &self,
        who: &Credentials,
        parent: u64,
        name: &[u8],
        mode: u32,
    ) -> Result<Inode, FsError> {
        let node = NewNode { kind: InodeKind::Directory, mode, ..NewNode::default() };
        self.make(who, parent, name, &node).await
    }

    /// Makes a symbolic link to `target`.
    pub async fn symlink(
        &self,
        who: &Credentials,
        parent: u64,
        name: &[u8],
        target: &[u8],
    ) -> Result<Inode, FsError> {
        let node = NewNode { kind: InodeKind::Symlink, mode: 0o777, symlink: target.to_vec(), rdev: 0 };
        self.make(who, parent, name, &node).await
    }

    /// Opens a file for reading and perhaps writing, making it if it does not exist.
    pub fn create<'a>(
        &'a self,
        who: &'a Credentials,
        parent: u64,
        name: &'a [u8],
        mode: u32,
        exclusive: bool,
        open: OpenMode,
    ) -> BoxFuture<'a, Result<(Inode, File), FsError>> {
        Box::pin(async move {
            let locally = || self.create_locally(who, (parent, name), (mode, exclusive), open);
            if let Some(created) = self.delegations().defer((parent, &[name]), Intent::Create, locally).await
            {
                return Ok(created);
            }
            let node = NewNode { kind: InodeKind::File, mode, ..NewNode::default() };
            let asked = self.asking();
            // A session also for reading: a file that is removed meanwhile stays readable.
            let wanted = OpenMode { read: true, ..open };
            let reply = self.send_create(who, parent, name, &node, exclusive, wanted).await?;
            let attr = reply_inode("creating", reply.inode)?;
            if attr.kind() != InodeKind::File {
                let kind = match attr.kind() {
                    InodeKind::Directory => ErrorKind::IsDirectory,
                    _ => ErrorKind::AlreadyExists,
                };
                return Err(FsError::invalid(
                    kind,
                    format!("{:?} exists and is not a regular file", shown(name)),
                ));
            }
            let file = File::new(self.shared.opened(&attr)?, Hold::Session(reply.session), open.write);
            file.inode.told(&attr, asked, ReplyKind::of_open(open.write));
            Ok((Inode { lease_ms: attr.lease_ms, ..file.attributes() }, file))
        })
    }

    /// As [`Fs3::create`] for a new file, if that needs no request. The meta server hears of it when the file is closed
    /// or synced. `None`: it is to be made by [`Fs3::create`].
    pub fn create_missing(
        &self,
        who: &Credentials,
        parent: u64,
        name: &[u8],
        mode: u32,
        open: OpenMode,
    ) -> Option<(Inode, File)> {
        let created = self.create_locally(who, (parent, name), (mode, false), open);
        self.count_unless(created.is_some(), parent, Intent::Create);
        created
    }

    fn create_locally(
        &self,
        who: &Credentials,
        name: (u64, &[u8]),
        mode: (u32, bool),
        open: OpenMode,
    ) -> Option<(Inode, File)> {
        let handle = |inode, session| File::new(inode, Hold::Session(session), open.write);
        self.delegations().create_locally(who, name, mode, |attr| self.shared.opened(attr).ok(), handle)
    }

    /// Counts a change towards a delegation, unless the request that follows will.
    fn count_unless(&self, is_deferred: bool, dir: u64, intent: Intent) {
        if !is_deferred && !self.delegations().defers_changes() {
            self.delegations().count(dir, intent);
        }
    }

    /// As [`Fs3::open`], if that needs no request: the file is cached, or a writer has just closed it.
    pub fn open_cached(&self, who: &Credentials, id: u64, mode: OpenMode) -> Option<(Inode, File)> {
        if mode.write || mode.truncate {
            return self.reopen(who, id, mode);
        }
        let (shared, asked) = (&self.shared, self.asking());
        let rights = if mode.execute { Credentials::EXECUTE } else { Credentials::READ };
        let (attr, open) = shared.meta.cache.open(who, id, rights)?;
        let file = File::new(shared.opened(&attr).ok()?, Hold::Lease { _open: open }, false);
        file.inode.told(&attr, asked, ReplyKind::Stat);
        if shared.leases.is_recalled(id, asked) {
            return None;
        }
        shared.readers.add(id, &file.hold);
        Some((Inode { lease_ms: attr.lease_ms, ..file.attributes() }, file))
    }

    /// Continues a write session whose close is deferred, as if its handle had stayed open.
    fn reopen(&self, who: &Credentials, id: u64, mode: OpenMode) -> Option<(Inode, File)> {
        // Only the server can check other users' permissions and issue tickets.
        if mode.truncate || mode.execute || who.uid != 0 || self.grant().is_some() {
            return None;
        }
        let inode = self.shared.find(id).filter(|inode| inode.may_buffer())?;
        let file = File::new(inode, Hold::Session(self.shared.meta.deferred_closes.reuse(id)?), true);
        Some((Inode { lease_ms: 0, shared: false, ..file.attributes() }, file))
    }

    /// Opens a file; its attributes are as fresh as the moment of opening.
    pub async fn open(&self, who: &Credentials, id: u64, mode: OpenMode) -> Result<(Inode, File), FsError> {
        match self.open_cached(who, id, mode) {
            Some(opened) => Ok(opened),
            None => self.open_on_server(who, id, mode).await,
        }
    }

    /// As [`Fs3::open`], always with a request. The server then keeps the file for a few seconds, even if it is closed
    /// and removed.
    pub fn open_on_server<'a>(
        &'a self,
        who: &'a Credentials,
        id: u64,
        mode: OpenMode,
    ) -> BoxFuture<'a, Result<(Inode, File), FsError>> {
        Box::pin(async move {
            let what = format!("opening inode {id}");
            let brief = !mode.write && !mode.truncate;
            self.shared.meta.cache.end_privacy(id);
            let (ids, stamp) = ([id], self.shared.meta.cache.stamp());
            let scope = if brief { Scope::Nothing } else { Scope::Inodes(&ids) };
            let send = || {
                self.shared.meta.change::<_, OpenReply>(&what, method::OPEN, (who, scope), |caller| {
                    OpenRequest {
                        caller: Some(caller),
                        inode_id: id,
                        write: mode.write,
                        truncate: mode.truncate,
                        read: mode.read,
                        execute: mode.execute,
                        brief,
                    }
                })
            };
            let (asked, open) = (self.asking(), self.shared.find(id));
            if let (true, Some(open)) = (mode.truncate, &open) {
                // The file gets new data: nothing of ours may land between. Until it has, others here see what they wrote.
                let _alone = open.lock_exclusively().await?;
                if let Err(error) = open.flush().await {
                    crate::cancel::check()?;
                    tracing::debug!(inode = id, %error, "cannot flush buffered writes; they are about to be discarded");
                }
                if open.has_pending_create() {
                    open.publish().await?;
                }
                let _one = open.publishing.lock().await;
                let reply = open.quietly(send()).await?;
                let attr = reply_inode(&what, reply.inode)?;
                open.reset(&attr);
                open.told(&attr, asked, ReplyKind::Writable);
                return Ok((attr, File::new(open.clone(), Hold::Session(reply.session), mode.write)));
            }
            let reply = send().await?;
            let attr = reply_inode(&what, reply.inode)?;
            let hold = if brief && reply.session == 0 { Hold::Brief } else { Hold::Session(reply.session) };
            let file = File::new(self.shared.opened(&attr)?, hold, mode.write);
            file.inode.told(&attr, asked, ReplyKind::of_open(mode.write || mode.truncate));
            file.inode.reopens.fetch_add(usize::from(mode.write && !mode.truncate), Ordering::Relaxed);
            if brief {
                self.shared.meta.cache.insert(&attr, stamp);
                self.shared.readers.add(id, &file.hold);
            }
            Ok((Inode { lease_ms: attr.lease_ms, shared: attr.shared, ..file.attributes() }, file))
        })
    }

    /// Another name for a file.
    pub async fn link(&self, who: &Credentials, id: u64, parent: u64, name: &[u8]) -> Result<Inode, FsError> {
        check_name(name)?;
        let what = format!("linking inode {id} as {:?}", shown(name));
        self.shared.finish_background_flushes(Some(id)).await?;
        let request =
            |caller| LinkRequest { caller: Some(caller), inode_id: id, parent, name: name.to_vec() };
        let scope = Scope::NewName((parent, name), Some(id));
        let reply: InodeReply = self.shared.meta.change(&what, method::LINK, (who, scope), request).await?;
        Ok(self.as_seen(reply_inode(&what, reply.inode)?))
    }

    /// Removes a name of something that is no directory, where the caller knows that it is there and may be removed: the
    /// kernel does. False: it is to be removed by [`Fs3::unlink`], which waits for the server.
    pub fn unlink_seen(&self, parent: u64, name: &[u8]) -> bool {
        let is_removed =
            self.delegations().unlink_locally(&Credentials::ROOT, (parent, name), false).is_some();
        self.count_unless(is_removed, parent, Intent::Remove);
        is_removed
    }

    /// A program reads the file `attr`: within a second or two it gets a new access time, if it is due by the rules of
    /// `relatime`.
    pub fn accessed(&self, attr: &Inode) {
        if !is_read_only(attr.inode_id) {
            self.shared.atimes.record(attr);
        }
    }

    /// Waits until every name that was removed is gone durably.
    pub async fn sync_names(&self) {
        while self.delegations().flush().await.is_err() {}
    }

    /// Makes all namespace changes durable, and the data of files that were closed without waiting. Fails once for
    /// those that were lost since the last call. That ends the refusal of changes which follows a loss.
    pub async fn sync_directories(&self) -> Result<(), FsError> {
        self.delegations().flush().await?;
        self.shared.finish_background_flushes(None).await?;
        self.delegations().fence().sync()
    }

    /// As [`Fs3::sync`], but a loss stays to be reported, and changes stay refused.
    pub async fn check_committed(&self) -> Result<(), FsError> {
        self.shared.finish_background_flushes(None).await?;
        self.shared.flush_everything().await?;
        self.delegations().fence().unsynced()
    }

    /// Removes a directory with everything in it, in one step as far as its name goes; the room comes back later. Returns how
    /// many names it had.
    pub async fn remove_tree(&self, who: &Credentials, parent: u64, name: &[u8]) -> Result<u64, FsError> {
        check_name(name)?;
        self.check_writable_entry(who, parent, name).await?;
        let what = format!("removing {:?} recursively", shown(name));
        let request = |caller| RemoveTreeRequest { caller: Some(caller), parent, name: name.to_vec() };
        let reply: RemoveTreeReply = self
            .shared
            .meta
            .change_within(LOOKS_THROUGH, &what, method::REMOVE_TREE, (who, Scope::Unknown), request)
            .await?;
        Ok(reply.removed)
    }

    /// Removes a name: of a directory if `directory`, of anything else if not.
    pub fn unlink<'a>(
        &'a self,
        who: &'a Credentials,
        parent: u64,
        name: &'a [u8],
        directory: bool,
    ) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async move {
            check_name(name)?;
            self.check_writable_entry(who, parent, name).await?;
            if directory {
                self.delegations().count_removal();
            }
            let locally = || self.delegations().unlink_locally(who, (parent, name), directory);
            if self.delegations().defer((parent, &[name]), Intent::Remove, locally).await.is_some() {
                return Ok(());
            }
            let what = format!("removing {:?}", shown(name));
            let request =
                |caller| UnlinkRequest { caller: Some(caller), parent, name: name.to_vec(), directory };
            let scope = Scope::Names(&[(parent, name)]);
            let UnlinkReply {} =
                self.shared.meta.change(&what, method::UNLINK, (who, scope), request).await?;
            Ok(())
        })
    }

    /// Renames; `flags` are those of renameat2: NOREPLACE 1, EXCHANGE 2.
    pub fn rename<'a>(
        &'a self,
        who: &'a Credentials,
        (parent, name): (u64, &'a [u8]),
        (new_parent, new_name): (u64, &'a [u8]),
        flags: u32,
    ) -> BoxFuture<'a, Result<(), FsError>> {
        Box::pin(async move {
            check_name(name)?;
            check_name(new_name)?;
            self.check_writable_entry(who, parent, name).await?;
            let what = format!("renaming {:?} to {:?}", shown(name), shown(new_name));
            let entry = self.shared.meta.cache.entry(parent, name);
            let source = match entry {
                Slot::Entry(id, kind) if kind != InodeKind::Directory => Some(id),
                _ => None,
            };
            self.shared.finish_background_flushes(source).await?;
            let locally =
                || self.delegations().rename_locally(who, (parent, name), (new_parent, new_name), flags);
            let names = [name, new_name];
            let dirs: &[_] = match parent == new_parent {
                true => &[(parent, &names[..])],
                // Such a move is never deferred, so a delegation would only cost other nodes their leases.
                false if matches!(entry, Slot::Entry(_, InodeKind::Directory)) => &[],
                false => &[(parent, &names[..1]), (new_parent, &names[1..])],
            };
            for dir in dirs {
                if self.delegations().defer(*dir, Intent::Rename, locally).await.is_some() {
                    return Ok(());
                }
            }
            let request = |caller| rename_request(caller, (parent, name), (new_parent, new_name), flags);
            let scope = Scope::Names(&[(parent, name), (new_parent, new_name)]);
            let RenameReply {} =
                self.shared.meta.change(&what, method::RENAME, (who, scope), request).await?;
            Ok(())
        })
    }
}

impl Drop for Fs3 {
    fn drop(&mut self) {
        // Handles may outlive us: they keep what they need, only the background loops end, and
        // those would otherwise outlive everybody.
        if Arc::strong_count(&self.shared) == 1 {
            self.shared.stop.cancel();
        }
    }
}

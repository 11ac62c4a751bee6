//! Access keys, against a client that sends whatever it likes.

use crate::common::*;
use firefly_proto::meta::*;
use firefly_proto::methods::{META, locks, meta as method};
use firefly_store::{Kv, MemKv};
use firefly_types::key::{KeyGrant, KeyUsers, NOBODY, Permit, VerifiedKey};
use firefly_types::{ClusterSecret, DataId, ErrorKind, InodeId};
use fs3_meta::{Meta, MetaError};
use prost::Message;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The server as the holder of a key reaches it.
struct Keyed(Arc<Meta>, Arc<VerifiedKey>);

impl Target for Keyed {
    async fn handle(&self, number: u16, head: &[u8]) -> Result<Vec<u8>, MetaError> {
        self.0.handle_for(Some(&self.1), number, head).await
    }
}

fn keyed(meta: &Arc<Meta>, root: u64, users: KeyUsers, read_only: bool) -> (Keyed, Client) {
    let grant = KeyGrant { id: 7, root: InodeId(root), expires_unix_s: 0, read_only, node: None, users };
    let client = Client::new(grant.client(root * 2 + u64::from(read_only)).0, 1, 0);
    (Keyed(meta.clone(), Arc::new(VerifiedKey::new(&ClusterSecret::from_bytes([1; 32]), grant))), client)
}

fn user(uid: u32) -> KeyUsers {
    KeyUsers::One { uid, gid: uid, groups: vec![] }
}

fn is_denied<T>(result: &Result<T, MetaError>) -> bool {
    result.as_ref().is_err_and(|error| error.kind() == ErrorKind::AccessDenied)
}

/// A directory with a file `f` in it.
#[derive(Clone, Copy)]
struct Place {
    dir: u64,
    file: u64,
}

async fn place(meta: &Arc<Meta>, admin: &mut Client, parent: u64, name: &[u8]) -> Place {
    let dir = admin.mkdir(meta, parent, name).await.unwrap();
    Place { dir, file: admin.create(meta, dir, b"f").await.unwrap().inode.unwrap().inode_id }
}

async fn chmod(meta: &Arc<Meta>, admin: &mut Client, inode_id: u64, (uid, mode): (u32, u32)) {
    let request = SetAttrRequest { inode_id, uid: Some(uid), mode: Some(mode), ..Default::default() };
    admin.setattr(meta, request).await.unwrap();
}

/// Every request that names an inode, aimed at `at`, with `own` as its other operand. True marks a change of data or
/// names.
fn requests(client: &mut Client, at: Place, own: Place) -> Vec<(u16, bool, Vec<u8>)> {
    let (Place { dir, file }, mut all) = (at, Vec::new());
    macro_rules! add {
        ($method:expr, $writes:expr, $request:ident { $($field:ident: $value:expr),* }) => {
            #[allow(clippy::needless_update, reason = "most requests have more fields")]
            let request = $request { caller: client.next(), $($field: $value,)* ..Default::default() };
            all.push(($method, $writes, request.encode_to_vec()));
        };
    }
    let (f, new, attribute) = (|| b"f".to_vec(), || b"new".to_vec(), || b"user.a".to_vec());
    let lock = Some(FileLock { inode_id: file, mode: LockMode::Shared.into(), ..Default::default() });
    let kept = vec![KeptName { name: f(), ..Default::default() }];
    let original = |inode_id| vec![Original { inode_id, name: b"copy".to_vec() }];
    add!(method::LOOKUP, false, LookupRequest { parent: dir, name: f() });
    add!(method::GET_ATTR, false, GetAttrRequest { inode_id: file });
    add!(method::GET_ATTR, true, GetAttrRequest { inode_id: file, on_chains: true });
    add!(method::READ_DIR, false, ReadDirRequest { inode_id: dir });
    add!(method::STAT_FS, false, StatFsRequest { inode_id: dir });
    add!(method::GET_XATTR, false, GetXattrRequest { inode_id: file, name: attribute() });
    add!(method::LIST_XATTR, false, ListXattrRequest { inode_id: file });
    add!(method::LIST_TRASH, false, ListTrashRequest { inode_id: dir });
    add!(method::OPEN, false, OpenRequest { inode_id: file, brief: true });
    add!(method::CLOSE, false, CloseRequest { inode_id: file });
    add!(locks::LOCK, false, LockRequest { lock: lock });
    add!(locks::FIND, false, LockFindRequest { lock: lock });
    add!(locks::CLAIM, false, LockClaimRequest { locks: Vec::from_iter(lock) });
    add!(method::HOLD, true, HoldRequest { inode_id: file });
    add!(method::SYNC, true, SyncRequest { inode_id: file, length: Some(1) });
    add!(method::SET_ATTR, true, SetAttrRequest { inode_id: file, mode: Some(0o777) });
    add!(method::SET_XATTR, true, SetXattrRequest { inode_id: file, name: attribute() });
    add!(method::REMOVE_XATTR, true, RemoveXattrRequest { inode_id: file, name: attribute() });
    add!(method::CREATE, true, CreateRequest { parent: dir, name: new(), kind: InodeKind::File.into() });
    add!(method::LINK, true, LinkRequest { inode_id: file, parent: own.dir, name: b"in".to_vec() });
    add!(method::LINK, true, LinkRequest { inode_id: own.file, parent: dir, name: b"out".to_vec() });
    add!(method::CLONE, true, CloneRequest { parent: own.dir, originals: original(file) });
    add!(method::CLONE, true, CloneRequest { parent: dir, originals: original(own.file) });
    add!(method::FILL, true, FillRequest { inode_id: own.file, from: file });
    add!(method::FILL, true, FillRequest { inode_id: file, from: own.file });
    add!(
        method::RESTORE,
        true,
        RestoreRequest { inode_id: dir, name: f(), new_parent: own.dir, new_name: new() }
    );
    add!(
        method::RESTORE,
        true,
        RestoreRequest { inode_id: own.dir, name: f(), new_parent: dir, new_name: new() }
    );
    add!(method::EMPTY_TRASH, true, EmptyTrashRequest { inode_id: dir, names: kept });
    add!(method::HOLD_NAMES, true, HoldNamesRequest { inode_id: dir });
    add!(method::OPEN, true, OpenRequest { inode_id: file, write: true });
    add!(method::OPEN, false, OpenRequest { inode_id: file });
    add!(
        method::RENAME,
        true,
        RenameRequest { parent: dir, name: f(), new_parent: own.dir, new_name: new() }
    );
    add!(
        method::RENAME,
        true,
        RenameRequest { parent: own.dir, name: f(), new_parent: dir, new_name: new() }
    );
    add!(method::REMOVE_TREE, true, RemoveTreeRequest { parent: dir, name: f() });
    add!(method::UNLINK, true, UnlinkRequest { parent: dir, name: f() });
    let request = all.last().unwrap().2.clone();
    add!(
        method::BATCH,
        true,
        BatchRequest {
            steps: vec![BatchStep { method: method::UNLINK.into(), request, ..Default::default() }]
        }
    );
    all
}

#[tokio::test]
async fn no_request_reaches_outside_the_keys_directory_or_writes_with_a_read_only_key() {
    let (_, meta) = in_memory().await;
    let mut admin = Client::root();
    let own = place(&meta, &mut admin, ROOT, b"own").await;
    let inner = place(&meta, &mut admin, own.dir, b"inner").await;
    let other = place(&meta, &mut admin, ROOT, b"other").await;
    // Another key has given the outside file a backlink.
    let (neighbour, client) = keyed(&meta, other.dir, KeyUsers::All, false);
    client.lookup(&neighbour, other.dir, b"f").await.unwrap();

    for read_only in [true, false] {
        let (server, mut client) = keyed(&meta, own.dir, KeyUsers::All, read_only);
        for dir in [own.dir, inner.dir] {
            client.lookup(&server, dir, b"f").await.unwrap();
        }
        for (number, _, head) in requests(&mut client, other, own) {
            let result = server.handle(number, &head).await;
            assert!(is_denied(&result), "{} outside: {result:?}", META[usize::from(number & 0xff)]);
        }
        // The negative control: inside, only the read-only key is refused, and only for changes.
        for (number, writes, head) in requests(&mut client, inner, own) {
            let result = server.handle(number, &head).await;
            assert_eq!(
                is_denied(&result),
                read_only && writes,
                "{}: {result:?}",
                META[usize::from(number & 0xff)]
            );
        }
    }
}

#[tokio::test]
async fn a_key_cannot_administer_or_use_another_client() {
    let (_, meta) = in_memory().await;
    let (server, mut client) = keyed(&meta, ROOT, KeyUsers::All, false);
    let quota = Some(Quota { uid: 5, bytes: 1, ..Default::default() });
    let layout = Some(Layout { chunk_bytes: 1 << 20, chains: vec![1] });
    let adopt = AdoptRequest { caller: client.next(), inode_id: 9, data_id: 9, layout, ..Default::default() };
    let mut requests = vec![
        (method::ADOPT, adopt.encode_to_vec()),
        (method::SET_QUOTA, SetQuotaRequest { caller: client.next(), quota, remove: false }.encode_to_vec()),
    ];
    let listings = [method::LIST_FILES, method::LIST_NAMES, method::FIND_REFERENCED];
    for number in listings.into_iter().chain([method::DISCARD, method::EMPTY_TRASH]) {
        requests.push((number, NumbersRequest { caller: client.next() }.encode_to_vec()));
    }
    let of_job = Caller { job_id: 1, ..client.caller.clone() };
    for (caller, number) in [(of_job, method::STAT_FS), (Client::root().caller, locks::LEAVE)] {
        requests.push((number, NumbersRequest { caller: Some(caller) }.encode_to_vec()));
    }
    for (number, head) in requests {
        let result = server.handle(number, &head).await;
        assert!(is_denied(&result), "{}: {result:?}", META[usize::from(number & 0xff)]);
    }
}

#[tokio::test]
async fn directories_above_the_key_show_only_the_way_down() {
    let (_, meta) = in_memory().await;
    let mut admin = Client::root();
    let above = place(&meta, &mut admin, ROOT, b"above").await;
    let own = place(&meta, &mut admin, above.dir, b"own").await;
    let (server, mut client) = keyed(&meta, own.dir, KeyUsers::All, false);
    assert_eq!(client.lookup(&server, own.dir, b"..").await.unwrap().inode_id, above.dir);
    assert_eq!(client.lookup(&server, ROOT, b"above").await.unwrap().inode_id, above.dir);
    assert_eq!(client.lookup(&server, above.dir, b"f").await.unwrap_err().kind(), ErrorKind::NotFound);
    let request = ReadDirRequest { caller: client.same(), inode_id: above.dir, ..Default::default() };
    let listing: ReadDirReply = call(&server, method::READ_DIR, &request).await.unwrap();
    assert!(listing.end && matches!(&listing.entries[..], [entry] if entry.name == b"own"));
    assert!(is_denied(&client.mkdir(&server, above.dir, b"new").await));
    assert!(is_denied(&client.rename(&server, (above.dir, b"own"), (above.dir, b"mine"), 0).await));
    let change = SetAttrRequest { inode_id: above.dir, mode: Some(0), ..Default::default() };
    assert!(is_denied(&client.setattr(&server, change).await));
}

#[tokio::test]
async fn a_user_key_has_only_that_users_rights_and_tickets() {
    let (_, meta) = in_memory().await;
    let mut admin = Client::root();
    let (open, closed) =
        (place(&meta, &mut admin, ROOT, b"a").await, place(&meta, &mut admin, ROOT, b"b").await);
    let (server, mut client) = keyed(&meta, ROOT, user(5), false);
    for dir in [open.dir, closed.dir] {
        client.lookup(&server, dir, b"f").await.unwrap();
    }
    chmod(&meta, &mut admin, closed.dir, (0, 0o700)).await;
    assert!(is_denied(&client.getattr(&server, closed.file).await), "by number, below a closed directory");
    assert!(is_denied(&client.open(&server, open.file, true).await), "the request's uid 0 counted");
    assert_eq!(client.create(&server, ROOT, b"own").await.unwrap().inode.unwrap().uid, 5);

    for (owner, rights) in
        [((0, 0o600), None), ((0, 0o644), Some((true, false))), ((0, 0o622), Some((false, true)))]
    {
        chmod(&meta, &mut admin, open.file, owner).await;
        let file = client.getattr(&server, open.file).await.unwrap();
        let (data_id, data) = (file.data_id, DataId(file.data_id));
        let ticket = |is_given, permit| if is_given { server.1.ticket(permit) } else { 0 };
        let expected = rights.map(|(read, write)| DataTicket {
            data_id,
            read: ticket(read, Permit::Read(data)),
            write: ticket(write, Permit::Write(data)),
        });
        assert_eq!(file.tickets, Vec::from_iter(expected), "{owner:?}");
    }
}

/// Whether the key is allowed to take, query and reclaim the lock.
async fn may_lock(
    server: &Keyed,
    client: &mut Client,
    inode_id: u64,
    whole: bool,
    mode: LockMode,
) -> [bool; 3] {
    let lock = Some(FileLock { inode_id, whole, mode: mode.into(), ..Default::default() });
    let take = LockRequest { caller: client.next(), lock, ..Default::default() };
    let query = LockFindRequest { caller: client.same(), lock, ..Default::default() };
    let claim = LockClaimRequest { caller: client.same(), locks: Vec::from_iter(lock), ..Default::default() };
    [
        server.handle(locks::LOCK, &take.encode_to_vec()).await,
        server.handle(locks::FIND, &query.encode_to_vec()).await,
        server.handle(locks::CLAIM, &claim.encode_to_vec()).await,
    ]
    .map(|result| !is_denied(&result))
}

#[tokio::test]
async fn reaching_a_file_does_not_allow_locks_links_or_delegations() {
    for users in [user(5), KeyUsers::SquashRoot] {
        let (_, meta) = in_memory().await;
        let mut admin = Client::root();
        let Place { dir, file } = place(&meta, &mut admin, ROOT, b"roots").await;
        let (server, mut client) = keyed(&meta, ROOT, users, false);
        client.lookup(&server, dir, b"f").await.unwrap();
        for (mode, read, write) in [(0o600, false, false), (0o644, true, false), (0o666, true, true)] {
            chmod(&meta, &mut admin, file, (0, mode)).await;
            if !read {
                // Neither a refused open nor a claim to have opened the file gives any right.
                let open =
                    OpenRequest { caller: client.same(), inode_id: file, brief: true, ..Default::default() };
                assert!(is_denied(&server.handle(method::OPEN, &open.encode_to_vec()).await));
                let claim = RecalledRequest { caller: client.same(), open: vec![file], ..Default::default() };
                server.handle(method::RECALLED, &claim.encode_to_vec()).await.unwrap();
            }
            assert_eq!(may_lock(&server, &mut client, file, true, LockMode::Exclusive).await, [read; 3]);
            assert_eq!(may_lock(&server, &mut client, file, false, LockMode::Shared).await, [read; 3]);
            assert_eq!(
                may_lock(&server, &mut client, file, false, LockMode::Exclusive).await,
                [write, read, write]
            );

            let before = admin.getattr(&meta, file).await.unwrap().atime;
            let accessed = AccessedRequest { caller: client.next(), inode_ids: vec![file] };
            server.handle(method::ACCESSED, &accessed.encode_to_vec()).await.unwrap();
            assert_eq!(admin.getattr(&meta, file).await.unwrap().atime != before, read);
        }
        for (mode, may_link) in [(0o600, false), (0o644, false), (0o4666, false), (0o666, true)] {
            chmod(&meta, &mut admin, file, (0, mode)).await;
            let link =
                LinkRequest { caller: client.next(), inode_id: file, parent: ROOT, name: b"link".to_vec() };
            let refusal =
                server.handle(method::LINK, &link.encode_to_vec()).await.err().map(|error| error.kind());
            assert_eq!(refusal, (!may_link).then_some(ErrorKind::PermissionDenied), "{mode:o}");
        }
        for (mode, may_hold) in [(0o755, false), (0o777, true)] {
            chmod(&meta, &mut admin, dir, (0, mode)).await;
            let hold = HoldNamesRequest { caller: client.next(), inode_id: ROOT, prefetch: vec![dir] };
            let reply: HoldNamesReply = call(&server, method::HOLD_NAMES, &hold).await.unwrap();
            assert_eq!(reply.prefetched.len(), usize::from(may_hold));
            let hold = HoldNamesRequest { caller: client.next(), inode_id: dir, prefetch: Vec::new() };
            assert_eq!(is_denied(&server.handle(method::HOLD_NAMES, &hold.encode_to_vec()).await), !may_hold);
        }
    }
}

#[tokio::test]
async fn an_open_file_can_be_locked_after_its_mode_has_changed() {
    for (users, brief) in [(user(5), true), (KeyUsers::SquashRoot, true), (user(5), false)] {
        let (_, meta) = in_memory().await;
        let mut admin = Client::root();
        let Place { dir, file } = place(&meta, &mut admin, ROOT, b"roots").await;
        let (server, mut client) = keyed(&meta, ROOT, users, false);
        client.lookup(&server, dir, b"f").await.unwrap();
        let open =
            |caller, read, brief| OpenRequest { caller, inode_id: file, read, brief, ..Default::default() };
        call::<_, OpenReply>(&server, method::OPEN, &open(client.next(), true, brief)).await.unwrap();
        chmod(&meta, &mut admin, file, (0, 0o600)).await;
        assert_eq!(may_lock(&server, &mut client, file, true, LockMode::Exclusive).await, [true; 3]);
        assert!(is_denied(
            &call::<_, OpenReply>(&server, method::OPEN, &open(client.next(), true, true)).await
        ));
        if brief {
            // The descriptor gets its session, which outlasts the server's memory of the open.
            call::<_, OpenReply>(&server, method::OPEN, &open(client.next(), false, false)).await.unwrap();
        }
    }
}

#[tokio::test]
async fn inline_data_need_the_right_to_read() {
    let (_, meta) = in_memory().await;
    meta.set_inline_limit(1024);
    let mut admin = Client::root();
    let (own, other) =
        (place(&meta, &mut admin, ROOT, b"a").await, place(&meta, &mut admin, ROOT, b"b").await);
    for inode_id in [own.file, other.file] {
        let small = Some(Small { data: b"text".to_vec(), crc32c: fs3_core::target::payload_crc(b"text") });
        let request = SyncRequest { caller: admin.next(), inode_id, small, ..Default::default() };
        call::<_, InodeReply>(&meta, method::SYNC, &request).await.unwrap();
    }
    let (server, client) = keyed(&meta, own.dir, KeyUsers::SquashRoot, false);
    client.lookup(&server, own.dir, b"f").await.unwrap();
    for (mode, may_read) in [(0o644, true), (0o640, false)] {
        chmod(&meta, &mut admin, own.file, (0, mode)).await;
        let request = ReadInlineRequest { caller: client.same(), inode_ids: vec![own.file, other.file] };
        let reply: ReadInlineReply = call(&server, method::READ_INLINE, &request).await.unwrap();
        assert_eq!(reply.files.len(), usize::from(may_read));
        for settled in [false, true] {
            let (caller, inode_id) = (client.same(), own.file);
            let request =
                GetAttrRequest { caller, inode_id, with_small: true, settled, ..Default::default() };
            let reply = call::<_, InodeReply>(&server, method::GET_ATTR, &request).await;
            assert_eq!(reply.is_ok_and(|reply| reply.inode.unwrap().small.is_some()), may_read);
        }
    }
}

#[tokio::test]
async fn root_squash_keeps_roots_files_and_powers_away() {
    let (_, meta) = in_memory().await;
    let roots = place(&meta, &mut Client::root(), ROOT, b"roots").await;
    let (server, mut client) = keyed(&meta, ROOT, KeyUsers::SquashRoot, false);
    let made = client.create(&server, ROOT, b"own").await.unwrap().inode.unwrap();
    assert_eq!((made.uid, made.gid), (NOBODY, NOBODY));
    assert!(is_denied(&client.open(&server, roots.file, true).await));
    assert!(is_denied(&client.mkdir(&server, roots.dir, b"new").await));
    let to_root = SetAttrRequest { inode_id: made.inode_id, uid: Some(0), ..Default::default() };
    assert_eq!(client.setattr(&server, to_root).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    chmod(&meta, &mut Client::new(2, 1, 0), roots.file, (0, 0o660)).await;
    (client.caller.uid, client.caller.gid, client.caller.groups) = (5, 0, vec![0]);
    assert!(is_denied(&client.open(&server, roots.file, false).await), "group 0 counted");
}

#[tokio::test]
async fn a_deferred_create_needs_a_preallocated_number() {
    let (_, meta) = in_memory().await;
    let (server, mut client) = keyed(&meta, ROOT, KeyUsers::All, false);
    let request = NumbersRequest { caller: client.same() };
    let numbers: NumbersReply = call(&server, method::NUMBERS, &request).await.unwrap();
    let (first, ticket) = (numbers.inode_id, numbers.ticket);
    let moved = ticket.map(|ticket| NumbersTicket { first: first + numbers.count, ..ticket });
    let cases =
        [(first, None), (first + numbers.count, ticket), (first + numbers.count, moved), (first, ticket)];
    for (nth, (inode_id, ticket)) in cases.into_iter().enumerate() {
        let request = NewFileRequest {
            caller: client.next(),
            parent: ROOT,
            name: b"new".to_vec(),
            inode_id,
            session: numbers.session,
            chunk_bytes: 1 << 20,
            made: Some(Time::default()),
            ticket,
            ..Default::default()
        };
        let result = call::<_, CreateReply>(&server, method::NEW_FILE, &request).await;
        assert!(if nth == 3 { result.is_ok() } else { is_denied(&result) }, "{nth}: {result:?}");
    }
}

#[tokio::test]
async fn an_open_file_stays_usable_when_it_leaves_the_keys_directory() {
    let (_, meta) = in_memory().await;
    let mut admin = Client::root();
    let own = place(&meta, &mut admin, ROOT, b"own").await;
    let inner = place(&meta, &mut admin, own.dir, b"inner").await;
    let (server, mut client) = keyed(&meta, own.dir, KeyUsers::All, false);
    client.lookup(&server, own.dir, b"f").await.unwrap();
    let session = client.open(&server, own.file, true).await.unwrap().session;
    admin.rename(&meta, (own.dir, b"f"), (ROOT, b"f"), 0).await.unwrap();
    client.close(&server, own.file, session, Some(3)).await.unwrap();
    assert!(is_denied(&client.getattr(&server, own.file).await));

    // A reader without a session asks for one after the file and its directory are gone.
    client.lookup(&server, inner.dir, b"f").await.unwrap();
    let brief =
        OpenRequest { caller: client.same(), inode_id: inner.file, brief: true, ..Default::default() };
    call::<_, OpenReply>(&server, method::OPEN, &brief).await.unwrap();
    admin.unlink(&meta, inner.dir, b"f", false).await.unwrap();
    admin.unlink(&meta, own.dir, b"inner", true).await.unwrap();
    client.open(&server, inner.file, false).await.unwrap();
}

fn backlink_records(kv: &MemKv) -> usize {
    [(b"mb", b"mc"), (b"ml", b"mm")]
        .map(|(from, to)| kv.begin().range(from, to, 9999).unwrap().len())
        .iter()
        .sum()
}

#[tokio::test]
async fn a_file_is_reachable_exactly_while_it_has_a_name_inside() {
    for seed in 0..20 {
        let (mut rng, mut admin) = (ChaCha8Rng::seed_from_u64(seed), Client::root());
        let (kv, meta) = in_memory().await;
        let own = admin.mkdir(&meta, ROOT, b"own").await.unwrap();
        let wandering = admin.mkdir(&meta, own, b"d").await.unwrap();
        let (server, client) = keyed(&meta, own, KeyUsers::All, false);
        let mut entries = BTreeMap::<(u64, u8), u64>::new();
        let mut wandering_in = own;
        for _ in 0..150 {
            let mut pick =
                || (*[ROOT, own, wandering].choose(&mut rng).unwrap(), rng.random_range(b'u'..b'x'));
            let (from, to) = (pick(), pick());
            let (source, target) = (entries.get(&from).copied(), entries.get(&to).copied());
            let is_inside = |dir, wandering_in| dir == own || (dir == wandering && wandering_in == own);
            match (rng.random_range(0..6), source) {
                (_, None) => {
                    let file = admin.create(&meta, from.0, &[from.1]).await.unwrap().inode.unwrap();
                    entries.insert(from, file.inode_id);
                }
                (0, Some(file)) if target.is_none() => {
                    admin.link(&meta, file, to.0, &[to.1]).await.unwrap();
                    entries.insert(to, file);
                }
                (1, Some(file)) if target != source => {
                    admin.rename(&meta, (from.0, &[from.1]), (to.0, &[to.1]), 0).await.unwrap();
                    entries.remove(&from);
                    entries.insert(to, file);
                }
                (2, Some(_)) => {
                    admin.unlink(&meta, from.0, &[from.1], false).await.unwrap();
                    entries.remove(&from);
                }
                (3, _) => {
                    let parent = if wandering_in == own { ROOT } else { own };
                    admin.rename(&meta, (wandering_in, b"d"), (parent, b"d"), 0).await.unwrap();
                    wandering_in = parent;
                }
                (_, Some(_)) => {
                    let is_found = client.lookup(&server, from.0, &[from.1]).await.is_ok();
                    assert_eq!(is_found, is_inside(from.0, wandering_in), "seed {seed}");
                }
            }
            for file in entries.values() {
                let mut names = entries.iter().filter(|(_, entry)| *entry == file);
                let is_reachable = names.any(|((dir, _), _)| is_inside(*dir, wandering_in));
                assert_eq!(client.getattr(&server, *file).await.is_ok(), is_reachable, "seed {seed}");
            }
        }
        for (dir, name) in entries.into_keys() {
            admin.unlink(&meta, dir, &[name], false).await.unwrap();
        }
        admin.unlink(&meta, wandering_in, b"d", true).await.unwrap();
        admin.unlink(&meta, ROOT, b"own", true).await.unwrap();
        assert_eq!(backlink_records(&kv), 0, "seed {seed}");
    }
}

#[tokio::test]
async fn prefetches_stay_inside_the_directory_of_the_key() {
    let (_, meta) = in_memory().await;
    let mut admin = Client::new(1, 1, 0);
    let own = place(&meta, &mut admin, ROOT, b"own").await;
    let inside = place(&meta, &mut admin, own.dir, b"inside").await;
    let other = place(&meta, &mut admin, ROOT, b"other").await;
    let (server, mut client) = keyed(&meta, own.dir, KeyUsers::All, false);
    let (inode_id, prefetch) = (own.dir, vec![ROOT, other.dir, own.file, u64::MAX, inside.dir]);

    let caller = client.same();
    let request = ReadDirRequest { caller, inode_id, prefetch: prefetch.clone(), ..Default::default() };
    let reply: ReadDirReply = call(&server, method::READ_DIR, &request).await.unwrap();
    let listed = reply.prefetched.iter().flat_map(|page| &page.entries).map(|entry| entry.inode_id);
    assert_eq!(Vec::from_iter(listed), [inside.file]);
    let request = GetAttrRequest { caller: client.same(), inode_id: inside.file, ..Default::default() };
    call::<_, InodeReply>(&server, method::GET_ATTR, &request).await.expect("the file has a backlink");

    let request = HoldNamesRequest { caller: client.next(), inode_id, prefetch };
    let reply: HoldNamesReply = call(&server, method::HOLD_NAMES, &request).await.unwrap();
    assert_eq!(
        Vec::from_iter(reply.prefetched.into_iter().map(|held| held.inode.unwrap().inode_id)),
        [inside.dir]
    );
}

#[tokio::test]
async fn a_staging_slot_serves_one_file_of_its_own_client_until_a_restore() {
    let (kv, meta) = in_memory().await;
    let (server, mut reader) = keyed(&meta, ROOT, KeyUsers::All, true);
    let request = StagingSlotsRequest { caller: reader.next(), count: 1 };
    assert!(is_denied(&call::<_, StagingSlotsReply>(&server, method::STAGING_SLOTS, &request).await));

    let (mut owner, mut other) = (Client::new(1, 1, 0), Client::new(2, 1, 0));
    let request = StagingSlotsRequest { caller: owner.next(), count: 2 };
    let StagingSlotsReply { slots } = call(&meta, method::STAGING_SLOTS, &request).await.unwrap();
    let mut inode_id = 1 << 40;
    let mut create = async |client: &mut Client, slot: &StagingSlot, length| {
        inode_id += 1;
        let request = NewFileRequest {
            caller: client.next(),
            parent: ROOT,
            name: format!("{inode_id}").into_bytes(),
            inode_id,
            session: inode_id,
            chunk_bytes: 65536,
            made: Some(Time::default()),
            staged: Some(StagedData { data_id: slot.data_id, length }),
            ..Default::default()
        };
        let file = call::<_, CreateReply>(&meta, method::NEW_FILE, &request).await.ok()?.inode?;
        Some(((file.data_id, file.layout?.chains[0]) == (slot.data_id, slot.chain_id), file.length))
    };
    assert_eq!(create(&mut other, &slots[0], 9).await, Some((false, 0)));
    assert_eq!(create(&mut owner, &slots[0], 65537).await, None);
    assert_eq!(create(&mut owner, &slots[0], 9).await, Some((true, 9)));
    assert_eq!(create(&mut owner, &slots[0], 9).await, Some((false, 0)));
    fs3_meta::skip_numbers(kv.as_ref()).await.unwrap();
    assert_eq!(create(&mut owner, &slots[1], 9).await, Some((false, 0)));
}

#[tokio::test]
async fn a_key_sees_no_more_in_a_snapshot_than_in_the_live_tree() {
    let mut fixture = crate::clones::Fixture::new().await;
    let meta = fixture.meta.clone();
    let own = place(&meta, &mut fixture.client, ROOT, b"own").await;
    let other = place(&meta, &mut fixture.client, ROOT, b"other").await;
    let removed = fixture.client.mkdir(&meta, other.dir, b"removed").await.unwrap();
    let foreign = fixture.snapshot(removed, "foreign", &[]).await.unwrap();
    fixture.client.unlink(&meta, other.dir, b"removed", true).await.unwrap();
    fixture.write(own.file, 0, b"public").await.unwrap();
    let old = fixture.snapshot(ROOT, "old", &[]).await.unwrap();
    for file in [own.file, other.file] {
        fixture.write(file, 0, b"secret").await.unwrap();
        chmod(&meta, &mut fixture.client, file, (0, 0o600)).await;
    }
    let new = fixture.snapshot(ROOT, "new", &[]).await.unwrap();
    let view = |live| old.root - ROOT + live;

    let (key, mut client) = keyed(&meta, own.dir, user(1000), false);
    let outside = Place { dir: view(other.dir), file: view(other.file) };
    for (number, _, request) in requests(&mut client, outside, own) {
        let reply = key.handle(number, &request).await;
        assert!(reply.is_err(), "method {number:#x}");
    }
    let live_data = client.getattr(&key, own.file).await.unwrap().data_id;
    let tickets = client.getattr(&key, view(own.file)).await.unwrap().tickets;
    assert!(
        matches!(&tickets[..], [ticket] if ticket.data_id != live_data && ticket.write == 0),
        "{tickets:?}"
    );
    let request =
        DiffSnapshotsRequest { caller: client.same(), from: old.id, to: new.id, cursor: Vec::new() };
    let reply: DiffSnapshotsReply = call(&key, method::DIFF_SNAPSHOTS, &request).await.unwrap();
    assert_eq!(
        BTreeSet::from_iter(reply.differences.iter().map(|one| &one.path[..])),
        [&b"own/f"[..]].into()
    );

    // The snapshot of a removed directory is of this key's user, but was outside its directory.
    let (key, mut client) = keyed(&meta, own.dir, user(0), false);
    let request = ListSnapshotsRequest { caller: client.same(), ..Default::default() };
    let reply: ListSnapshotsReply = call(&key, method::LIST_SNAPSHOTS, &request).await.unwrap();
    assert_eq!(reply.snapshots, []);
    client.caller.channel += 1;
    let request = DeleteSnapshotRequest { caller: client.next(), id: foreign.id, force: true };
    assert_eq!(
        kind(call::<_, SnapshotReply>(&key, method::DELETE_SNAPSHOT, &request).await),
        ErrorKind::NotFound
    );
}

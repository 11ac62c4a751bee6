//! POSIX ACLs: the permissions that they grant, and their relation to the mode.

use crate::common::{self, Client, ROOT, call, kind};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use std::sync::Arc;

pub(crate) const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";

/// An ACL with the owner, the owning group, the mask, others, and one named user.
pub(crate) fn acl(bits: [u8; 4], (uid, rights): (u32, u8)) -> Vec<u8> {
    let entry =
        |tag: u16, rights: u8, id: u32| [&tag.to_le_bytes()[..], &[rights, 0], &id.to_le_bytes()].concat();
    let none = u32::MAX;
    let entries = [
        entry(1, bits[0], none),
        entry(2, rights, uid),
        entry(4, bits[1], none),
        entry(0x10, bits[2], none),
        entry(0x20, bits[3], none),
    ];
    [&[2, 0, 0, 0], &entries.concat()[..]].concat()
}

#[tokio::test]
async fn an_acl_controls_access_and_stays_consistent_with_the_mode() {
    let (kv, meta) = common::in_memory().await;
    let (mut root, mut ann, bob) = (Client::root(), Client::new(2, 1, 1000), Client::new(3, 1, 1001));
    let dir = root.mkdir(&meta, ROOT, b"dir").await.unwrap();
    let mode = |inode_id, mode| SetAttrRequest { inode_id, mode: Some(mode), ..Default::default() };
    root.setattr(&meta, mode(dir, 0o2700)).await.unwrap();
    assert_eq!(kind(ann.create(&meta, dir, b"file").await), ErrorKind::AccessDenied);
    root.setxattr(&meta, dir, ACCESS, &acl([7, 0, 7, 0], (1000, 7)), 0).await.unwrap();
    let shown = root.getattr(&meta, dir).await.unwrap();
    assert_eq!((shown.mode, shown.has_access_list, shown.has_default_list), (0o2770, true, false));
    ann.create(&meta, dir, b"file").await.unwrap();
    assert_eq!(kind(bob.names(&meta, dir, 0).await), ErrorKind::AccessDenied);

    // chmod sets the mask, which limits the named user.
    root.setattr(&meta, mode(dir, 0o750)).await.unwrap();
    assert_eq!(root.getxattr(&meta, dir, ACCESS).await.unwrap(), acl([7, 0, 5, 0], (1000, 7)));
    assert_eq!(kind(ann.create(&meta, dir, b"more").await), ErrorKind::AccessDenied);
    let meta = common::open(kv, Arc::default()).await;
    assert_eq!(ann.names(&meta, dir, 0).await.unwrap().len(), 1);
    // ACLs also apply to recursive removal.
    let inner = root.mkdir(&meta, dir, b"inner").await.unwrap();
    root.create(&meta, inner, b"file").await.unwrap();
    root.setxattr(&meta, dir, ACCESS, &acl([7, 0, 7, 0], (1000, 7)), 0).await.unwrap();
    let mut remove = async || {
        let request = RemoveTreeRequest { caller: ann.next(), parent: dir, name: b"inner".into() };
        call::<_, RemoveTreeReply>(&meta, method::REMOVE_TREE, &request).await
    };
    assert_eq!(kind(remove().await), ErrorKind::AccessDenied);
    root.setxattr(&meta, inner, ACCESS, &acl([7, 0, 7, 0], (1000, 7)), 0).await.unwrap();
    remove().await.unwrap();

    root.removexattr(&meta, dir, ACCESS).await.unwrap();
    root.removexattr(&meta, dir, ACCESS).await.unwrap();
    assert_eq!(root.getattr(&meta, dir).await.unwrap().mode, 0o770, "the mode stays");
    assert_eq!(kind(ann.names(&meta, dir, 0).await), ErrorKind::AccessDenied);
    assert_eq!(kind(root.getxattr(&meta, dir, ACCESS).await), ErrorKind::NoAttribute);
}

#[tokio::test]
async fn new_entries_inherit_the_default_acl_regardless_of_the_umask() {
    let (_, meta) = common::in_memory().await;
    let mut root = Client::root();
    let dir = root.mkdir(&meta, ROOT, b"dir").await.unwrap();
    let make = async |root: &mut Client, name: &[u8], kind: InodeKind| {
        let request = CreateRequest {
            caller: root.next(),
            parent: dir,
            name: name.into(),
            kind: kind as i32,
            mode: 0o600,
            asked_mode: Some(0o666),
            symlink_target: if kind == InodeKind::Symlink { b"x".into() } else { vec![] },
            ..Default::default()
        };
        call::<_, CreateReply>(&meta, method::CREATE, &request).await.unwrap().inode.unwrap()
    };
    assert_eq!(make(&mut root, b"before", InodeKind::File).await.mode, 0o600);
    let default = acl([7, 5, 7, 0], (1000, 7));
    root.setxattr(&meta, dir, DEFAULT, &default, 0).await.unwrap();
    let file = make(&mut root, b"file", InodeKind::File).await;
    assert_eq!((file.mode, file.has_access_list, file.has_default_list), (0o660, true, false));
    let own = root.getxattr(&meta, file.inode_id, ACCESS).await.unwrap();
    assert_eq!(own, acl([6, 5, 6, 0], (1000, 7)));
    let inner = make(&mut root, b"inner", InodeKind::Directory).await;
    assert!(inner.has_access_list && inner.has_default_list);
    assert_eq!(root.getxattr(&meta, inner.inode_id, DEFAULT).await.unwrap(), default);
    let link = make(&mut root, b"link", InodeKind::Symlink).await;
    assert!((link.mode, link.has_access_list) == (0o777, false));
    root.removexattr(&meta, dir, DEFAULT).await.unwrap();
    assert_eq!(make(&mut root, b"after", InodeKind::File).await.mode, 0o600);
    let on_file = root.setxattr(&meta, file.inode_id, DEFAULT, &default, 0).await;
    assert_eq!(kind(on_file), ErrorKind::AccessDenied);
}

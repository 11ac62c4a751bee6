//! The listings that the file system check reads.

use crate::common::{Client, ROOT, call, id, in_memory, kind, small};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_store::transact;
use firefly_types::ErrorKind;
use fs3_meta::MetaError;
use fs3_meta::schema::{SmallRecord, keys};

#[tokio::test]
async fn damaged_records_are_listed_with_their_cause_and_hide_no_other_file() {
    let (kv, meta) = in_memory().await;
    let (mut root, mut files) = (Client::root(), Vec::new());
    for name in ["absent", "short", "checksum", "record", "intact"] {
        let inode_id = root.create(&meta, ROOT, name.as_bytes()).await.unwrap().inode.unwrap().inode_id;
        let (caller, small) = (root.next(), Some(small(b"text")));
        let request = SyncRequest { caller, inode_id, length: Some(4), small, ..Default::default() };
        call::<_, InodeReply>(&meta, method::SYNC, &request).await.unwrap();
        files.push(id(inode_id));
    }
    let damage = transact(kv.as_ref(), |tx| {
        tx.delete(&keys::small(files[0]));
        tx.put(&keys::small(files[1]), &SmallRecord::new(b"te".into()).encode());
        tx.put(&keys::small(files[2]), &SmallRecord { crc32c: 1, data: b"text".into() }.encode());
        tx.put(&keys::inode(files[3]), &[1, 1]);
        Ok::<_, MetaError>(())
    });
    damage.await.unwrap();
    let request = ListFilesRequest { caller: root.same(), check_inline: true, ..Default::default() };
    let reply: ListFilesReply = call(&meta, method::LIST_FILES, &request).await.unwrap();
    assert_eq!((reply.files.len(), reply.inodes, reply.next), (5, 6, 0));
    for (file, cause) in reply.files.iter().zip(["is missing", "2 bytes are stored", "checksum", "inode"]) {
        assert!(file.damage.contains(cause), "{cause}: {}", file.damage);
    }
    assert_eq!(reply.files[4].damage, "");
}

#[tokio::test]
async fn only_root_lists_and_names_span_pages() {
    let (_, meta) = in_memory().await;
    let caller = Client::new(2, 1, 1000).same();
    let request = ListFilesRequest { caller, ..Default::default() };
    for method in [method::LIST_FILES, method::LIST_NAMES, method::FIND_REFERENCED] {
        // The three requests have the caller in the same field.
        assert_eq!(kind(call::<_, ()>(&meta, method, &request).await), ErrorKind::PermissionDenied);
    }

    let mut root = Client::root();
    root.setxattr(&meta, ROOT, b"fs3.trash", b"1d", 0).await.unwrap();
    let file = root.create(&meta, ROOT, b"removed").await.unwrap().inode.unwrap().inode_id;
    for nth in 0..2100 {
        root.link(&meta, file, ROOT, nth.to_string().as_bytes()).await.unwrap();
    }
    root.unlink(&meta, ROOT, b"removed", false).await.unwrap();
    let (mut names, mut request) = (Vec::new(), ListNamesRequest { caller: root.same(), cursor: Vec::new() });
    loop {
        let reply: ListNamesReply = call(&meta, method::LIST_NAMES, &request).await.unwrap();
        names.extend(reply.names);
        if reply.next.is_empty() {
            break;
        }
        request.cursor = reply.next;
    }
    let removed = ListedName {
        parent: ROOT,
        name: "removed".into(),
        inode_id: file,
        is_directory: false,
        is_in_trash: true,
    };
    assert_eq!((names.len(), names.last()), (2101, Some(&removed)));
}

//! The hole map under reports of current and stale clients.

use crate::common::{Client, ROOT, call, in_memory, kind};
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use firefly_types::ErrorKind;
use fs3_meta::{Meta, MetaError};

fn ranges(bounds: &[u64]) -> Option<ByteRanges> {
    Some(ByteRanges { bounds: bounds.to_vec() })
}

/// Commits a report, and returns the file's holes.
async fn sync(
    meta: &std::sync::Arc<Meta>,
    client: &mut Client,
    request: SyncRequest,
) -> Result<Vec<u64>, MetaError> {
    let request = SyncRequest { caller: client.next(), ..request };
    let reply: InodeReply = call(meta, method::SYNC, &request).await?;
    Ok(reply.inode.unwrap().hole_map.unwrap().bounds)
}

#[tokio::test]
async fn only_current_reports_fill_holes() {
    let (_, meta) = in_memory().await;
    let mut client = Client::root();
    let inode_id = client.create(&meta, ROOT, b"f").await.unwrap().inode.unwrap().inode_id;
    let report = |length, filled: &[u64]| SyncRequest {
        inode_id,
        length,
        truncate_version: Some(0),
        filled: ranges(filled),
        ..Default::default()
    };
    assert_eq!(sync(&meta, &mut client, report(Some(100), &[0, 10, 90, 120])).await.unwrap(), [10, 90]);
    assert_eq!(sync(&meta, &mut client, report(None, &[40, 50])).await.unwrap(), [10, 40, 50, 90]);
    let punch = SyncRequest { punched: ranges(&[30, 60]), ..report(None, &[]) };
    assert_eq!(sync(&meta, &mut client, punch).await.unwrap(), [10, 90]);
    assert_eq!(
        sync(&meta, &mut client, report(None, &[40, 50])).await.unwrap(),
        [10, 90],
        "from before the punch"
    );
    assert_eq!(kind(sync(&meta, &mut client, report(None, &[50, 40])).await), ErrorKind::InvalidArgument);
    for (length, holes) in [(50, vec![10, 50]), (5, vec![]), (70, vec![5, 70])] {
        let truncate = SetAttrRequest { inode_id, length: Some(length), ..Default::default() };
        assert_eq!(client.setattr(&meta, truncate).await.unwrap().hole_map, ranges(&holes));
    }
}

//! The trace of requests that a replay prints.

use super::time::elapsed;
use crate::posix::Errno;
use firefly_proto::meta::*;
use firefly_proto::methods::meta as method;
use fs3_meta::MetaError;
use prost::Message;
use std::fmt::Debug;

fn pair<Q: Message + Default + Debug, R: Message + Default + Debug>(head: &[u8], reply: &[u8]) -> String {
    let (request, answer) = (Q::decode(head), R::decode(reply));
    // Omit the caller, the layout and default values, for readability.
    let text = format!("{:?} → {:?}", request.unwrap_or_default(), answer.unwrap_or_default());
    let mut short = text.replace("Some(", "(");
    for (from, to) in [("caller: (Caller {", "}), "), ("layout: (", "}), ")] {
        while let Some(at) = short.find(from) {
            let end = short[at..].find(to).map_or(short.len(), |end| at + end + to.len());
            short.replace_range(at..end, "");
        }
    }
    let is_set = |part: &&str| !["None", ": 0", "false", "\"\"", "[]"].iter().any(|end| part.ends_with(end));
    short.split(", ").filter(is_set).collect::<Vec<_>>().join(", ")
}

/// Prints a completed metadata call of `node`.
pub(super) fn call(node: u32, number: u16, head: &[u8], answer: &Result<Vec<u8>, MetaError>, began: f64) {
    let reply = answer.as_deref().unwrap_or_default();
    let text = match number {
        method::LOOKUP => pair::<LookupRequest, InodeReply>(head, reply),
        method::GET_ATTR => pair::<GetAttrRequest, InodeReply>(head, reply),
        method::SET_ATTR => pair::<SetAttrRequest, InodeReply>(head, reply),
        method::CREATE => pair::<CreateRequest, CreateReply>(head, reply),
        method::LINK => pair::<LinkRequest, InodeReply>(head, reply),
        method::CLONE => pair::<CloneRequest, CloneReply>(head, reply),
        method::UNLINK => pair::<UnlinkRequest, UnlinkReply>(head, reply),
        method::RENAME => pair::<RenameRequest, RenameReply>(head, reply),
        method::READ_DIR => pair::<ReadDirRequest, ReadDirReply>(head, reply),
        method::OPEN => pair::<OpenRequest, OpenReply>(head, reply),
        method::CLOSE => pair::<CloseRequest, CloseReply>(head, reply),
        method::SYNC => pair::<SyncRequest, InodeReply>(head, reply),
        method::WATCH => pair::<WatchRequest, WatchReply>(head, reply),
        method::RECALLED => pair::<RecalledRequest, RecalledReply>(head, reply),
        method::HOLD => pair::<HoldRequest, InodeReply>(head, reply),
        method::HOLD_NAMES => pair::<HoldNamesRequest, HoldNamesReply>(head, reply),
        method::CREATE_SNAPSHOT => pair::<CreateSnapshotRequest, SnapshotReply>(head, reply),
        method::DELETE_SNAPSHOT => pair::<DeleteSnapshotRequest, SnapshotReply>(head, reply),
        method::BATCH => {
            let step = |step: &BatchStep| match step.method as u16 {
                method::NEW_FILE => pair::<NewFileRequest, ()>(&step.request, &[]),
                method::UNLINK => pair::<UnlinkRequest, ()>(&step.request, &[]),
                method::RENAME => pair::<RenameRequest, ()>(&step.request, &[]),
                _ => pair::<SetAttrRequest, ()>(&step.request, &[]),
            };
            format!(
                "batch {:?}",
                BatchRequest::decode(head).unwrap_or_default().steps.iter().map(step).collect::<Vec<_>>()
            )
        }
        _ => format!("method {number:#06x}"),
    };
    let error = answer.as_ref().err().map(|error| format!(" {error}")).unwrap_or_default();
    println!("{began:.3}..{:.3}  node {node}: {text}{error}", elapsed().as_secs_f64());
}

/// Prints a FUSE request. A reply with an inode begins with the node id.
pub(super) fn request(node: u32, thread: u32, (opcode, inode): (u32, u64), answer: &Result<Vec<u8>, Errno>) {
    let answer = answer.as_ref().map(|answer| answer.first_chunk().copied().map(u64::from_ne_bytes));
    println!(
        "{:.3}  node {node}: thread {thread} opcode {opcode} inode {inode:#x} → {answer:x?}",
        elapsed().as_secs_f64()
    );
}

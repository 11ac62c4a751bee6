//! Descriptions of the metadata server's list of damaged files, for `ff status`, `ff fs damage` and the web UI.

use super::facts::Facts;
use firefly_proto::meta::{DamageKind, DamagePlace, DamageReply, DamagedFile};
use serde_json::{Value, json};

/// The files that a status names. `ff fs damage` has the others.
const MAX_LINES: usize = 10;

/// The listed files, the most urgent first.
pub fn files(reply: &DamageReply) -> impl Iterator<Item = &DamagedFile> {
    reply.list.iter().flat_map(|list| &list.files)
}

/// The number of damaged files that did not fit into the list.
pub fn omitted(reply: &DamageReply) -> u64 {
    reply.list.as_ref().map_or(0, |list| list.omitted)
}

/// Whether the caller may not see the file's path.
pub fn is_hidden(file: &DamagedFile) -> bool {
    file.inode_id == 0
}

/// The path of a file and its damage.
pub fn describe(file: &DamagedFile) -> String {
    let name = if file.path.is_empty() { format!("inode {}", file.inode_id) } else { file.path.clone() };
    let place = if file.place() == DamagePlace::Deleted { " (deleted or temporary)" } else { "" };
    let damage = match file.kind() {
        DamageKind::Lost => "data are missing or corrupt",
        DamageKind::Differing => "its replicas differ",
        DamageKind::Degraded => "readable, but a stripe lacks a chunk",
    };
    format!("{name}{place}: {damage}")
}

/// The first files that need attention. They may belong to any user.
pub fn lines(facts: &Facts) -> Vec<String> {
    let all = facts.damage.iter().flat_map(files);
    all.filter(|file| file.place() != DamagePlace::Deleted).take(MAX_LINES).map(describe).collect()
}

/// The list for `--json`.
pub fn to_json(reply: &DamageReply) -> Value {
    let entry = |file: &DamagedFile| {
        let damage = match file.kind() {
            DamageKind::Lost => "lost",
            DamageKind::Differing => "differing",
            DamageKind::Degraded => "degraded",
        };
        let place = match file.place() {
            DamagePlace::Live => "live",
            DamagePlace::Snapshot => "snapshot",
            DamagePlace::Deleted => "deleted",
        };
        let path = Some(&file.path).filter(|path| !path.is_empty());
        json!({ "path": path, "inode": file.inode_id, "damage": damage, "place": place })
    };
    json!({
        "files": files(reply).filter(|file| !is_hidden(file)).map(entry).collect::<Vec<_>>(),
        "hidden": files(reply).filter(|file| is_hidden(file)).count(),
        "omitted": omitted(reply),
        "checking": reply.is_checking,
    })
}

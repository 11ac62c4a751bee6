//! Data directories of earlier releases. The format of the volumes has never changed.
//!
//! Releases before 0.3.0 wrote no labels. The disk gets its label when it is opened, and a target when it next serves.
//! Each is one atomic write, so a kill at any point is harmless.

use crate::engine::is_full;
use crate::labels::DataDir;
use firefly_types::{ClusterId, NodeId};
use std::io;
use std::path::Path;

/// Opens a data directory, and labels it if it has no label. `None`: the disk is too full for that. It must still serve
/// reads and removals, and is labelled at a later start.
pub(crate) fn label(path: &Path, cluster: ClusterId, node: NodeId) -> io::Result<Option<DataDir>> {
    match DataDir::open(path, cluster, node) {
        Err(error) if is_full(&error) => Ok(None),
        opened => opened.map(Some),
    }
}

/// Adds the line of times to a scrub record of 0.5.0 or earlier, which has only one line. Zero stands for unknown.
pub(crate) fn scrub_record(text: &str) -> String {
    if text.lines().count() == 1 { format!("{}\n0 0\n", text.trim_end()) } else { text.to_owned() }
}

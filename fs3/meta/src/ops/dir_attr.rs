//! The `fs3.*` extended attributes of directories, which control how their files are stored. They are part of
//! the inode, and new subdirectories inherit them.

use super::coding::no_chains;
use super::trash::parse_keep;
use crate::error::MetaError;
use crate::layout::{ClusterLayout, MAX_STRIPE};
use crate::schema::{FileLayout, InodeRecord, Kind};
use firefly_types::{ByteSize, DataId, Span};
use fs3_core::coding::{CODING_XATTR, Scheme};
use fs3_core::layout::{MAX_CHUNK_BYTES, MIN_CHUNK_BYTES};

/// One of these attributes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirAttr {
    /// Layout of new files, as text: `chunk=4MiB stripe=8`, either part may be absent.
    Layout,
    /// Retention period of the trash, such as `7d`.
    Trash,
    /// Erasure-coding scheme, such as `6+2`.
    Coding,
}

impl DirAttr {
    pub(crate) const ALL: [DirAttr; 3] = [Self::Layout, Self::Trash, Self::Coding];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Layout => "fs3.layout",
            Self::Trash => "fs3.trash",
            Self::Coding => CODING_XATTR,
        }
    }

    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|own| own.name().as_bytes() == name)
    }

    pub(crate) fn get(self, inode: &InodeRecord) -> Option<Vec<u8>> {
        let value = match self {
            _ if inode.kind != Kind::Directory => None,
            Self::Layout => {
                let has_some = inode.layout.chunk_bytes != 0 || inode.layout.stripe != 0;
                has_some.then(|| show_layout(&inode.layout))
            }
            Self::Trash => (inode.keeps() > 0).then(|| Span::from_secs(inode.keeps().into()).to_string()),
            Self::Coding => inode.layout.coding.map(|scheme| scheme.to_string()),
        };
        value.map(String::into_bytes)
    }

    pub(crate) fn set(
        self,
        inode: &mut InodeRecord,
        value: &[u8],
        cluster: &ClusterLayout,
    ) -> Result<(), MetaError> {
        match self {
            Self::Layout => inode.layout = FileLayout { coding: inode.layout.coding, ..parse_layout(value)? },
            Self::Trash => inode.set_keeps(parse_keep(value)?),
            Self::Coding => {
                let scheme: Result<Scheme, String> = String::from_utf8_lossy(value).parse();
                let scheme = scheme.map_err(|why| MetaError::Invalid(format!("fs3.coding: {why}")))?;
                if cluster.coded_chains(scheme, DataId(0)).is_empty() {
                    return Err(no_chains(scheme));
                }
                inode.layout.coding = Some(scheme);
            }
        }
        Ok(())
    }

    pub(crate) fn clear(self, inode: &mut InodeRecord) {
        match self {
            Self::Layout => {
                inode.layout = FileLayout { coding: inode.layout.coding, ..FileLayout::default() };
            }
            Self::Trash => inode.set_keeps(0),
            Self::Coding => inode.layout.coding = None,
        }
    }
}

fn parse_layout(value: &[u8]) -> Result<FileLayout, MetaError> {
    let bad = |why: String| {
        MetaError::Invalid(format!("fs3.layout: {why}; expected a value such as \"chunk=4MiB stripe=8\""))
    };
    let text = std::str::from_utf8(value).map_err(|_| bad("the value is not UTF-8".into()))?;
    let mut layout = FileLayout::default();
    for part in text.split_ascii_whitespace() {
        match part.split_once('=') {
            Some(("chunk", size)) => {
                let size = ByteSize::parse_or_bytes(size).map_err(|e| bad(format!("{e}")))?;
                layout.chunk_bytes = u32::try_from(size.0)
                    .ok()
                    .filter(|n| n.is_power_of_two() && (MIN_CHUNK_BYTES..=MAX_CHUNK_BYTES).contains(n))
                    .ok_or_else(|| {
                        bad(format!(
                            "the chunk size must be a power of two from {MIN_CHUNK_BYTES} to \
                             {MAX_CHUNK_BYTES} bytes"
                        ))
                    })?;
            }
            Some(("stripe", n)) => {
                layout.stripe = n
                    .parse()
                    .ok()
                    .filter(|n| (1..=MAX_STRIPE).contains(n))
                    .ok_or_else(|| bad(format!("the stripe must be 1 to {MAX_STRIPE} chains")))?;
            }
            _ => return Err(bad(format!("unknown option {part:?}"))),
        }
    }
    if layout == FileLayout::default() {
        return Err(bad("no option is set".into()));
    }
    Ok(layout)
}

fn show_layout(layout: &FileLayout) -> String {
    let mut parts = Vec::new();
    if layout.chunk_bytes != 0 {
        parts.push(format!("chunk={}", ByteSize(layout.chunk_bytes.into())));
    }
    if layout.stripe != 0 {
        parts.push(format!("stripe={}", layout.stripe));
    }
    parts.join(" ")
}

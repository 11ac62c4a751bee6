//! Attributes in a fraction of the memory of an [`Inode`], so that a data set of millions of files fits in the cache.

use firefly_proto::meta::{Inode, Layout};
use prost::Message;
use std::collections::HashSet;
use std::sync::Arc;

/// Layouts that can be shared at a time. A cluster has about one for each chain.
const MAX_LAYOUTS: usize = 16_384;

pub(super) struct PackedAttr {
    /// Without the layout.
    encoded: Box<[u8]>,
    layout: Option<Arc<Layout>>,
    /// Includes the layout for the first of its files.
    pub(super) bytes: usize,
}

impl PackedAttr {
    pub(super) fn unpack(&self) -> Inode {
        let attr = Inode::decode(&*self.encoded).expect("this process has encoded it");
        Inode { layout: self.layout.as_deref().cloned(), ..attr }
    }
}

/// The distinct layouts. With up to 128 chains, a layout is several times as large as the other attributes.
#[derive(Default)]
pub(super) struct Packer(HashSet<Arc<Layout>>);

impl Packer {
    pub(super) fn pack(&mut self, mut attr: Inode) -> PackedAttr {
        let mut bytes = 0;
        let layout = attr.layout.take().map(|layout| {
            self.0.get(&layout).cloned().unwrap_or_else(|| {
                if self.0.len() == MAX_LAYOUTS {
                    self.0.clear();
                }
                bytes = size_of::<Layout>() + size_of_val(&layout.chains[..]);
                let layout = Arc::new(layout);
                self.0.insert(layout.clone());
                layout
            })
        });
        let encoded = attr.encode_to_vec().into_boxed_slice();
        PackedAttr { bytes: bytes + encoded.len(), encoded, layout }
    }
}

//! A job's specification, shared by the jobs of an array.

use crate::spec::{Dependency, JobSpec};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::ops::Deref;
use std::sync::{Arc, LazyLock};

/// The memory that a text takes beyond its characters: its header, and the allocator's.
const TEXT_OVERHEAD_BYTES: usize = 48;

static OMITTED: LazyLock<SharedSpec> = LazyLock::new(|| JobSpec::default().into());

/// An immutable specification. Clones share it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SharedSpec(Arc<Measured>);

#[derive(Debug, PartialEq, Eq)]
struct Measured {
    bytes: u64,
    spec: JobSpec,
}

impl SharedSpec {
    /// The placeholder in a record whose specification is stored elsewhere. It is left out of the record's JSON.
    pub fn omitted() -> Self {
        OMITTED.clone()
    }

    pub fn is_omitted(&self) -> bool {
        self.address() == OMITTED.address()
    }

    /// Identifies this specification and its clones, as long as one of them exists.
    pub fn address(&self) -> usize {
        Arc::as_ptr(&self.0).addr()
    }

    /// Its approximate size in memory.
    pub(crate) fn bytes(&self) -> u64 {
        self.0.bytes
    }
}

impl From<JobSpec> for SharedSpec {
    fn from(spec: JobSpec) -> Self {
        Self(Arc::new(Measured { bytes: bytes_of(&spec), spec }))
    }
}

impl Deref for SharedSpec {
    type Target = JobSpec;

    fn deref(&self) -> &JobSpec {
        &self.0.spec
    }
}

impl Serialize for SharedSpec {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.spec.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SharedSpec {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        JobSpec::deserialize(deserializer).map(Self::from)
    }
}

/// The approximate size of a specification in memory. Short names count as part of a job's fixed size.
pub(crate) fn bytes_of(spec: &JobSpec) -> u64 {
    let maps = [&spec.env, &spec.encrypted_env, &spec.labels].into_iter().flatten();
    let lists = [&spec.command, &spec.only_nodes, &spec.without_nodes, &spec.ports].into_iter().flatten();
    let container =
        spec.container.iter().flat_map(|c| c.mounts.iter().chain(&c.keep_env).chain([&c.workdir]));
    let paths = [&spec.working_directory, &spec.output, &spec.error, &spec.snapshot, &spec.array_numbers];
    let texts = maps.flat_map(|(name, value)| [name, value]).chain(lists).chain(container).chain(paths);
    let texts = texts.chain(spec.pins.iter().flat_map(|pin| [&pin.path, &pin.snapshot]));
    let text_bytes: usize = texts.map(|text| text.len() + TEXT_OVERHEAD_BYTES).sum();
    (text_bytes + spec.after.len() * size_of::<Dependency>()) as u64
}

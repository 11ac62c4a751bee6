//! Stored records: metadata, ACLs, the storage engine and the store.

#![no_main]

firefly_fuzz::target!(
    fs3_meta::schema::fuzzing::DECODERS,
    fs3_storage::engine::fuzzing::DECODERS,
    firefly_store::fuzzing::DECODERS,
    firefly_types::machine::DECODERS
);

//! Recovery of a storage target from a damaged volume whose checksums are valid.

#![no_main]

firefly_fuzz::target!(fs3_storage::engine::fuzzing::RECOVERY);

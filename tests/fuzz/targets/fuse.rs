//! FUSE requests.

#![no_main]

firefly_fuzz::target!(fs3_fuse::fuzzing::DECODERS);

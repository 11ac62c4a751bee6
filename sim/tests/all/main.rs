//! What must hold in simulated worlds. One program, since each more costs another link.

mod mounts;
mod posix;
mod posix_random;
mod recovery;
mod steady;
mod world;

//! The store as its users see it. One program, since each more costs another link.

mod damage;
mod full_disk;
mod power_cut;
mod several;
mod transactions;

//! The metadata server as its clients and its disk see it. One program, since each more costs another link.

mod clones;
mod coding;
mod common;
mod door;
mod exactly_once;
mod holes;
mod inventory;
mod leases;
mod lifetime;
mod lists;
mod locks;
mod model;
mod orphans;
mod quotas;
mod restore;
mod served;
mod settings;
mod small;
mod sole_holder;
mod trash;
mod trees;

//! Integration tests of the metadata server. They are one binary, to save link time.

mod acl;
mod bad_items;
mod clones;
mod coding;
mod common;
mod door;
mod exactly_once;
#[cfg(debug_assertions)]
mod growth;
mod holes;
mod inline;
mod inventory;
mod keys;
mod leases;
mod lifetime;
mod locks;
mod model;
mod orphans;
mod outages;
mod quotas;
mod restore;
mod served;
mod settings;
mod snapshot_schedules;
mod snapshot_space;
mod snapshots;
mod sole_holder;
mod stalls;
mod trash;
mod trees;

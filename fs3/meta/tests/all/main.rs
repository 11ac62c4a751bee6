//! Integration tests of the metadata server. They are one binary, to save link time.

mod acl;
mod clones;
mod coding;
mod common;
mod door;
mod exactly_once;
mod holes;
mod inline;
mod inventory;
mod keys;
mod leases;
mod lifetime;
mod locks;
mod model;
mod orphans;
mod quotas;
mod restore;
mod served;
mod settings;
mod snapshot_schedules;
mod snapshot_space;
mod snapshots;
mod sole_holder;
mod trash;
mod trees;

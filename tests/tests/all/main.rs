//! The whole product, as its users have it. One program, since each more costs another link.

mod access_lists;
mod arrays;
mod backup;
mod bucket;
mod cli;
mod clones;
mod coding;
mod control;
mod csi;
mod disks;
mod durability;
mod etcd;
mod faults;
mod file_locks;
mod fsck;
mod jobs;
mod metrics;
mod missing_data;
mod mounting;
mod mounts;
mod nemesis;
mod nodes;
mod operations;
mod outages;
mod packages;
mod parts;
mod people;
mod quickstart;
mod quotas;
mod rings;
mod several_machines;
mod slurm;
mod space;
mod state_folder;
mod stored;
mod training;
mod trash;

#[used]
#[unsafe(link_section = ".init_array")]
static ISOLATE: extern "C" fn() = firefly_tests::isolation::enter_mount_namespace;

//! End-to-end tests of the whole product. They form one binary, because each further binary costs another
//! link step.

mod accidents;
mod acls;
mod addresses;
mod adoption;
mod arrays;
mod backup;
mod benchmark;
mod bucket;
mod cli;
mod clones;
mod coding;
mod container_layers;
mod containers;
mod control;
mod credentials;
mod csi;
mod disks;
mod doctor;
mod durability;
mod etcd;
mod faults;
mod file_locks;
mod founding;
mod fsck;
mod goodput;
mod image_sources;
mod images;
mod job_faults;
mod jobs;
mod joining;
mod keys;
mod limits;
mod many_disks;
mod metrics;
mod missing_data;
mod mounting;
mod mounts;
mod nemesis;
mod nodes;
mod notifications;
mod observation;
mod operations;
mod outages;
mod packages;
mod parts;
mod pins;
mod quickstart;
mod quotas;
mod rclone;
mod rings;
mod sessions;
mod several_machines;
mod slurm;
mod snapshot_maintenance;
mod snapshots;
mod space;
mod state_directory;
mod stored;
mod training;
mod transfer;
mod trash;
mod users;

#[used]
#[unsafe(link_section = ".init_array")]
static ISOLATE: extern "C" fn() = firefly_tests::isolation::enter_mount_namespace;

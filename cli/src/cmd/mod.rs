//! The commands, one file each.

mod attention;
pub mod audit;
pub mod backups;
pub mod csi;
pub mod dashboard;
pub mod doctor;
pub mod down;
pub mod fs;
pub mod init;
pub mod job;
pub mod network;
pub mod node;
pub mod perf;
mod plural;
pub mod ranks;
mod recover;
pub mod reduce;
mod restore;
pub mod run;
pub mod sim;
pub mod status;
pub mod store;
pub mod token;
pub mod up;
pub mod upgrade;
pub mod validate;

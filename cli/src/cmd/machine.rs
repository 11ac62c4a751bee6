//! `ff machine`: this machine's identity, and the addresses of other machines.

use anyhow::{Context as _, Result};
use firefly_context::Global;
use firefly_node::NodeConfig;
use serde_json::json;
use std::net::IpAddr;
use std::path::PathBuf;

/// Adapt this machine to replaced hardware or to a moved control plane
#[derive(clap::Subcommand, Debug)]
pub enum MachineCommand {
    /// Make this machine the owner of its configured roles and disks, in place of another machine
    ///
    /// The cluster refuses a copy of a machine's configuration or disk image. Run this as root after you have replaced
    /// the mainboard, or moved the disks or a backup to this machine. The former machine must stay off. A running
    /// `ff serve` restarts.
    Accept {
        /// The node's configuration
        #[arg(long, value_name = "FILE", default_value = "/etc/firefly/node.toml")]
        config: PathBuf,
    },
    /// Tell this machine the new address of a manager and scheduler that it cannot find
    ///
    /// Run this as root. Running servers, agents and mounts use the address within seconds.
    Redirect {
        /// The address or host name in this machine's configuration
        #[arg(value_name = "OLD")]
        old: super::init::Host,
        /// The present IP address of that machine
        #[arg(value_name = "NEW")]
        new: IpAddr,
    },
}

/// Runs `ff machine`.
pub fn run(command: MachineCommand, global: &Global) -> Result<()> {
    let message = match command {
        MachineCommand::Accept { config } => {
            firefly_node::accept_machine(&NodeConfig::load(&config)?)?;
            format!("this machine now owns the roles and disks in {}", config.display())
        }
        MachineCommand::Redirect { old, new } => {
            let dir = global.state.clone().unwrap_or_else(|| firefly_node::CONFIG_DIR.into());
            firefly_control::set_redirect(&dir, &old.to_string(), Some(new)).with_context(|| {
                format!("cannot save the address in {}; run this command as root", dir.display())
            })?;
            format!("this machine now also looks for the servers of {old} at {new}")
        }
    };
    println!("{}", if global.json { json!({ "message": message }).to_string() } else { message });
    Ok(())
}

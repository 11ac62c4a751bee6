//! What the ranks of a job with roles learn about each other.

use scheduler_core::{Core, Job};
use scheduler_job::variables::{ROLE, ROLES};
use std::collections::HashMap;

fn list(items: impl Iterator<Item = String>) -> String {
    Vec::from_iter(items).join(",")
}

/// The variables with the rank's own role and the addresses of all roles. None for a job without roles.
/// `node_names` gives the names of a role's nodes for Slurm's variables.
pub(crate) fn variables(
    job: &Job,
    core: &Core,
    node_names: fn(&Job, &Core) -> Vec<String>,
) -> HashMap<String, String> {
    let mut env = HashMap::new();
    if job.spec.role.is_none() {
        return env;
    }
    env.extend([ROLE, "ROLE_NAME"].map(|name| (name.to_owned(), job.role_name().to_owned())));
    env.insert(ROLES.into(), list(core.roles(job).map(|role| role.role_name().to_owned())));
    let host = |node| core.node(node).map_or("", |node| node.record.info.address.as_str());
    let address = |node, port: u16| match host(node) {
        host if host.contains(':') => format!("[{host}]:{port}"),
        host => format!("{host}:{port}"),
    };
    for (role, attempt) in core.roles(job).filter_map(|role| Some((role, role.attempt()?))) {
        let mut set = |name: &str, value| {
            env.insert(format!("FIREFLY_ROLE_{}_{name}", role.role_name()).to_uppercase(), value)
        };
        set("JOB_ID", role.id.0.to_string());
        set("WORLD_SIZE", attempt.ranks.len().to_string());
        set("HOSTS", list(attempt.seats.iter().map(|seat| host(seat.node).to_owned())));
        set("MASTER", address(attempt.master(), attempt.master_port));
        for (index, name) in role.spec.ports.iter().enumerate() {
            let ranks =
                attempt.ranks.iter().filter_map(|slot| Some(address(slot.node, *slot.ports.get(index)?)));
            set(&format!("ADDR_{name}"), list(ranks));
        }
    }
    for (index, role) in core.roles(job).enumerate().filter(|_| job.spec.slurm) {
        env.insert(format!("SLURM_JOB_ID_HET_GROUP_{index}"), role.id.0.to_string());
        env.insert(format!("SLURM_JOB_NODELIST_HET_GROUP_{index}"), node_names(role, core).join(","));
    }
    env
}

/// The ports that a rank must use again, because its role restarts alone: that of the rendezvous in rank 0, and then the
/// named ones. Empty for any other rank.
pub(crate) fn earlier_ports(job: &Job, rank: u32) -> Vec<u32> {
    let Some(attempt) = job.attempt().filter(|_| job.spec.is_side_role()) else { return Vec::new() };
    let named = attempt.ranks.get(rank as usize).into_iter().flat_map(|slot| &slot.ports);
    let master = Some(&attempt.master_port).filter(|port| rank == 0 && **port != 0);
    master.into_iter().chain(named).map(|port| u32::from(*port)).collect()
}

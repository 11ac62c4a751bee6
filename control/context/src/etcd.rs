//! Server discovery through a site's etcd, for configurations that name no addresses.

use anyhow::{Context as _, Result, bail};
use firefly_control::{MANAGER, SCHEDULER};
use firefly_etcd::{EtcdSettings, Site};

/// The placeholder for manager addresses that are discovered through etcd.
pub fn any_manager() -> String {
    MANAGER.into()
}

/// The placeholder for scheduler addresses that are discovered through etcd.
pub fn any_scheduler() -> String {
    SCHEDULER.into()
}

/// Enables discovery through the configured etcd for this process. Without one, fails if any of the configured
/// `addresses` is a placeholder.
pub fn open<'a>(
    etcd: Option<&EtcdSettings>,
    cluster: &str,
    addresses: impl IntoIterator<Item = &'a String>,
) -> Result<Option<Site>> {
    let Some(etcd) = etcd else {
        if let Some(role) = addresses.into_iter().find(|it| [MANAGER, SCHEDULER].contains(&it.as_str())) {
            bail!("the configuration names no `{role}`, and no [etcd] that knows where one runs");
        }
        return Ok(None);
    };
    let cluster = cluster.parse().context("cluster_id is not 32 hexadecimal digits")?;
    let site = Site::new(etcd.clone(), cluster)?;
    firefly_control::set_finder(site.clone());
    Ok(Some(site))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_addresses_are_required_without_etcd() {
        let cluster = "0".repeat(32);
        let named = "10.0.0.1:7400".to_owned();
        assert!(open(None, &cluster, [&named]).unwrap().is_none());
        let error = open(None, &cluster, [&named, &any_scheduler()]).err().unwrap().to_string();
        assert!(error.contains("`scheduler`") && error.contains("[etcd]"), "{error}");
    }
}

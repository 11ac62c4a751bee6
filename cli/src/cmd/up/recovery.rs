//! `ff up --recover`: the successor of a lost cluster, on this machine.

use anyhow::{Context as _, Result, ensure};
use firefly_local::{LocalCluster, Shape};
use firefly_node::RoleSettings;
use firefly_recovery::{RecoverArgs, Source, read_secret};
use firefly_store::BackupPlace;
use std::fs;
use std::path::Path;

/// A file in the state directory of a successor, with the ID of its file backup.
const MARKER: &str = "recovered-backup";

/// Fails if `args` ask for another recovery than the one that has created this cluster.
pub(super) fn check_repeat(cluster: &LocalCluster, args: &RecoverArgs) -> Result<()> {
    let Some(file) = &args.recover else { return Ok(()) };
    let is_same = |id: String| args.backup_id.as_ref().is_none_or(|wanted| id.starts_with(wanted));
    ensure!(
        fs::read_to_string(cluster.state().join(MARKER)).is_ok_and(is_same)
            && read_secret(file)? == cluster.context()?.secret,
        "cannot recover into {}: it holds a cluster; choose a new directory with --state",
        cluster.state().display()
    );
    Ok(())
}

/// Lays out the successor. `backup` is the location of the control plane's backup, if the user has given one.
pub(in crate::cmd) async fn create(
    cluster: &LocalCluster,
    shape: &Shape,
    file: &Path,
    args: &RecoverArgs,
    backup: Option<&BackupPlace>,
) -> Result<()> {
    let (source, state) = (Source::open(file, args, backup).await?, cluster.state());
    // An interrupted attempt has started no role, so its files have no value.
    if state.join(MARKER).exists() && fs::read_dir(cluster.logs()).is_ok_and(|mut logs| logs.next().is_none())
    {
        for entry in fs::read_dir(state)? {
            let path = entry?.path();
            let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.with_context(|| format!("cannot remove {}", path.display()))?;
        }
    }
    let mut description = cluster.lay_out(shape, source.secret())?;
    fs::write(state.join(MARKER), &source.backup().id)?;
    source.describe(&mut description);
    let settings = RoleSettings::parse(&std::mem::take(&mut description.role_settings))?;
    let mut stores = Vec::new();
    for name in cluster.roles()? {
        let mut config = cluster.configuration(&name)?;
        settings.apply(&mut config);
        (config.net.tls, config.shared_dir) = (description.net.tls, description.shared_dir.clone());
        fs::write(cluster.config_path(&name), toml::to_string_pretty(&config)?)?;
        let first_members = config.stores().filter(|(.., member)| member.is_none_or(|id| id == 1));
        stores.extend(first_members.map(|(role, dir, _)| (role, state.join(dir))));
    }
    source.control_plane_location().map_or(Ok(()), |location| cluster.set_backup_location(location))?;
    source.seed(stores).await?;
    cluster.complete(&description)
}

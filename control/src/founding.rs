//! A machine's memory of the founding of each role that it has used. It refuses a role that has started empty again.

use crate::members::{CACHE_DIR, write};
use firefly_proto::store as proto;
use firefly_types::founding::Founding;
use firefly_types::lock;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Mutex;

/// By cluster and role, for processes that cannot write a file.
static KNOWN: Mutex<BTreeMap<(String, String), Founding>> = Mutex::new(BTreeMap::new());

fn file(cluster: &str, role: &str) -> Option<PathBuf> {
    let is_plain = cluster.chars().chain(role.chars()).all(|c| c.is_ascii_alphanumeric());
    CACHE_DIR.get().filter(|_| is_plain).map(|dir| dir.join(format!("founding-{role}-{cluster}")))
}

fn known(cluster: &str, role: &str) -> Option<Founding> {
    let in_memory = lock(&KNOWN).get(&(cluster.to_owned(), role.to_owned())).copied();
    in_memory.or_else(|| {
        let text = std::fs::read_to_string(file(cluster, role)?).ok()?;
        let (time_ms, is_confirmed) = text.strip_suffix('\n')?.split_once(' ')?;
        Some(Founding { time_ms: time_ms.parse().ok()?, is_confirmed: is_confirmed.parse().ok()? })
    })
}

/// Whether this process, or an earlier one with the same directory, has used the role.
pub fn is_founding_known(cluster: &str, role: &str) -> bool {
    known(cluster, role).is_some()
}

/// Remembers a server's founding. If it must not be used, returns the known one and the reason.
pub(crate) fn admit(offered: &proto::Founding) -> Result<(), (proto::Founding, String)> {
    let proto::Founding { cluster_id, role, time_ms, is_confirmed } = offered;
    let (founding, before) =
        (Founding { time_ms: *time_ms, is_confirmed: *is_confirmed }, known(cluster_id, role));
    if let Some(Founding { time_ms, is_confirmed }) = before.filter(|known| !known.admits(founding)) {
        let why = format!(
            "this {role} does not have the data of the one that this machine has used before, for example after a \
             reinstallation: on its machine, run `ff store restore`, or accept its data with `ff store found`"
        );
        return Err((proto::Founding { time_ms, is_confirmed, ..offered.clone() }, why));
    }
    lock(&KNOWN).insert((cluster_id.clone(), role.clone()), founding);
    // Also if only the file is missing: its directory may not have existed at first.
    if let Some(path) = file(cluster_id, role).filter(|path| before != Some(founding) || !path.exists())
        && let Err(error) = write(&path, &format!("{time_ms} {is_confirmed}\n"))
    {
        tracing::debug!(%error, path = %path.display(), "cannot record the founding of a role");
    }
    Ok(())
}

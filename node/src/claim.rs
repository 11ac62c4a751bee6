//! The folder of a role's store says whose it is: with the data of another cluster, files would lead to chunks of others.

use anyhow::{Context as _, Result, bail};
use firefly_types::ClusterId;
use std::io::ErrorKind;
use std::path::Path;

const FILE: &str = "cluster";

/// Refuses the folder of another cluster than `ours`.
pub(crate) fn check(folder: &Path, ours: ClusterId) -> Result<()> {
    let path = folder.join(FILE);
    let owner = match std::fs::read_to_string(&path) {
        Ok(owner) => owner,
        // It is new, or of a release that did not say so.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    // What a full disk has left of it says nothing.
    match owner.trim().parse::<ClusterId>() {
        Ok(owner) if owner != ours => bail!(
            "cannot open {}: it holds data of cluster {owner}, but this node belongs to cluster {ours}; \
             correct `data_dir` or `cluster_id` in the configuration",
            folder.display()
        ),
        _ => Ok(()),
    }
}

/// From now on the folder is that of `ours`.
pub(crate) fn claim(folder: &Path, ours: ClusterId) {
    let (path, text) = (folder.join(FILE), format!("{ours}\n"));
    if std::fs::read_to_string(&path).is_ok_and(|said| said == text) {
        return;
    }
    // A full disk is no reason to keep the role from starting.
    if let Err(error) = std::fs::write(&path, text) {
        tracing::warn!(%error, "cannot record the cluster ID in {}", folder.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_belongs_to_the_first_cluster_that_uses_it() {
        let dir = tempfile::tempdir().unwrap();
        let (ours, theirs) = (ClusterId(1), ClusterId(2));
        check(dir.path(), ours).unwrap();
        claim(dir.path(), ours);
        check(dir.path(), ours).unwrap();
        let refused = check(dir.path(), theirs).unwrap_err().to_string();
        assert!(refused.contains(&ours.to_string()) && refused.contains(&theirs.to_string()), "{refused}");
        std::fs::write(dir.path().join(FILE), "").unwrap();
        check(dir.path(), theirs).unwrap();
    }
}

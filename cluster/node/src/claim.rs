//! Cluster ownership of a role's store directory. Another cluster's metadata would point at unrelated chunks.

use anyhow::{Context as _, Result, bail};
use firefly_types::ClusterId;
use std::io::ErrorKind;
use std::path::Path;

const FILE: &str = "cluster";

/// Fails if the directory belongs to a cluster other than `ours`.
pub(crate) fn check(dir: &Path, ours: ClusterId) -> Result<()> {
    let path = dir.join(FILE);
    let owner = match std::fs::read_to_string(&path) {
        Ok(owner) => owner,
        // The directory is new, or was created by a release that did not record the owner.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
    };
    // A full disk can leave an unparsable file, which identifies no owner.
    match owner.trim().parse::<ClusterId>() {
        Ok(owner) if owner != ours => bail!(
            "cannot open {}: it holds data of cluster {owner}, but this node belongs to cluster {ours}; \
             correct `data_dir` or `cluster_id` in the configuration",
            dir.display()
        ),
        _ => Ok(()),
    }
}

/// Records `ours` as the directory's owner.
pub(crate) fn claim(dir: &Path, ours: ClusterId) {
    let (path, text) = (dir.join(FILE), format!("{ours}\n"));
    if std::fs::read_to_string(&path).is_ok_and(|recorded| recorded == text) {
        return;
    }
    // A full disk is no reason to keep the role from starting.
    if let Err(error) = std::fs::write(&path, text) {
        tracing::warn!(%error, "cannot record the cluster ID in {}", dir.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_belongs_to_the_first_cluster_that_uses_it() {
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

//! State directories of release 0.1.0. They have no file `home`, and their configurations have absolute paths.

use crate::state::StateDir;
use anyhow::Result;
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// The location that the configurations of such a directory name. `None` once their paths are relative.
pub fn former_home(dir: &StateDir) -> Result<Option<PathBuf>> {
    let path = dir.config_path("manager");
    if !path.exists() {
        return Ok(None);
    }
    #[derive(Deserialize)]
    struct Paths {
        secret_file: PathBuf,
    }
    let config: Paths = firefly_types::config::load(&path)?;
    Ok(config.secret_file.parent().filter(|dir| dir.is_absolute()).map(Path::to_owned))
}

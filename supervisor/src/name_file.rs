//! Records the name of a node without `cluster.node_id`, for its next start and for the CLI, which cannot read the log.

use mareedb_config::{Config, NAME_FILE};
use std::fs;
use std::path::Path;

/// Records `name`, or removes the file if there is none. The caller must hold the directory's lock.
pub(crate) fn update(config: &Config, name: Option<&str>) {
    if config.recorded_name().as_deref() == name {
        return;
    }
    let path = Path::new(&config.server.data_dir).join(NAME_FILE);
    // An earlier run as root may have left a file that the node's user cannot write.
    let _ = fs::remove_file(&path);
    if let Some(Err(error)) = name.map(|name| fs::write(&path, format!("{name}\n"))) {
        // The next start reads the name from the log instead.
        tracing::debug!(%error, "cannot write {}", path.display());
    }
}

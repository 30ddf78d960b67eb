//! Finds the programs of Kubernetes.

use crate::process::directory_from_script;
use std::path::PathBuf;

/// Returns the directory of kube-apiserver and kubectl, and prints their versions. `scripts/kubernetes` takes it from
/// `MAREEDB_KUBERNETES` or `PATH`.
///
/// # Errors
/// Returns the script's error message if the programs are not available.
pub fn directory() -> Result<PathBuf, String> {
    directory_from_script("kubernetes", &["kubectl"])
}

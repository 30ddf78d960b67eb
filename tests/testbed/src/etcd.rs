//! Finds a real etcd to compare with, and waits for servers of the etcd API.

use crate::http::Client;
use crate::process::directory_from_script;
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Returns the path of `etcd`, `etcdctl` or `etcdutl` in version 3.5.30 or later. `scripts/etcd` takes them from
/// `MAREEDB_ETCD` or `PATH`, or downloads them. The first call prints their versions.
///
/// # Errors
/// Returns the script's error message if the programs are not available.
pub fn executable(name: &str) -> Result<PathBuf, String> {
    static DIRECTORY: LazyLock<Result<PathBuf, String>> = LazyLock::new(|| directory_from_script("etcd", &[]));
    Ok(DIRECTORY.clone()?.join(name))
}

/// Returns a command for etcd or etcdctl that ignores the user's settings. Both programs read each option from an
/// environment variable too, and exit if it conflicts with a flag.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD")) {
        command.env_remove(name);
    }
    command
}

/// Waits until etcd, or a node's etcd API, reports at `/health` that it can serve requests.
///
/// # Errors
/// Returns the last response or connection error after `limit`.
pub async fn await_healthy(addr: SocketAddr, limit: Duration) -> Result<(), String> {
    let (mut client, deadline) = (Client::new(addr), Instant::now() + limit);
    loop {
        let problem = match client.get("/health").await {
            Ok(response) if response.json()["health"] == "true" => return Ok(()),
            Ok(response) => format!("{}: {}", response.status, String::from_utf8_lossy(&response.body)),
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(format!("the etcd API at {addr} was not healthy within {limit:?}: {problem}"));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

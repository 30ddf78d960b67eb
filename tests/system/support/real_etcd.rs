//! Runs a real etcd, as a source of imports and as the reference for the etcd API.

use super::TIMEOUT;
use mareedb_testbed::cluster::{Addresses, ETCD_PORT, GRPC_PORT};
use mareedb_testbed::etcd;
use mareedb_testbed::process::spawn_child;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Child;
use tempfile::TempDir;

/// An etcd cluster of one member, which is killed when this is dropped.
pub struct RealEtcd {
    /// The address for clients.
    pub addr: SocketAddr,
    child: Child,
    dir: TempDir,
    _addresses: Addresses,
}

impl RealEtcd {
    /// Starts an empty etcd and waits until it serves. Reports the test as skipped if etcd is not available.
    pub async fn start() -> Option<RealEtcd> {
        let program = etcd::executable("etcd").inspect_err(|reason| eprintln!("SKIPPED: {reason}")).ok()?;
        let (addresses, dir) = (Addresses::claim(1), tempfile::tempdir().unwrap());
        let addr = SocketAddr::from((addresses.hosts[0], ETCD_PORT));
        let (url, peer) = (format!("http://{addr}"), format!("http://{}:{GRPC_PORT}", addr.ip()));
        let mut command = etcd::command(program);
        command
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url, "--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer, "--initial-cluster", &format!("default={peer}")])
            .args(["--unsafe-no-fsync", "--log-level", "error"])
            .current_dir(&dir)
            .stderr(File::create(dir.path().join("log")).unwrap());
        let child = spawn_child(command).expect("etcd should start");
        let real = RealEtcd { addr, child, dir, _addresses: addresses };
        if let Err(reason) = etcd::await_healthy(addr, TIMEOUT).await {
            panic!("{reason}\n{}", real.log());
        }
        Some(real)
    }

    /// Returns the URL for clients.
    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Returns the errors that etcd has logged.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for RealEtcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

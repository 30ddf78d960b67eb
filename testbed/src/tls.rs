//! Certificates for nodes, made by `maree-db-cli cert`, and how the clients of this process reach each node.

use crate::cluster::{GRPC_PORT, Node, REST_PORT};
use crate::process::sibling_executable;
use mareedb_client::{Credentials, Security};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};

static IS_REQUIRED: AtomicBool = AtomicBool::new(false);

fn ports() -> MutexGuard<'static, BTreeMap<SocketAddr, Security>> {
    static PORTS: Mutex<BTreeMap<SocketAddr, Security>> = Mutex::new(BTreeMap::new());
    PORTS.lock().expect("nobody panics while holding it")
}

/// All nodes that are prepared from now on require TLS.
pub fn require_for_new_nodes() {
    IS_REQUIRED.store(true, Ordering::Relaxed);
}

/// New connections to a node are made so.
pub fn reach_by(node: &Node, security: &Security) {
    ports().extend([REST_PORT, GRPC_PORT].map(|port| ((node.host, port).into(), security.clone())));
}

/// How a port is reached.
pub fn security(addr: SocketAddr) -> Security {
    ports().get(&addr).cloned().unwrap_or_default()
}

/// For a node that is new at its addresses.
pub(crate) fn prepare(node: &Node, server: &Path) -> io::Result<()> {
    let mut security = Security::default();
    // The executables of a release are elsewhere, and may know no TLS.
    if IS_REQUIRED.load(Ordering::Relaxed) && sibling_executable("maree-db-cli")?.parent() == server.parent() {
        let authority = Authority::new(sibling_executable("maree-db-cli")?, &node.config.with_file_name("../ca"))?;
        authority.install(node, "required", &[])?;
        security = authority.security(Credentials::default())?;
    }
    reach_by(node, &security);
    Ok(())
}

/// A CA.
pub struct Authority {
    cli: PathBuf,
    /// Where its files are, and those that it has issued.
    pub dir: PathBuf,
}

impl Authority {
    /// That of a directory. It is made if there is none.
    pub fn new(cli: PathBuf, dir: &Path) -> io::Result<Authority> {
        std::fs::create_dir_all(dir)?;
        let authority = Authority { cli, dir: dir.canonicalize()? };
        if !authority.file("ca").exists() {
            authority.run(&["init"])?;
        }
        Ok(authority)
    }

    /// Runs `maree-db-cli cert` in its directory, and returns the output.
    pub fn run(&self, arguments: &[&str]) -> io::Result<String> {
        let output = Command::new(&self.cli).arg("cert").args(arguments).current_dir(&self.dir).output()?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into())
    }

    /// The file of a node, of a user, or of `ca`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.pem"))
    }

    /// Issues a new file for a node, with these options, and installs it.
    pub fn install(&self, node: &Node, mode: &str, options: &[&str]) -> io::Result<()> {
        let (file, config) = (self.file(&node.name), std::path::absolute(&node.config)?);
        let _ = std::fs::remove_file(&file);
        self.run(&[&["issue", &format!("{}={},{}", node.name, node.host, node.advertised)], options].concat())?;
        self.run(&["install", &file.to_string_lossy(), "--mode", mode, "--config", &config.to_string_lossy()]).map(drop)
    }

    /// TLS that trusts it, with these credentials.
    pub fn security(&self, credentials: Credentials) -> io::Result<Security> {
        Security::new(&Credentials { ca: Some(self.file("ca")), ..credentials }).map_err(io::Error::other)
    }
}

//! TLS and users for nodes, set up with `maree-db-cli`, and how the clients of this process reach each node.
//!
//! Nodes whose directories lie beside a folder `ca` get a certificate from it when they are prepared or moved. Once their cluster is
//! closed, that folder also has the token of the user as whom this process acts.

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

/// The user who has all permissions in a closed cluster.
pub const USER: &str = "all";

static IS_REQUIRED: AtomicBool = AtomicBool::new(false);

/// What protects a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Protection {
    /// Neither TLS nor users.
    Open,
    /// The nodes require TLS.
    Tls,
    /// They require TLS and credentials.
    Users,
}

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

fn authority_dir(node: &Node) -> PathBuf {
    node.config.with_file_name("../ca")
}

/// The credentials with which this process acts at a node. They are empty if it has no TLS.
pub fn credentials(node: &Node) -> Credentials {
    let dir = authority_dir(node);
    let ca = Some(dir.join("ca.pem")).filter(|file| file.exists());
    Credentials { ca, token: std::fs::read_to_string(dir.join("token")).ok(), ..Credentials::default() }
}

/// The same as variables for the command line and the example programs.
pub fn variables(node: &Node) -> Vec<(&'static str, String)> {
    let Credentials { ca, token, .. } = credentials(node);
    let ca = ca.map(|file| ("MAREEDB_CA", file.display().to_string()));
    ca.into_iter().chain(token.map(|token| ("MAREEDB_TOKEN", token))).collect()
}

fn reach_with_credentials(node: &Node) -> io::Result<()> {
    reach_by(node, &Security::new(&credentials(node)).map_err(io::Error::other)?);
    Ok(())
}

/// Makes a node require TLS from its next start on.
pub fn require(node: &Node, cli: &Path) -> io::Result<()> {
    Authority::new(cli.to_owned(), &authority_dir(node))?.install(node, "required", &[])?;
    reach_with_credentials(node)
}

/// Closes the cluster of a running node that requires TLS. Clients of `all` nodes act as [`USER`] from now on.
pub fn close<'a>(node: &Node, all: impl IntoIterator<Item = &'a Node>, cli: &Path) -> io::Result<()> {
    let as_root = |line: &str| {
        let mut command = Command::new(cli);
        output(command.env_clear().arg("--config").arg(&node.config).args(["--timeout", "30s"]).args(line.split(' ')))
    };
    as_root(&format!("user add {USER} --no-password --power admin,backup --write="))?;
    let token = as_root(&format!("user token {USER}"))?;
    std::fs::write(authority_dir(node).join("token"), token.lines().next().unwrap_or_default())?;
    all.into_iter().try_for_each(reach_with_credentials)?;
    as_root("auth close").map(drop)
}

/// For a node that is new at its addresses.
pub(crate) fn prepare(node: &Node, server: &Path) -> io::Result<()> {
    // The executables of a release are elsewhere, and may know no TLS.
    let is_required =
        IS_REQUIRED.load(Ordering::Relaxed) && sibling_executable("maree-db-cli")?.parent() == server.parent();
    if is_required || credentials(node).ca.is_some() {
        return require(node, &server.with_file_name("maree-db-cli"));
    }
    reach_by(node, &Security::default());
    Ok(())
}

/// Runs a command that has to succeed, and returns its output.
fn output(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into())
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
        output(Command::new(&self.cli).arg("cert").args(arguments).current_dir(&self.dir))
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

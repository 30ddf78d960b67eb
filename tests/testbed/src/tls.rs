//! Sets up TLS and users with `maree-db-cli`, and tracks the security settings that this process's clients use for each
//! node.
//!
//! If a `ca` directory exists next to a node's directory, the node gets a certificate from that CA when it is prepared
//! or moved. Once the cluster requires authentication, the `ca` directory also holds the token that this process uses.

use crate::cluster::{Node, PORTS, is_current};
use mareedb_client::{Credentials, Security};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The user with all permissions in a cluster that requires authentication.
pub const USER: &str = "all";

static IS_REQUIRED: AtomicBool = AtomicBool::new(false);

/// The security mode of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Protection {
    /// The defaults, under which this process needs no credentials. Nodes in network namespaces form an open cluster.
    Open,
    /// The nodes require TLS.
    Tls,
    /// The nodes require TLS and credentials.
    Users,
}

fn ports() -> MutexGuard<'static, BTreeMap<SocketAddr, Security>> {
    static PORTS: Mutex<BTreeMap<SocketAddr, Security>> = Mutex::new(BTreeMap::new());
    PORTS.lock().expect("not poisoned")
}

/// Makes all nodes prepared after this call require TLS.
pub fn require_for_new_nodes() {
    IS_REQUIRED.store(true, Ordering::Relaxed);
}

/// Sets the security settings for new connections to `node`.
pub fn set_security(node: &Node, security: &Security) {
    ports().extend(PORTS.map(|port| ((node.host, port).into(), security.clone())));
}

/// Returns the security settings for connections to `addr`.
pub fn security(addr: SocketAddr) -> Security {
    ports().get(&addr).cloned().unwrap_or_default()
}

fn authority_dir(node: &Node) -> PathBuf {
    node.config.with_file_name("../ca")
}

/// Returns the credentials that this process uses for `node`. They are empty if the node does not use TLS.
pub fn credentials(node: &Node) -> Credentials {
    let dir = authority_dir(node);
    let ca = Some(dir.join("ca.pem")).filter(|file| file.exists());
    Credentials { ca, token: std::fs::read_to_string(dir.join("token")).ok(), ..Credentials::default() }
}

/// Returns the [`credentials`] for `node` as environment variables for the CLI and the example programs.
pub fn variables(node: &Node) -> Vec<(&'static str, String)> {
    let Credentials { ca, token, .. } = credentials(node);
    let ca = ca.map(|file| ("MAREEDB_CA", file.display().to_string()));
    ca.into_iter().chain(token.map(|token| ("MAREEDB_TOKEN", token))).collect()
}

fn use_credentials(node: &Node) -> io::Result<()> {
    set_security(node, &Security::new(&credentials(node)).map_err(io::Error::other)?);
    Ok(())
}

/// Configures a node to require TLS, effective at its next start.
pub fn require(node: &Node, cli: &Path) -> io::Result<()> {
    Authority::new(cli.to_owned(), &authority_dir(node))?.install(node, "required", &[])?;
    use_credentials(node)
}

/// Makes a cluster require authentication. `node` must be running and require TLS. Clients of the nodes in `all` then
/// authenticate as [`USER`].
pub fn require_authentication<'a>(node: &Node, all: impl IntoIterator<Item = &'a Node>, cli: &Path) -> io::Result<()> {
    let as_root = |line: &str| run_as_root(node, cli, line);
    // Older format levels reject permissions on etcd keys.
    let etcd = if std::fs::read_to_string(&node.config)?.contains("\n[etcd]") { " --etcd-write=" } else { "" };
    as_root(&format!("user add {USER} --no-password --power admin,backup --write={etcd}"))?;
    let token = as_root(&format!("user token {USER}"))?;
    std::fs::write(authority_dir(node).join("token"), token.lines().next().unwrap_or_default())?;
    all.into_iter().try_for_each(use_credentials)?;
    as_root("auth close").map(drop)
}

/// Runs a CLI command with the node's own credentials.
fn run_as_root(node: &Node, cli: &Path, line: &str) -> io::Result<String> {
    let mut command = Command::new(cli);
    command.env_clear().arg("--config").arg(&node.config).args(["--timeout", "30s"]).args(line.split(' '));
    // On a saturated machine, members may report their TLS mode too late, and nothing is changed. The second text is
    // that of release 0.2.0.
    let is_unreported = |error: &str| error.contains("did not report its mode") || error.contains("does not say");
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        match output(&mut command) {
            Err(error) if is_unreported(&error.to_string()) && Instant::now() < deadline => {}
            result => return result,
        }
    }
}

/// Sets up the certificate, if needed, and the client security settings for a new or moved node.
pub(crate) fn prepare(node: &Node, server: &Path) -> io::Result<()> {
    let is_required = IS_REQUIRED.load(Ordering::Relaxed) && is_current(server)?;
    if is_required || credentials(node).ca.is_some() {
        return require(node, &server.with_file_name("maree-db-cli"));
    }
    set_security(node, &Security::default());
    Ok(())
}

/// Runs a command and returns its output, or an error if it fails.
fn output(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

/// A certificate authority (CA).
pub struct Authority {
    cli: PathBuf,
    /// Directory that holds the CA's files and the certificates that it has issued.
    pub dir: PathBuf,
}

impl Authority {
    /// Opens the CA in `dir`, creating it if necessary.
    pub fn new(cli: PathBuf, dir: &Path) -> io::Result<Authority> {
        std::fs::create_dir_all(dir)?;
        let authority = Authority { cli, dir: dir.canonicalize()? };
        if !authority.file("ca").exists() {
            authority.run(&["init"])?;
        }
        Ok(authority)
    }

    /// Runs `maree-db-cli cert` in the CA's directory and returns the output.
    pub fn run(&self, arguments: &[&str]) -> io::Result<String> {
        output(Command::new(&self.cli).arg("cert").args(arguments).current_dir(&self.dir))
    }

    /// Returns the path of the PEM file for a node, a user or `ca`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.pem"))
    }

    /// Issues a new certificate for a node with the given options, and installs it.
    pub fn install(&self, node: &Node, mode: &str, options: &[&str]) -> io::Result<()> {
        let (file, config) = (self.file(&node.name), std::path::absolute(&node.config)?);
        let _ = std::fs::remove_file(&file);
        self.run(&[&["issue", &format!("{}={},{}", node.name, node.host, node.advertised)], options].concat())?;
        self.run(&["install", &file.to_string_lossy(), "--mode", mode, "--config", &config.to_string_lossy()]).map(drop)
    }

    /// Returns client security settings that trust this CA and use the given credentials.
    pub fn security(&self, credentials: Credentials) -> io::Result<Security> {
        Security::new(&Credentials { ca: Some(self.file("ca")), ..credentials }).map_err(io::Error::other)
    }
}

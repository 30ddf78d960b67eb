//! Runs a real etcd, as a source of imports and as the reference for the etcd API.

use super::TIMEOUT;
use mareedb_testbed::cluster::{Addresses, ETCD_PORT, GRPC_PORT, REST_PORT};
use mareedb_testbed::etcd;
use mareedb_testbed::http::Client;
use mareedb_testbed::process::spawn_child;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Child;
use tempfile::TempDir;

/// Returns the path of a program, or reports the test as skipped. The test fails instead if the user has named the
/// program's directory in the environment variable `variable`.
pub fn path_or_skip(found: Result<PathBuf, String>, variable: &str) -> Option<PathBuf> {
    let report = |reason: &String| {
        assert!(std::env::var_os(variable).is_none_or(|dir| dir.is_empty()), "{reason}");
        eprintln!("SKIPPED: {reason}");
    };
    found.inspect_err(report).ok()
}

/// Returns the path of etcd or of one of its tools, or reports the test as skipped.
pub fn etcd_program(name: &str) -> Option<PathBuf> {
    let check = |path: PathBuf| if path.exists() { Ok(path) } else { Err(format!("{name} is not beside etcd")) };
    path_or_skip(etcd::executable(name).and_then(check), "MAREEDB_ETCD")
}

/// Runs etcdctl or etcdutl. Returns its output, or its error messages if it fails.
pub fn run_tool<'a>(name: &str, arguments: impl IntoIterator<Item = &'a str>) -> Result<String, String> {
    let output = etcd::command(etcd::executable(name)?).args(arguments).output().expect("the tool should run");
    let text = |bytes| String::from_utf8(bytes).expect("the tool should print text");
    if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
}

fn spawn(program: &Path, arguments: &[String], dir: &Path) -> Child {
    let mut command = etcd::command(program);
    command.args(arguments).current_dir(dir).stderr(File::create(dir.join("log")).unwrap());
    spawn_child(command).expect("etcd should start")
}

/// An etcd cluster of one member, which is killed when this is dropped.
pub struct RealEtcd {
    /// The address for clients.
    pub addr: SocketAddr,
    program: PathBuf,
    arguments: Vec<String>,
    child: Child,
    dir: TempDir,
    _addresses: Addresses,
}

impl RealEtcd {
    /// Starts an empty etcd and waits until it serves. Reports the test as skipped if etcd is not available.
    pub async fn start() -> Option<RealEtcd> {
        Some(RealEtcd::start_from(etcd_program("etcd")?, None, &[]).await)
    }

    /// Like [`RealEtcd::start`], but also serves [`RealEtcd::tls_url`] with the certificate that `flags` configure.
    pub async fn start_with_tls(flags: &[&str]) -> Option<RealEtcd> {
        Some(RealEtcd::start_from(etcd_program("etcd")?, None, flags).await)
    }

    /// Returns whether etcd and its tools are available, and reports the test as skipped if not.
    pub fn is_available() -> bool {
        etcd_program("etcdutl").is_some()
    }

    /// Restores a snapshot file, and waits until etcd serves it.
    pub async fn restore(snapshot: &Path) -> RealEtcd {
        RealEtcd::start_from(etcd::executable("etcd").unwrap(), Some(snapshot), &[]).await
    }

    async fn start_from(program: PathBuf, snapshot: Option<&Path>, tls_flags: &[&str]) -> RealEtcd {
        let (addresses, dir) = (Addresses::claim(1), tempfile::tempdir().unwrap());
        let addr = SocketAddr::from((addresses.hosts[0], ETCD_PORT));
        let (url, peer) = (format!("http://{addr}"), format!("http://{}:{GRPC_PORT}", addr.ip()));
        let cluster = format!("default={peer}");
        let identity = ["--initial-advertise-peer-urls", &peer, "--initial-cluster", &cluster];
        if let Some(snapshot) = snapshot {
            let data = dir.path().join("default.etcd");
            let restore = ["snapshot", "restore", snapshot.to_str().unwrap(), "--data-dir", data.to_str().unwrap()];
            run_tool("etcdutl", restore.into_iter().chain(identity)).unwrap();
        }
        let urls = if tls_flags.is_empty() { url.clone() } else { format!("{url},https://{}:{REST_PORT}", addr.ip()) };
        let ports = ["--listen-client-urls", &urls, "--advertise-client-urls", &url, "--listen-peer-urls", &peer];
        let arguments =
            [&ports[..], &identity[..], &["--unsafe-no-fsync", "--log-level", "error"][..], tls_flags].concat();
        let arguments = Vec::from_iter(arguments.into_iter().map(str::to_owned));
        let child = spawn(&program, &arguments, dir.path());
        let real = RealEtcd { addr, program, arguments, child, dir, _addresses: addresses };
        real.await_healthy().await;
        real
    }

    async fn await_healthy(&self) {
        if let Err(reason) = etcd::await_healthy(self.addr, TIMEOUT).await {
            panic!("{reason}\n{}", self.log());
        }
    }

    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Starts an etcd that was killed, and waits until it serves.
    pub async fn restart(&mut self) {
        self.child = spawn(&self.program, &self.arguments, self.dir.path());
        self.await_healthy().await;
    }

    /// Returns the version that the server reports.
    pub async fn version(&self) -> String {
        Client::new(self.addr).get("/version").await.unwrap().json()["etcdserver"].as_str().unwrap().into()
    }

    pub fn tls_url(&self) -> String {
        format!("https://{}:{REST_PORT}", self.addr.ip())
    }

    /// Returns the path of a file in etcd's working directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the URL for clients.
    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Returns the path of the member's database.
    pub fn database(&self) -> PathBuf {
        self.dir.path().join("default.etcd/member/snap/db")
    }

    /// Returns the errors that etcd has logged.
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for RealEtcd {
    fn drop(&mut self) {
        self.kill();
    }
}

//! Runs a kube-apiserver on a loopback address.

use crate::output::to_text;
use crate::process::{Background, output_of};
use mareedb_testbed::cluster::Addresses;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const PORT: u16 = 6443;
const START_LIMIT: Duration = Duration::from_secs(180);
/// The number of attempts of a request that kube-apiserver fails because it has lost its connection to a node. The
/// deletion of a collection lasts through many kills, and each attempt continues the previous one.
const ATTEMPTS: usize = 50;

/// Returns whether kube-apiserver has failed a request because a killed daemon interrupted its call. It repeats neither
/// a write nor a RangeStream, with etcd as with Maree-DB.
pub(super) fn is_interruption(error: &str) -> bool {
    error.contains("rpc error: code = Unavailable")
}

/// Repeats a request, as a client of Kubernetes would, while it is interrupted. Any other error is final.
pub(super) async fn repeat<T>(mut request: impl AsyncFnMut() -> Result<T, String>) -> Result<T, String> {
    for _ in 1..ATTEMPTS {
        match request().await {
            Err(error) if is_interruption(&error) => eprintln!("  repeating a request: {error:.300}"),
            outcome => return outcome,
        }
    }
    request().await
}

/// A kube-apiserver, which is killed when this is dropped.
pub(super) struct ApiServer {
    process: Option<Background>,
    address: Addresses,
    executables: PathBuf,
    /// The working directory of kube-apiserver and kubectl, which also holds their logs.
    pub(super) dir: PathBuf,
    token: String,
    endpoints: Vec<SocketAddr>,
}

impl ApiServer {
    /// Prepares a server that stores its objects at `endpoints`.
    pub(super) fn new(executables: &Path, dir: PathBuf, endpoints: &[SocketAddr]) -> Result<ApiServer, String> {
        std::fs::create_dir(&dir).map_err(to_text)?;
        output_of(Command::new("openssl").args(["genrsa", "-out", "accounts.key", "2048"]).current_dir(&dir))?;
        let token = output_of(Command::new("openssl").args(["rand", "-hex", "16"]))?;
        std::fs::write(dir.join("tokens"), format!("{token},admin,1,system:masters\n")).map_err(to_text)?;
        let (executables, endpoints) = (executables.to_owned(), endpoints.to_owned());
        Ok(ApiServer { process: None, address: Addresses::claim(1), executables, dir, token, endpoints })
    }

    pub(super) fn kill(&mut self) {
        self.process = None;
    }

    /// Starts or restarts the server with additional flags, and waits until the default namespace exists.
    pub(super) async fn start(&mut self, flags: &[&str]) -> Result<(), String> {
        self.kill();
        let (host, log) = (self.address.hosts[0], self.dir.join("kube-apiserver.log"));
        let urls: Vec<String> = self.endpoints.iter().map(|addr| format!("http://{addr}")).collect();
        let output = File::options().create(true).append(true).open(&log).map_err(to_text)?;
        let mut command = Command::new(self.executables.join("kube-apiserver"));
        command.env_clear().current_dir(&self.dir).stdout(Stdio::null()).stderr(output).args(flags);
        command.args([
            &format!("--etcd-servers={}", urls.join(",")),
            &format!("--bind-address={host}"),
            &format!("--advertise-address={host}"),
            &format!("--secure-port={PORT}"),
            &format!("--service-account-issuer=https://{host}"),
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=127.0.169.0/24",
            // The reconciler would reject a loopback address.
            "--endpoint-reconciler-type=none",
            "--cert-dir=certs",
            "--token-auth-file=tokens",
        ]);
        let mut process = Background::start(command)?;
        self.await_ready(&mut process).await.map_err(|reason| format!("{reason}; see {}", log.display()))?;
        self.process = Some(process);
        Ok(())
    }

    async fn await_ready(&self, process: &mut Background) -> Result<(), String> {
        let deadline = Instant::now() + START_LIMIT;
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            while let Err(reason) = output_of(self.kubectl().args(["get", "--request-timeout=5s", "--raw", path])) {
                if let Some(status) = process.0.try_wait().map_err(to_text)? {
                    return Err(format!("kube-apiserver exited with {status}"));
                }
                if Instant::now() > deadline {
                    return Err(format!("kube-apiserver was not ready within {START_LIMIT:?}: {reason}"));
                }
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        }
        Ok(())
    }

    /// Sends a request with the verb `get` or `delete`, and returns the body of the response.
    pub(super) async fn request(&self, verb: &str, path: &str) -> Result<String, String> {
        repeat(async || output_of(self.kubectl().args([verb, "--raw", path]))).await
    }

    /// Returns a kubectl command for this server. It ignores the user's configuration, which may name a real cluster.
    pub(super) fn kubectl(&self) -> Command {
        let mut command = Command::new(self.executables.join("kubectl"));
        command.env_clear().env("HOME", &self.dir).current_dir(&self.dir).args([
            &format!("--server=https://{}:{PORT}", self.address.hosts[0]),
            &format!("--token={}", self.token),
            "--kubeconfig=/dev/null",
            "--certificate-authority=certs/apiserver.crt",
            "--namespace=default",
        ]);
        command
    }
}

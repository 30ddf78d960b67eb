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

/// Checks that a directory contains kube-apiserver and kubectl, and returns its absolute path.
pub(super) fn find_executables(dir: &Path) -> Result<PathBuf, String> {
    let executables = std::path::absolute(dir).map_err(to_text)?;
    if let Some(missing) = ["kube-apiserver", "kubectl"].iter().find(|name| !executables.join(name).is_file()) {
        return Err(format!("{} does not contain {missing}; check --kubernetes", executables.display()));
    }
    Ok(executables)
}

/// A running kube-apiserver, which is killed when this is dropped.
pub(super) struct ApiServer {
    process: Background,
    address: Addresses,
    executables: PathBuf,
    /// The working directory of kube-apiserver and kubectl, which also holds their logs.
    pub(super) dir: PathBuf,
    token: String,
}

impl ApiServer {
    /// Starts a server that stores its objects at `endpoints`, and waits until the default namespace exists.
    pub(super) async fn start(executables: &Path, dir: PathBuf, endpoints: &[SocketAddr]) -> Result<ApiServer, String> {
        std::fs::create_dir(&dir).map_err(to_text)?;
        output_of(Command::new("openssl").args(["genrsa", "-out", "accounts.key", "2048"]).current_dir(&dir))?;
        let token = output_of(Command::new("openssl").args(["rand", "-hex", "16"]))?;
        std::fs::write(dir.join("tokens"), format!("{token},admin,1,system:masters\n")).map_err(to_text)?;
        let (address, log) = (Addresses::claim(1), dir.join("kube-apiserver.log"));
        let host = address.hosts[0];
        let urls: Vec<String> = endpoints.iter().map(|addr| format!("http://{addr}")).collect();
        let mut command = Command::new(executables.join("kube-apiserver"));
        command.env_clear().current_dir(&dir).stdout(Stdio::null()).stderr(File::create(&log).map_err(to_text)?);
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
        let process = Background::start(command)?;
        let mut server = ApiServer { process, address, executables: executables.to_owned(), dir, token };
        server.await_ready().await.map_err(|reason| format!("{reason}; see {}", log.display()))?;
        Ok(server)
    }

    async fn await_ready(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + START_LIMIT;
        for path in ["/readyz", "/api/v1/namespaces/default"] {
            while let Err(reason) = output_of(self.kubectl().args(["get", "--request-timeout=5s", "--raw", path])) {
                if let Some(status) = self.process.0.try_wait().map_err(to_text)? {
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

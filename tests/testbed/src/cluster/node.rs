//! Starts, signals and queries a single node.

use super::{ETCD_PORT, GRPC_PORT, Placement, REST_PORT};
use crate::http::Client;
use crate::process::{spawn_child, suspend};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getsid};
use serde_json::Value;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// A node, which may be running or stopped.
pub struct Node {
    /// The `node_id` setting, for example `node1`.
    pub name: String,
    /// Address for clients.
    pub host: Ipv4Addr,
    /// Address for the other nodes.
    pub advertised: Ipv4Addr,
    /// Configuration file.
    pub config: PathBuf,
    /// Data directory.
    pub data: PathBuf,
    /// File to which the node's stdout and stderr are appended.
    pub log: PathBuf,
    pub(super) server: PathBuf,
    pub(super) launcher: Vec<OsString>,
    /// The supervisor process, or `None` if it has not been started or has been reaped.
    pub(super) child: Option<Child>,
}

impl Node {
    /// Prepares a node that runs on a copy of this node's data, in an isolated network namespace. Requires root.
    ///
    /// # Errors
    /// Returns an error if the configuration file cannot be written next to `data`.
    pub fn isolated_copy(&self, data: &Path) -> io::Result<Node> {
        let config = data.with_extension("toml");
        let text = fs::read_to_string(&self.config)?;
        fs::write(&config, text.replace(&*self.data.to_string_lossy(), &data.to_string_lossy()))?;
        let own = text.lines().filter_map(|line| {
            let (name, address) = line.split_once(" = ")?;
            let own = matches!(name, "listen_addr" | "advertise_addr");
            own.then(|| format!("ip addr add {address}/32 dev lo;"))
        });
        // The script ignores the error from adding an address that already exists.
        let own: String = own.collect();
        let script = format!("ip link set lo up; {own} exec \"$0\" \"$@\"");
        let launcher = ["unshare", "-n", "sh", "-c"].map(OsString::from);
        Ok(Node {
            name: format!("a copy of {}", self.name),
            host: Ipv4Addr::LOCALHOST,
            advertised: self.advertised,
            config,
            data: data.to_owned(),
            log: data.with_extension("log"),
            server: self.server.clone(),
            launcher: launcher.into_iter().chain([script.into()]).collect(),
            child: None,
        })
    }

    /// Adds a line to a section of the node's configuration. It takes effect at the next start.
    ///
    /// # Errors
    /// Returns an error if the configuration file cannot be read or written.
    pub fn add_setting(&self, section: &str, line: &str) -> io::Result<()> {
        let text = fs::read_to_string(&self.config)?;
        let head = format!("[{section}]\n");
        let text = match text.split_once(&head) {
            Some((before, after)) => format!("{before}{head}{line}\n{after}"),
            None => format!("{text}\n{head}{line}\n"),
        };
        fs::write(&self.config, text)
    }

    /// Enables the etcd API at [`Node::etcd`], effective at the next start.
    ///
    /// # Errors
    /// Returns an error if the configuration file cannot be read or written.
    pub fn enable_etcd(&self) -> io::Result<()> {
        self.add_setting("etcd", &format!("enabled = true\nport = {ETCD_PORT}"))
    }

    /// Sets `cluster.peers` to the given hosts.
    ///
    /// # Errors
    /// Returns an error if the configuration file cannot be read or written.
    pub fn set_peers(&self, hosts: &[Ipv4Addr]) -> io::Result<()> {
        let text = fs::read_to_string(&self.config)?;
        let peers: Vec<String> = hosts.iter().map(|host| format!("\"{host}:{GRPC_PORT}\"")).collect();
        let lines = text.lines().map(|line| match line {
            line if line.starts_with("peers = ") => format!("peers = [{}]\n", peers.join(", ")),
            line => format!("{line}\n"),
        });
        fs::write(&self.config, lines.collect::<String>())
    }

    /// Moves the node to new addresses, effective at its next start. Only its own configuration is updated.
    ///
    /// # Errors
    /// Returns an error if the configuration file cannot be read or written.
    pub fn move_to(&mut self, to: &Placement) -> io::Result<()> {
        let text = fs::read_to_string(&self.config)?;
        let lines = text.lines().map(|line| match line.split_once(" = ") {
            Some(("listen_addr", _)) => format!("listen_addr = \"{}\"\n", to.listen),
            Some(("advertise_addr", _)) => format!("advertise_addr = \"{}\"\n", to.advertised),
            _ => format!("{line}\n"),
        });
        fs::write(&self.config, lines.collect::<String>())?;
        (self.host, self.advertised) = (to.host, to.advertised);
        self.launcher.clone_from(&to.launcher);
        crate::tls::prepare(self, &self.server)
    }

    /// Returns a command that runs in the node's environment, for example its network namespace.
    pub fn command(&self, program: &Path) -> Command {
        let Some((launcher, arguments)) = self.launcher.split_first() else {
            return Command::new(program);
        };
        let mut command = Command::new(launcher);
        command.args(arguments).arg(program);
        command
    }

    /// Starts the supervisor and appends its output to [`Node::log`].
    pub fn start(&mut self) -> io::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = self.command(&self.server);
        command.arg("--config").arg(&self.config).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // A build with fault injection then runs six workers and four shards. The other nodes have one of each, so
        // that a cluster tests both.
        if ["node1", "node2"].contains(&self.name.as_str()) {
            command.env("MAREEDB_FAULT_CORES", "8");
        }
        self.child = Some(spawn_child(command)?);
        Ok(())
    }

    /// Sets the executable for the next start.
    pub fn set_executable(&mut self, server: PathBuf) {
        self.server = server;
    }

    /// Returns whether the supervisor is running.
    pub fn is_running(&mut self) -> bool {
        match self.child.as_mut().map(Child::try_wait) {
            Some(Ok(None)) => true,
            Some(_) => {
                self.child = None;
                false
            }
            None => false,
        }
    }

    /// Returns the supervisor's pid, or `None` if it has not been started or has been reaped.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Returns the address of the REST API.
    pub fn rest(&self) -> SocketAddr {
        SocketAddr::from((self.host, REST_PORT))
    }

    /// Returns the address of the etcd API, which must be enabled with [`Node::enable_etcd`].
    pub fn etcd(&self) -> SocketAddr {
        SocketAddr::from((self.host, ETCD_PORT))
    }

    /// Returns the `ip:port` of the gRPC API.
    pub fn grpc(&self) -> String {
        format!("{}:{GRPC_PORT}", self.host)
    }

    /// Returns the `ip:port` that peers connect to, which is also used to add the node to a cluster.
    pub fn peer_addr(&self) -> String {
        format!("{}:{GRPC_PORT}", self.advertised)
    }

    /// Returns a new client for the node's REST API.
    pub fn client(&self) -> Client {
        Client::new(self.rest())
    }

    /// Sends `GET path` and parses the response as JSON.
    ///
    /// # Errors
    /// Returns an error if the connection fails, no response arrives within five seconds, or the status is not 200.
    pub async fn get_json(&self, path: &str) -> Result<Value, String> {
        let response = self.client().get(path).await.map_err(|error| error.to_string())?;
        if response.status == 200 {
            Ok(response.json())
        } else {
            Err(format!("{}: {}", response.status, String::from_utf8_lossy(&response.body)))
        }
    }

    /// Returns the pid of the supervisor's child whose `comm` is `daemon`.
    pub fn daemon_pid(&self, daemon: &str) -> Option<u32> {
        child_named(self.pid()?, daemon)
    }

    /// Sends a signal to a daemon. Returns its pid, or `None` if it is not running.
    pub fn signal_daemon(&self, daemon: &str, signal: Signal) -> Option<u32> {
        let pid = self.daemon_pid(daemon)?;
        kill(to_pid(pid), signal).ok()?;
        Some(pid)
    }

    /// Stops a daemon with SIGSTOP, waits until it has stopped, and returns its pid.
    ///
    /// # Errors
    /// Returns an error if the daemon is not running or does not stop.
    pub fn suspend_daemon(&self, daemon: &str) -> io::Result<u32> {
        let pid = self.daemon_pid(daemon).ok_or_else(|| io::Error::other(format!("{daemon} is not running")))?;
        suspend(pid).map(|()| pid)
    }

    /// Waits until a daemon is running with a pid other than `old`.
    ///
    /// # Errors
    /// Returns an error if the daemon does not restart within `limit`.
    pub async fn await_restart(&self, daemon: &str, old: u32, limit: Duration) -> Result<u32, String> {
        let deadline = Instant::now() + limit;
        loop {
            if let Some(pid) = self.daemon_pid(daemon).filter(|pid| *pid != old) {
                return Ok(pid);
            }
            if Instant::now() >= deadline {
                return Err(format!(
                    "{} did not restart {daemon} (pid {old}) within {limit:?}\n{}",
                    self.name,
                    self.log_tail()
                ));
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Sends a signal to the supervisor, if it is running.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // The supervisor may have exited already.
            let _ = kill(to_pid(pid), signal);
        }
    }

    /// Sends SIGKILL to the supervisor, which kills the whole node.
    pub fn kill9(&mut self) -> io::Result<()> {
        self.signal(Signal::SIGKILL);
        self.await_exit(Duration::from_secs(5)).map(drop)
    }

    /// Waits for the supervisor to exit. Returns its exit code, or `None` if it was killed by a signal or was not
    /// running.
    ///
    /// # Errors
    /// Returns an error if it is still running after `limit`.
    pub fn await_exit(&mut self, limit: Duration) -> io::Result<Option<i32>> {
        let Some(child) = self.child.as_mut() else {
            return Ok(None);
        };
        let deadline = Instant::now() + limit;
        loop {
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return Ok(status.code());
            }
            if Instant::now() >= deadline {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("{} is still running after {limit:?}", self.name),
                ));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the last 30 lines of the node's log.
    pub fn log_tail(&self) -> String {
        let text = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let from = lines.len().saturating_sub(30);
        format!("--- {} ---\n{}", self.name, lines[from..].join("\n"))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns the child of `parent` whose `comm` is `name`, ignoring zombies.
fn child_named(parent: u32, name: &str) -> Option<u32> {
    let session = getsid(Some(to_pid(parent))).ok()?;
    for process in fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = process.file_name().to_str().and_then(|pid| pid.parse().ok()) else {
            continue;
        };
        // Reading the status of every process would take CPU time from the nodes that are being measured.
        if getsid(Some(to_pid(pid))) != Ok(session) {
            continue;
        }
        // The format is `pid (comm) state ppid ...`. A process may exit during the scan.
        let stat = fs::read_to_string(process.path().join("stat")).unwrap_or_default();
        let Some((head, tail)) = stat.rsplit_once(") ") else {
            continue;
        };
        let mut fields = tail.split(' ');
        let (state, ppid) = (fields.next(), fields.next());
        let comm = head.split_once(" (").map(|(_, comm)| comm);
        if comm == Some(name) && ppid == Some(&parent.to_string()) && state != Some("Z") {
            return Some(pid);
        }
    }
    None
}

fn to_pid(pid: u32) -> Pid {
    Pid::from_raw(pid.cast_signed())
}

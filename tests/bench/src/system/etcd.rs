//! Starts an etcd cluster.

use super::servers::create_data_dir;
use mareedb_testbed::cluster::Placement;
use mareedb_testbed::etcd;
use mareedb_testbed::process::spawn_child;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// Large values would exhaust the default of 2 GiB during a run.
const QUOTA_BYTES: u64 = 8 << 30;

/// An etcd node, which is killed when this is dropped.
pub(super) struct Etcd {
    /// The command line that starts the node.
    command: Vec<OsString>,
    /// Data directory. The log file is next to it.
    pub(super) dir: PathBuf,
    pub(super) child: Child,
}
impl Etcd {
    fn start(command: Vec<OsString>, dir: PathBuf) -> io::Result<Etcd> {
        let child = Etcd::spawn(&command, &log_path(&dir))?;
        Ok(Etcd { command, dir, child })
    }

    pub(super) fn restart(&mut self) -> io::Result<()> {
        self.child = Etcd::spawn(&self.command, &log_path(&self.dir))?;
        Ok(())
    }

    fn spawn(line: &[OsString], log: &Path) -> io::Result<Child> {
        let log = File::options().create(true).append(true).open(log)?;
        let mut command = etcd::command(&line[0]);
        command.args(&line[1..]).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        spawn_child(command)
    }

    /// Returns an error if the process has exited.
    pub(super) fn check_running(&mut self) -> Result<(), String> {
        match self.child.try_wait().map_err(|error| error.to_string())? {
            None => Ok(()),
            Some(status) => Err(format!("etcd exited with {status}; see {}", log_path(&self.dir).display())),
        }
    }
}
impl Drop for Etcd {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a cluster and returns its nodes and their client addresses.
pub(super) fn start(
    placements: &[Placement],
    dir: &Path,
    history: Option<Duration>,
    prepare: &mut (dyn FnMut(&Path) -> Result<(), String> + Send),
) -> Result<(Vec<Etcd>, Vec<SocketAddr>), String> {
    for placement in placements.iter().filter(|one| one.launcher.is_empty()) {
        check_free(placement.host, &[CLIENT_PORT, PEER_PORT])?;
    }
    let executable = etcd::executable("etcd")?;
    let names: Vec<String> = (1..=placements.len()).map(|at| format!("e{at}")).collect();
    let members: Vec<String> = names
        .iter()
        .zip(placements)
        .map(|(name, placement)| format!("{name}=http://{}:{PEER_PORT}", placement.advertised))
        .collect();
    let mut nodes = Vec::new();
    let mut addrs = Vec::new();
    for (name, placement) in names.iter().zip(placements) {
        let data = dir.join(name);
        create_data_dir(&data, prepare)?;
        let url = |host: Ipv4Addr, port: u16| OsString::from(format!("http://{host}:{port}"));
        let arguments: [(&str, OsString); 9] = [
            ("--name", name.into()),
            ("--data-dir", data.clone().into()),
            ("--listen-peer-urls", url(placement.listen, PEER_PORT)),
            ("--initial-advertise-peer-urls", url(placement.advertised, PEER_PORT)),
            ("--listen-client-urls", url(placement.listen, CLIENT_PORT)),
            ("--advertise-client-urls", url(placement.host, CLIENT_PORT)),
            ("--initial-cluster", members.join(",").into()),
            ("--initial-cluster-state", "new".into()),
            ("--quota-backend-bytes", QUOTA_BYTES.to_string().into()),
        ];
        let compaction = history.into_iter().flat_map(|history| {
            let retention = format!("{}ms", history.as_millis());
            let mode = ("--auto-compaction-mode", "periodic".into());
            [mode, ("--auto-compaction-retention", retention.into())]
        });
        let arguments = arguments.into_iter().chain(compaction).flat_map(|(option, value)| [option.into(), value]);
        let mut command = placement.launcher.clone();
        command.push(executable.clone().into());
        command.extend(arguments);
        let node = Etcd::start(command, data).map_err(|error| format!("cannot start etcd: {error}"))?;
        nodes.push(node);
        addrs.push(SocketAddr::new(placement.host.into(), CLIENT_PORT));
    }
    Ok((nodes, addrs))
}

/// Returns the log file path of the node with the given data directory.
fn log_path(data: &Path) -> PathBuf {
    data.with_extension("log")
}

/// Returns an error if another process listens on one of the ports, including on the wildcard address. The benchmark
/// would otherwise measure that process instead of the node.
fn check_free(host: Ipv4Addr, ports: &[u16]) -> Result<(), String> {
    for port in ports {
        TcpListener::bind((host, *port)).map_err(|error| {
            format!("{host}:{port}: {error}; stop the process that listens on port {port}, which may be another etcd")
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_testbed::cluster::{Addresses, REST_PORT};

    #[test]
    fn port_bound_on_the_wildcard_address_is_not_free() {
        let addresses = Addresses::claim(1);
        let host = addresses.hosts[0];
        assert_eq!(check_free(host, &[REST_PORT]), Ok(()));
        let other = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let port = other.local_addr().unwrap().port();
        let reason = check_free(host, &[REST_PORT, port]).unwrap_err();
        assert!(reason.contains(&format!("{host}:{port}")), "{reason}");
    }
}

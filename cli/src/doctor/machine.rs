//! Collects the input of the checks: the configuration, the running node (if any) and its systemd unit.

use super::finding::{Finding, Severity};
use super::process::{self, Unresponsive};
use super::system::Limits;
use crate::config::node_endpoint;
use crate::program;
use mareedb_api::{ErrorCode, v1};
use mareedb_client::Connection;
use mareedb_client::{Error, Repeat, Security};
use mareedb_config::{Config, Problems};
use nix::unistd::{Uid, User, geteuid};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

/// Timeout for one request to systemd or to a node.
const TIMEOUT: Duration = Duration::from_secs(2);
const UNIT: &str = "mareedb";

/// The state of this machine, as input to the checks.
#[derive(Clone, Default)]
pub struct Machine {
    /// The node's configuration, or the defaults if the file is unusable.
    pub config: Config,
    /// Whether `config` was loaded from the node's file.
    pub is_configured: bool,
    /// Status of the local node that runs with this configuration.
    pub node: Option<v1::NodeStatusResponse>,
    /// Whether a local node responds but denies this user access to its status.
    pub is_denied: bool,
    /// Whether a local node is running without responding.
    pub unresponsive: Unresponsive,
    /// PID of one of the node's processes, if one is visible to this process.
    pub pid: Option<u32>,
    /// The user that the node runs as, if known.
    pub user: Option<Uid>,
    /// Resource limits of the node, its systemd unit or this process, in order of preference.
    pub limits: Option<Limits>,
    /// TLS settings and credentials for requests to nodes.
    pub security: Security,
}

impl Machine {
    /// Inspects the machine. Also returns the findings about the configuration file.
    pub async fn inspect(file: &Path, security: &Security) -> (Machine, Vec<Finding>) {
        let (config, findings) = match load(file).await {
            Some(Ok(config)) => {
                let message = format!("{} is valid", file.display());
                (config, vec![Finding::ok("configuration", message)])
            }
            Some(Err(problems)) => (Config::default(), config_findings(&problems)),
            None => {
                let message = format!("timed out reading {}", file.display());
                let impact = "The node cannot start without this file.";
                let remedy = "Check the disk or file server that stores the file: dmesg";
                let finding = Finding::new("configuration", Severity::Bad, message, impact, remedy);
                (Config::default(), vec![finding])
            }
        };
        let is_configured = findings.iter().all(|finding| finding.level == Severity::Ok);
        // The node's address is unknown without its configuration.
        let response = if is_configured { Some(node(&config, security).await) } else { None };
        let is_denied = matches!(&response, Some(Err(Error::Api(error))) if matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::PermissionDenied));
        let node = response.and_then(Result::ok);
        let unresponsive = if is_configured && node.is_none() { unresponsive(&config).await } else { Unresponsive::No };
        let pid = match unresponsive {
            Unresponsive::Running(pid) => Some(pid),
            _ => node.as_ref().and_then(local_pid),
        };
        let unit = tokio::task::spawn_blocking(unit).await.ok().flatten();
        let unit_property = |name: &str| unit.as_deref()?.lines().find_map(|line| line.strip_prefix(name));
        let user = match pid {
            Some(pid) => owner(&format!("/proc/{pid}")),
            None => unit_property("User=").and_then(|name| User::from_name(name).ok()?.map(|user| user.uid)),
        };
        let limits = match (pid, &unit) {
            (Some(pid), _) => Limits::from_process(&pid.to_string(), "the node"),
            (None, Some(unit)) => Limits::from_unit(unit),
            (None, None) => Limits::from_process("self", "this shell"),
        };
        let machine = Machine {
            config,
            is_configured,
            node,
            is_denied,
            unresponsive,
            pid,
            user,
            limits,
            security: security.clone(),
        };
        (machine, findings)
    }

    /// Returns the data directory.
    pub fn data_dir(&self) -> &Path {
        Path::new(&self.config.server.data_dir)
    }
}

/// Loads the configuration file. Returns `None` on a timeout.
async fn load(file: &Path) -> Option<Result<Config, Problems>> {
    let path = file.to_owned();
    let read = tokio::task::spawn_blocking(move || mareedb_config::load(&path));
    tokio::time::timeout(TIMEOUT, read).await.ok()?.ok()
}

/// Returns the configuration if the file is readable and valid.
pub async fn settings(file: &Path) -> Option<Config> {
    load(file).await?.ok()
}

fn config_findings(problems: &Problems) -> Vec<Finding> {
    let is_readable = fs::File::open(&problems.file).is_ok();
    let finding = |problem: &mareedb_config::Problem| {
        let one = Problems { file: problems.file.clone(), problems: vec![problem.clone()] };
        let (impact, remedy) = if is_readable {
            (
                "The node cannot start. The directory, disk, port and peer checks are skipped.",
                "Fix the file, then run: maree-db-server --check --config ".to_owned() + &problems.file,
            )
        } else {
            let mut remedy = "Specify the node's configuration file with --config FILE".to_owned();
            if !geteuid().is_root() {
                remedy.push_str(", or run as root: sudo maree-db-cli doctor");
            }
            ("The directory, disk, port and peer checks are skipped.", remedy)
        };
        Finding::new("configuration", Severity::Bad, one.to_string(), impact, remedy)
    };
    problems.problems.iter().map(finding).collect()
}

/// Requests the status of the node at the configured address.
async fn node(config: &Config, security: &Security) -> Result<v1::NodeStatusResponse, Error> {
    let connection = Connection::secured(vec![node_endpoint(config)], TIMEOUT, security.clone());
    let call = connection
        .call(Repeat::Read, async |channel, _| Connection::node(channel).status(v1::NodeStatusRequest {}).await);
    Ok(call.await?.into_inner())
}

/// Detects an unresponsive node that holds the configured data directory and port. A timeout is ignored, because the
/// disk checks report a hung disk.
async fn unresponsive(config: &Config) -> Unresponsive {
    let (dir, port) = (config.server.data_dir.clone(), config.cluster.consensus_port);
    let task = tokio::task::spawn_blocking(move || process::find_unresponsive(Path::new(&dir), port));
    match tokio::time::timeout(TIMEOUT, task).await {
        Ok(Ok(unresponsive)) => unresponsive,
        _ => Unresponsive::No,
    }
}

/// Returns the PID of one of the node's daemons. None may be visible if the node runs in a container or behind a
/// forwarded port.
fn local_pid(node: &v1::NodeStatusResponse) -> Option<u32> {
    let is_visible = |daemon: &&v1::Daemon| {
        let name = fs::read_to_string(format!("/proc/{}/comm", daemon.pid));
        name.is_ok_and(|name| name.trim_end() == daemon.name)
    };
    node.daemons.iter().find(is_visible).map(|daemon| daemon.pid)
}

/// Returns the properties of the systemd unit, if it is loaded.
fn unit() -> Option<String> {
    let args = ["show", UNIT, "-p", "LoadState,User,LimitMEMLOCK,LimitNOFILE,TasksMax"];
    let output = program::output("systemctl", &args, 10_000, TIMEOUT).ok()?;
    let output = String::from_utf8(output).ok()?;
    output.contains("LoadState=loaded").then_some(output)
}

/// Returns the owner of a file.
pub fn owner(path: &str) -> Option<Uid> {
    Some(Uid::from_raw(fs::metadata(path).ok()?.uid()))
}

/// Returns the user's name, or the numeric UID if the name is unknown.
pub fn user_name(user: Uid) -> String {
    let known = User::from_uid(user).ok().flatten();
    known.map_or_else(|| user.to_string(), |user| user.name)
}

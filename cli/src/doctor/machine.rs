//! What the checks know of this machine: the settings, the node if one runs, and the unit that starts it.

use super::finding::{Finding, Severity};
use super::process::{self, Silent};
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

/// Time for one question to systemd or to a node.
const LIMIT: Duration = Duration::from_secs(2);
const UNIT: &str = "mareedb";

/// What the checks know.
#[derive(Clone, Default)]
pub struct Machine {
    /// The settings; the defaults where the file cannot be used.
    pub config: Config,
    /// Whether they are the node's.
    pub is_configured: bool,
    /// The node that runs here with these settings.
    pub node: Option<v1::NodeStatusResponse>,
    /// Whether one answers here, and tells this user nothing.
    pub is_refused: bool,
    /// Whether one runs here that does not answer.
    pub silent: Silent,
    /// One of its processes, if it can be seen from here.
    pub pid: Option<u32>,
    /// The user that the node runs as; `None`: not known.
    pub user: Option<Uid>,
    /// The limits of the node, of its unit, or of this process.
    pub limits: Option<Limits>,
    /// How nodes are asked.
    pub security: Security,
}

impl Machine {
    /// Looks at the machine. The findings are those on the file.
    pub async fn look(file: &Path, security: &Security) -> (Machine, Vec<Finding>) {
        let (config, findings) = match load(file).await {
            Some(Ok(config)) => {
                let what = format!("{} has no fault", file.display());
                (config, vec![Finding::ok("configuration", what)])
            }
            Some(Err(problems)) => (Config::default(), of_problems(&problems)),
            None => {
                let what = format!("{} cannot be read in time", file.display());
                let why = "The node would not start, either.";
                let remedy = "Look at the disk or the server that has the file: dmesg";
                let finding = Finding::new("configuration", Severity::Bad, what, why, remedy);
                (Config::default(), vec![finding])
            }
        };
        let is_configured = findings.iter().all(|finding| finding.level == Severity::Ok);
        // Without its settings nobody knows where it listens.
        let answer = if is_configured { Some(node(&config, security).await) } else { None };
        let is_refused = matches!(&answer, Some(Err(Error::Api(error))) if matches!(error.code, ErrorCode::Unauthenticated | ErrorCode::PermissionDenied));
        let node = answer.and_then(Result::ok);
        let silent = if is_configured && node.is_none() { silent(&config).await } else { Silent::No };
        let pid = match silent {
            Silent::Runs(pid) => Some(pid),
            _ => node.as_ref().and_then(local_pid),
        };
        let unit = tokio::task::spawn_blocking(unit).await.ok().flatten();
        let of_unit = |name: &str| unit.as_deref()?.lines().find_map(|line| line.strip_prefix(name));
        let user = match pid {
            Some(pid) => owner(&format!("/proc/{pid}")),
            None => of_unit("User=").and_then(|name| User::from_name(name).ok()?.map(|user| user.uid)),
        };
        let limits = match (pid, &unit) {
            (Some(pid), _) => Limits::of_process(&pid.to_string(), "the node"),
            (None, Some(unit)) => Limits::of_unit(unit),
            (None, None) => Limits::of_process("self", "this shell"),
        };
        let machine =
            Machine { config, is_configured, node, is_refused, silent, pid, user, limits, security: security.clone() };
        (machine, findings)
    }

    /// The data directory.
    pub fn data_dir(&self) -> &Path {
        Path::new(&self.config.server.data_dir)
    }
}

/// `None`: it cannot be read in time.
async fn load(file: &Path) -> Option<Result<Config, Problems>> {
    let path = file.to_owned();
    let read = tokio::task::spawn_blocking(move || mareedb_config::load(&path));
    tokio::time::timeout(LIMIT, read).await.ok()?.ok()
}

/// The settings, if they can be used.
pub async fn settings(file: &Path) -> Option<Config> {
    load(file).await?.ok()
}

fn of_problems(problems: &Problems) -> Vec<Finding> {
    let is_readable = fs::File::open(&problems.file).is_ok();
    let finding = |problem: &mareedb_config::Problem| {
        let one = Problems { file: problems.file.clone(), problems: vec![problem.clone()] };
        let (why, remedy) = if is_readable {
            (
                "The node does not start. Directory, disk, ports and other nodes are not checked.",
                "Correct the file, then: maree-db-server --check --config ".to_owned() + &problems.file,
            )
        } else {
            let mut remedy = "Name the node's file with --config FILE".to_owned();
            if !geteuid().is_root() {
                remedy.push_str(", or ask as root: sudo maree-db-cli doctor");
            }
            ("Directory, disk, ports and other nodes are not checked.", remedy)
        };
        Finding::new("configuration", Severity::Bad, one.to_string(), why, remedy)
    };
    problems.problems.iter().map(finding).collect()
}

/// The node that answers where these settings let it listen.
async fn node(config: &Config, security: &Security) -> Result<v1::NodeStatusResponse, Error> {
    let connection = Connection::secured(vec![node_endpoint(config)], LIMIT, security.clone());
    let asked = connection
        .call(Repeat::Read, async |channel, _| Connection::node(channel).status(v1::NodeStatusRequest {}).await);
    Ok(asked.await?.into_inner())
}

/// Whether a node has these settings' directory and port all the same. A disk that hangs is told by its own checks.
async fn silent(config: &Config) -> Silent {
    let (dir, port) = (config.server.data_dir.clone(), config.cluster.consensus_port);
    let looking = tokio::task::spawn_blocking(move || process::silent(Path::new(&dir), port));
    match tokio::time::timeout(LIMIT, looking).await {
        Ok(Ok(silent)) => silent,
        _ => Silent::No,
    }
}

/// A daemon of the node that this process sees: it may run in a container, or behind a forwarded port.
fn local_pid(node: &v1::NodeStatusResponse) -> Option<u32> {
    let is_here = |daemon: &&v1::Daemon| {
        let name = fs::read_to_string(format!("/proc/{}/comm", daemon.pid));
        name.is_ok_and(|name| name.trim_end() == daemon.name)
    };
    node.daemons.iter().find(is_here).map(|daemon| daemon.pid)
}

/// Properties of the unit, if systemd has it.
fn unit() -> Option<String> {
    let asked = ["show", UNIT, "-p", "LoadState,User,LimitMEMLOCK,LimitNOFILE,TasksMax"];
    let said = program::output("systemctl", &asked, 10_000, LIMIT).ok()?;
    let said = String::from_utf8(said).ok()?;
    said.contains("LoadState=loaded").then_some(said)
}

/// The user to whom a file belongs.
pub fn owner(path: &str) -> Option<Uid> {
    Some(Uid::from_raw(fs::metadata(path).ok()?.uid()))
}

/// A user's name, or its number.
pub fn user_name(user: Uid) -> String {
    let known = User::from_uid(user).ok().flatten();
    known.map_or_else(|| user.to_string(), |user| user.name)
}

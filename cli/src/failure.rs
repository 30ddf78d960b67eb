//! Exit codes, which are an interface (docs/cli.md), and errors with their remedies.

use crate::output;
use mareedb_api::{ApiError, ErrorCode, GRPC_PORT};
use mareedb_client::{Error, TLS_FAILS};
use std::process::ExitCode;

/// Exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded; of `cluster status`: the cluster is healthy.
    Done = 0,
    /// The command failed.
    Failed = 1,
    /// No node answered.
    NoConnection = 2,
    /// The cluster is degraded.
    Degraded = 10,
    /// The cluster has no quorum, or, of `cluster status`, is still forming.
    NoQuorum = 11,
    /// `doctor` has found something wrong, or a proof is broken.
    Unwell = 12,
    /// A proof cannot be had. Of a write with `--receipt`: the write itself is done.
    Unproved = 13,
    /// The lock was lost while its command ran.
    LockLost = 14,
    /// Wrong arguments or configuration.
    Usage = 64,
    /// Ctrl-C while a change was followed or the monitor ran, as shells show it.
    Interrupted = 130,
    /// SIGTERM or SIGHUP while the monitor had the terminal, as shells show the first.
    Terminated = 143,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        (exit as u8).into()
    }
}

/// Why a command did not succeed.
#[derive(Debug)]
pub enum Failure {
    /// A node answered with an error.
    Api(ApiError),
    /// No node answered; each endpoint with the reason.
    NoConnection(Vec<(String, String)>),
    /// Wrong arguments or configuration, which the parser does not notice.
    Usage(String),
    /// An error of this machine, for example of a file.
    Local(String),
    /// A proof does not hold.
    Broken(String),
    /// A proof cannot be had, which says nothing against the history.
    Unproved(String),
    /// Ctrl-C, while the nodes go on with what was begun.
    Interrupted,
    /// The reader of standard output has closed it: the command ends without an error.
    Closed,
    /// The lock was lost, for this reason.
    LockLost(String),
    /// The command that was run has ended with this code, which is this one's, too; with a note in whole lines.
    Command(u8, String),
}

impl Failure {
    /// The exit code.
    pub fn exit(&self) -> Exit {
        match self {
            Failure::LockLost(_) => Exit::LockLost,
            Failure::Command(..) => Exit::Failed,
            Failure::Api(error) if error.code == ErrorCode::NoQuorum => Exit::NoQuorum,
            Failure::Api(_) | Failure::Local(_) => Exit::Failed,
            Failure::NoConnection(_) => Exit::NoConnection,
            Failure::Usage(_) => Exit::Usage,
            Failure::Broken(_) => Exit::Unwell,
            Failure::Unproved(_) => Exit::Unproved,
            Failure::Interrupted => Exit::Interrupted,
            Failure::Closed => Exit::Done,
        }
    }

    /// The exit code of the process.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Failure::Command(code, _) => (*code).into(),
            failure => failure.exit().into(),
        }
    }

    /// Prints it to standard error.
    pub fn print(&self) {
        output::to_stderr(&self.text());
    }

    /// The message for the user, in whole lines.
    pub fn text(&self) -> String {
        match self {
            Failure::Api(error) => {
                let mut text = format!("error: {}: {}\n", error.code, error.message);
                if !error.remedy.is_empty() {
                    text.push_str(&format!("       {}\n", error.remedy));
                }
                text
            }
            Failure::NoConnection(tried) => {
                let mut text = String::from("error: no node answers\n");
                for (endpoint, why) in tried {
                    text.push_str(&format!("       {endpoint}: {why}\n"));
                }
                let way_out = way_out(tried);
                text.push_str(&format!("       {way_out}\n"));
                text
            }
            Failure::Command(_, note) => note.clone(),
            Failure::Usage(why) | Failure::Local(why) | Failure::LockLost(why) => {
                format!("error: {why}\n")
            }
            Failure::Broken(why) => format!("error: BROKEN PROOF: {}\n", indented(why)),
            Failure::Unproved(why) => format!("error: no proof: {}\n", indented(why)),
            Failure::Interrupted => {
                "The change goes on without this command: maree-db-cli cluster jobs shows it.\n".into()
            }
            Failure::Closed => String::new(),
        }
    }
}

/// What to do when these endpoints have not answered, each for its reason.
fn way_out(tried: &[(String, String)]) -> &'static str {
    let of_tls = tried.iter().find_map(|(_, why)| why.strip_prefix(TLS_FAILS));
    match of_tls {
        None => "Check that a node runs there (systemctl status mareedb), or name another with --endpoint HOST:7001.",
        Some(why) if why.contains("that it was shown") => {
            "That is your own certificate. Get a new one of the cluster's present CA: maree-db-cli cert renew FILE."
        }
        Some(why) if why.contains("not valid for name") => {
            "Ask by one of those names, or issue the node's certificate with this address: docs/tls.md."
        }
        Some(_) => "maree-db-cli cert show HOST:7001 shows a node's certificate. --ca FILE names its CA: docs/tls.md.",
    }
}

/// Further lines stand below the first one's text.
fn indented(text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
    lines.join("\n       ")
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Failure::Api(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        match error {
            Error::Api(error) | Error::OutcomeUnknown { error, idempotency_key: None } => Failure::Api(error),
            Error::OutcomeUnknown { error, idempotency_key: Some(key) } => {
                let remedy = format!(
                    "Send the same command again, with --idempotency-key {key}\n       \
                     It takes effect once: if it already did, you get the answer and the revision of that time. The key is kept for 5 minutes \
                     from then on, or what limits.idempotency_ttl_ms says; after that, read the key to see what it holds."
                );
                Failure::Api(error.with_remedy(remedy))
            }
            Error::NoConnection(tried) => Failure::NoConnection(tried),
            Error::NotGrpc(endpoint) => {
                let host = endpoint.rsplit_once(':').map_or(&*endpoint, |(host, _)| host);
                Failure::Usage(format!(
                    "{endpoint} answers, and speaks no gRPC; nothing was done\n       If it is the REST port of a node, name that of gRPC \
                     (cluster.consensus_port): --endpoint {host}:{GRPC_PORT}"
                ))
            }
            Error::Other(why) => Failure::Local(why),
        }
    }
}

impl Failure {
    /// The failure of a command that can simply be run again, and has no option for an idempotency key.
    pub fn repeatable(error: Error) -> Failure {
        match error {
            Error::OutcomeUnknown { error, .. } => {
                let remedy =
                    "See whether enough nodes are up (maree-db-cli cluster status), and run the command again.";
                Failure::Api(error.with_remedy(remedy))
            }
            error => error.into(),
        }
    }
}

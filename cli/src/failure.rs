//! Errors with their remedies, and exit codes. The exit codes are a public interface; see docs/cli.md.

use crate::output;
use mareedb_api::{ApiError, ErrorCode, GRPC_PORT};
use mareedb_client::{Error, TLS_FAILS};
use mareedb_tls::Cause;
use std::process::ExitCode;

/// Exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The command succeeded. For `cluster status`, the cluster is healthy.
    Success = 0,
    /// The command failed.
    Failed = 1,
    /// No node responded.
    NoConnection = 2,
    /// The cluster is degraded.
    Degraded = 10,
    /// The cluster has no quorum or, for `cluster status`, is still forming.
    NoQuorum = 11,
    /// `doctor` found a problem, or a proof is invalid.
    CheckFailed = 12,
    /// A proof is unavailable. For a write with `--receipt`, the write itself succeeded.
    ProofUnavailable = 13,
    /// The lock was lost while its command was running.
    LockLost = 14,
    /// The arguments or the configuration are invalid.
    Usage = 64,
    /// Ctrl-C interrupted the monitor or the wait for a change. This is the shell's code for SIGINT.
    Interrupted = 130,
    /// SIGTERM or SIGHUP arrived while the monitor controlled the terminal. This is the shell's code for SIGTERM.
    Terminated = 143,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        (exit as u8).into()
    }
}

/// The reason why a command failed.
#[derive(Debug)]
pub enum Failure {
    /// A node responded with an error.
    Api(ApiError),
    /// No node responded. Contains each endpoint with its error.
    NoConnection(Vec<(String, String)>),
    /// The arguments or the configuration are invalid in a way that the parser does not detect.
    Usage(String),
    /// A local error, such as a failed file operation.
    Local(String),
    /// A proof failed verification.
    InvalidProof(String),
    /// A proof is unavailable, which is not evidence of tampering.
    ProofUnavailable(String),
    /// The user pressed Ctrl-C. The cluster continues the operation in the background.
    Interrupted,
    /// The reader closed standard output. The command exits successfully.
    Closed,
    /// The lock was lost for the given reason.
    LockLost(String),
    /// A child command failed. Contains the exit code to propagate and a note, which is empty or ends with a newline.
    Command(u8, String),
}

impl Failure {
    /// Returns the [`Exit`] that corresponds to this failure.
    pub fn exit(&self) -> Exit {
        match self {
            Failure::LockLost(_) => Exit::LockLost,
            Failure::Command(..) => Exit::Failed,
            Failure::Api(error) if error.code == ErrorCode::NoQuorum => Exit::NoQuorum,
            Failure::Api(_) | Failure::Local(_) => Exit::Failed,
            Failure::NoConnection(_) => Exit::NoConnection,
            Failure::Usage(_) => Exit::Usage,
            Failure::InvalidProof(_) => Exit::CheckFailed,
            Failure::ProofUnavailable(_) => Exit::ProofUnavailable,
            Failure::Interrupted => Exit::Interrupted,
            Failure::Closed => Exit::Success,
        }
    }

    /// Returns the process exit code, propagating that of a child command.
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Failure::Command(code, _) => (*code).into(),
            failure => failure.exit().into(),
        }
    }

    /// Prints the failure to standard error.
    pub fn print(&self) {
        output::to_stderr(&self.text());
    }

    /// Returns the user-facing message, with every line terminated by a newline.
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
                let mut text = String::from("error: no node responded\n");
                for (endpoint, reason) in tried {
                    text.push_str(&format!("       {endpoint}: {}\n", reason.replace("HOST:PORT", endpoint)));
                }
                // The reason for a TLS failure includes its remedy.
                if !tried.iter().any(|(_, reason)| reason.starts_with(TLS_FAILS)) {
                    text.push_str(
                        "       Check that a node is running there (systemctl status mareedb), or specify another \
                         with --endpoint HOST:7001.\n",
                    );
                }
                text
            }
            Failure::Command(_, note) => note.clone(),
            Failure::Usage(reason) | Failure::Local(reason) | Failure::LockLost(reason) => {
                format!("error: {reason}\n")
            }
            Failure::InvalidProof(reason) => format!("error: BROKEN PROOF: {}\n", indented(reason)),
            Failure::ProofUnavailable(reason) => format!("error: no proof: {}\n", indented(reason)),
            Failure::Interrupted => {
                "The change continues in the background. To follow it, run maree-db-cli cluster jobs.\n".into()
            }
            Failure::Closed => String::new(),
        }
    }
}

/// Chooses a remedy for an I/O error on a local file.
pub fn file_remedy(error: &std::io::Error) -> &'static str {
    use std::io::ErrorKind;
    match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::IsADirectory => "Check the path.",
        ErrorKind::AlreadyExists => "Move the existing file, or choose another name.",
        ErrorKind::PermissionDenied => "Run the command as a user with access to the file and its directory.",
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => "Free up space, or use another disk.",
        _ => "Check the path and its file system.",
    }
}

/// Chooses a remedy for a TLS failure. [`Failure::text`] replaces `HOST:PORT` with the endpoint.
pub fn tls_remedy(cause: Cause) -> &'static str {
    match cause {
        Cause::OwnCertificateRejected => {
            "The node rejected your client certificate. Get a new one from the cluster's current CA: maree-db-cli \
             cert renew FILE."
        }
        Cause::PlaintextPeer => {
            "This node has TLS off. Connect with --endpoint http://HOST:PORT, or enable TLS: see docs/tls.md."
        }
        Cause::WrongName => {
            "Connect using one of those names, or reissue the node's certificate with this address: see docs/tls.md."
        }
        _ => {
            "Inspect the node's certificate with maree-db-cli cert show HOST:PORT, and specify its CA with --ca \
             FILE: see docs/tls.md."
        }
    }
}

/// Indents continuation lines to align them with the text after `error: `.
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
                    "Retry the same command with --idempotency-key {key}\n       The write is applied only once: if \
                     it already was, you get the original response and revision. The idempotency key is retained \
                     for 5 minutes after the write (limits.idempotency_ttl_ms); after that, read the key that you \
                     wrote to check its value."
                );
                Failure::Api(error.with_remedy(remedy))
            }
            Error::NoConnection(tried) => Failure::NoConnection(tried),
            Error::NotGrpc(endpoint) => {
                let host = crate::address::host(&endpoint);
                Failure::Usage(format!(
                    "{endpoint} responded but is not a gRPC server; nothing was done\n       If this is a node's \
                     REST port, use its gRPC port (cluster.consensus_port) instead: --endpoint {host}:{GRPC_PORT}"
                ))
            }
            Error::Other(reason) => Failure::Local(reason),
        }
    }
}

impl Failure {
    /// Creates a failure for an I/O error on a local file, with a remedy that depends on the cause.
    pub fn file(path: &std::path::Path, error: &std::io::Error) -> Failure {
        Failure::Local(format!("{}: {error}\n       {}", path.display(), file_remedy(error)))
    }

    /// Creates a failure for a child command that cannot be run.
    pub fn cannot_run(name: &str, error: &std::io::Error) -> Failure {
        let remedy = "Check that the command is executable, and that it is in PATH or given by its full path.";
        Failure::Local(format!("cannot run {name}: {error}\n       {remedy}"))
    }

    /// Creates a failure for signal handlers that cannot be installed.
    pub fn signals(error: std::io::Error) -> Failure {
        let remedy = "Check the limit on open files (ulimit -n), and run the command again.";
        Failure::Local(format!("cannot set up signal handling: {error}\n       {remedy}"))
    }

    /// Converts an error for a command that is safe to rerun and has no `--idempotency-key` option.
    pub fn rerunnable(error: Error) -> Failure {
        match error {
            Error::OutcomeUnknown { error, .. } => {
                let remedy = "Check that enough nodes are up (maree-db-cli cluster status), and run the command again.";
                Failure::Api(error.with_remedy(remedy))
            }
            error => error.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tls_remedy_names_the_endpoint_that_failed() {
        for (cause, expected) in
            [(Cause::PlaintextPeer, "--endpoint http://db:7101,"), (Cause::Other, "cert show db:7101,")]
        {
            let reason = format!("{TLS_FAILS}{}", tls_remedy(cause));
            let text = Failure::NoConnection(vec![("db:7101".into(), reason)]).text();
            assert!(text.contains(expected), "{text}");
        }
    }
}

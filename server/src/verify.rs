//! Implements `maree-db-server --verify`, which checks the data directory of a stopped node. See docs/tamperlock.md.

use super::recover::Format;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mareedb_config::Config;
use mareedb_ipc::ExitCode;
use mareedb_storaged::verify::{Report, Verified, verify};
use serde_json::json;
use std::fs::{File, TryLockError};
use std::io::{ErrorKind, IsTerminal, Write};
use std::path::Path;

/// The message for a directory without findings, which also states the limits of an offline check.
const INTACT_MESSAGE: &str = "ok: no file is modified, truncated or corrupt, and the log matches the state.\nTampering that also \
     recomputed all checksums can be detected only by comparing nodes: start this node and run maree-db-cli \
     tamperlock seal";
const REMEDY_MESSAGE: &str = "Nothing was changed. A node with a TamperLock chain rebuilds damaged state from its peers when it starts: \
     see docs/runbooks/chain-mismatch.md\nFor a damaged log or manifest, or a standalone node, see \
     docs/runbooks/lost-node.md";

/// Locks the data directory so that no node can start on it. Returns `None` if the lock file does not exist, as in some
/// copied directories.
pub fn lock(data_dir: &Path) -> Result<Option<File>, (ExitCode, String)> {
    let failed = |path: &Path, error: std::io::Error| {
        let exit = match error.kind() {
            ErrorKind::PermissionDenied => ExitCode::NoPermission,
            _ => ExitCode::Io,
        };
        (exit, format!("{}: {error}; {}", path.display(), exit.remedy()))
    };
    let mut entries = data_dir.read_dir().map_err(|it| failed(data_dir, it))?;
    if entries.next().is_none() {
        let reason = format!("{} is empty: no node has used this directory. Check server.data_dir", data_dir.display());
        return Err((ExitCode::Io, reason));
    }
    let path = data_dir.join(mareedb_supervisor::lock::LOCK_FILE);
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| failed(&path, error))?,
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {
            let reason = "the node is running: stop it first (systemctl stop mareedb), or verify all nodes online with \
                 maree-db-cli tamperlock seal";
            Err((ExitCode::Locked, reason.into()))
        }
        Err(TryLockError::Error(error)) => Err(failed(&path, error)),
    }
}

fn line(verified: &Verified) -> String {
    let Verified { group, applied, entries, .. } = verified;
    let chain = verified.head.map_or("no chain yet".into(), |head| {
        let (size, root) = (head.size, STANDARD.encode(head.root));
        format!("chain of {size} leaves, root {root}; {entries} log entries match their leaves")
    });
    format!("{group}: state up to entry {applied}; {chain}\n")
}

fn table(report: &Report) -> String {
    let verified = report.verified.iter().map(line);
    let findings = report.findings.iter().map(|it| format!("{}\n", it.text));
    let end = if report.findings.is_empty() { INTACT_MESSAGE } else { REMEDY_MESSAGE };
    verified.chain(findings).collect::<String>() + end
}

fn document(report: &Report) -> String {
    let groups = report.verified.iter().map(|verified| {
        json!({
            "group": verified.group.0,
            "applied_index": verified.applied,
            "size": verified.head.map(|head| head.size),
            "root": verified.head.map(|head| STANDARD.encode(head.root)),
            "entries_compared": verified.entries,
        })
    });
    let findings = report.findings.iter();
    let findings = findings.map(|it| json!({"exit_code": it.exit as u8, "text": it.text}));
    let document = json!({
        "ok": report.findings.is_empty(),
        "groups": groups.collect::<Vec<_>>(),
        "findings": findings.collect::<Vec<_>>(),
    });
    format!("{document:#}")
}

/// Verifies the data directory, showing progress if stderr is a terminal. The caller must hold the directory's lock.
pub fn with_progress(config: &Config) -> Report {
    let show = |text: &str| {
        if std::io::stderr().is_terminal() {
            let _ = write!(std::io::stderr(), "\r\x1b[K{text}");
        }
    };
    let report = verify(config, &|path| show(&format!("reading {}", path.display())));
    show("");
    report
}

/// Runs the verification. Returns the exit code of the first finding, or success if there are none.
pub fn run(config: &Config, format: Format) -> ExitCode {
    let _lock = match lock(Path::new(&config.server.data_dir)) {
        Ok(lock) => lock,
        Err((exit, reason)) => {
            let _ = writeln!(std::io::stderr(), "error: {reason}");
            return exit;
        }
    };
    let report = with_progress(config);
    let text = match format {
        Format::Table => table(&report),
        Format::Json => document(&report),
    };
    let _ = writeln!(std::io::stdout(), "{text}");
    report.findings.first().map_or(ExitCode::Done, |it| it.exit)
}

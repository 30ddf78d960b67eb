//! `maree-db-server --verify`: checks the data directory of a stopped node (docs/tamperlock.md).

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

/// What a directory without findings shows, and what not.
const SOUND: &str = "ok: no file is edited, cut short or rotten, and log and state fit each other.
An edit that has made all checksums anew shows only beside the other nodes: start this one, and run maree-db-cli tamperlock seal";
const WAY_OUT: &str = "Nothing was changed. A node with a chain gets a damaged state anew from the others when it is started: docs/runbooks/chain-mismatch.md
For a damaged log or manifest, or a node that is alone: docs/runbooks/lost-node.md";

/// Holds the directory's lock, so that no node starts meanwhile. `None`: there is no such file, as in some copies.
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
        let why = format!("{} is empty: no node has run here", data_dir.display());
        return Err((ExitCode::Io, why));
    }
    let path = data_dir.join("LOCK");
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| failed(&path, error))?,
    };
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => {
            let why = "the node runs: stop it first (systemctl stop mareedb), or have all nodes check themselves: maree-db-cli tamperlock seal";
            Err((ExitCode::Locked, why.into()))
        }
        Err(TryLockError::Error(error)) => Err(failed(&path, error)),
    }
}

fn line(verified: &Verified) -> String {
    let Verified { group, applied, entries, .. } = verified;
    let chain = verified.head.map_or("no chain yet".into(), |head| {
        let (size, root) = (head.size, STANDARD.encode(head.root));
        format!("chain of {size} leaves, root {root}; {entries} entries of the log fit their leaves")
    });
    format!("{group}: state up to entry {applied}; {chain}\n")
}

fn table(report: &Report) -> String {
    let verified = report.verified.iter().map(line);
    let findings = report.findings.iter().map(|it| format!("{}\n", it.text));
    let end = if report.findings.is_empty() { SOUND } else { WAY_OUT };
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

/// Verifies a data directory whose lock the caller holds. A terminal shows the progress.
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

/// Ends with 0, or with the code of the first finding.
pub fn run(config: &Config, format: Format) -> ExitCode {
    let _lock = match lock(Path::new(&config.server.data_dir)) {
        Ok(lock) => lock,
        Err((exit, why)) => {
            let _ = writeln!(std::io::stderr(), "error: {why}");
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

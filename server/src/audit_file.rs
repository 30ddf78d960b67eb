//! Appends the lines that gatewayd puts into a pipe to the audit log, in a thread of the supervisor.
//!
//! So gatewayd cannot change what is written, and a line outlives it. While the file cannot be written, lines wait in the pipe.

use super::threads;
use mareedb_config::Config;
use mareedb_ipc::posted::{AUDIT_FD, AUDIT_PIPE_BYTES, AUDIT_PROBLEM_FD, AuditProblem, Posted};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// Lines are gathered for so long, and synced together.
const GATHER: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long the node's end waits for the last lines.
const END_LIMIT: Duration = Duration::from_secs(1);

/// The writer. Dropping it waits for the last lines, once the pipe is closed.
pub struct AuditFile(mpsc::Receiver<()>);

impl Drop for AuditFile {
    fn drop(&mut self) {
        let _ = self.0.recv_timeout(END_LIMIT);
    }
}

/// `None`: the lines go to the node's own log.
pub fn path(config: &Config) -> Option<PathBuf> {
    let of_unit = || {
        let dirs = std::env::var_os("LOGS_DIRECTORY")?;
        Some(std::env::split_paths(&dirs).next()?.join("audit.jsonl"))
    };
    config.audit.file.as_ref().map(PathBuf::from).or_else(of_unit)
}

/// Takes from `lines` what it has written. The file is opened each time, so that it may be moved.
fn append(path: &Path, lines: &mut Vec<u8>) -> io::Result<()> {
    let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;
    while !lines.is_empty() {
        match file.write(lines)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => drop(lines.drain(..written)),
        }
    }
    match file.sync_data() {
        // A pipe or a terminal.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

fn copy(mut pipe: PipeReader, path: &Path, posted: &Posted<AuditProblem>) {
    // All that the pipe holds is read at once: whole lines.
    let mut buffer = vec![0; AUDIT_PIPE_BYTES as usize];
    let (mut lines, mut problem) = (Vec::new(), None);
    loop {
        let failed = append(path, &mut lines).err().map(|error| format!("{}: {error}", path.display()));
        if failed != problem {
            match &failed {
                Some(why) => tracing::error!("the audit log cannot be written: {why}"),
                None => tracing::info!("the audit log is written again"),
            }
            // gatewayd also sees that the pipe fills.
            let _ = posted.write(&failed);
            problem = failed;
        }
        if problem.is_some() {
            std::thread::sleep(RETRY_DELAY);
            continue;
        }
        std::thread::sleep(GATHER);
        match pipe.read(&mut buffer) {
            Ok(0) => return,
            Ok(bytes) => lines.extend_from_slice(&buffer[..bytes]),
            Err(_) => {}
        }
    }
}

/// Starts the writer, and adds what gatewayd inherits.
pub fn start(path: PathBuf, for_gateway: &mut Vec<(&'static str, OwnedFd)>) -> io::Result<AuditFile> {
    let (reader, writer) = io::pipe()?;
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    // A smaller one is full sooner.
    let _ = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(AUDIT_PIPE_BYTES));
    let (posted, problem) = Posted::new(&None)?;
    let (running, ended) = mpsc::channel();
    threads::spawn("audit", move || {
        let _running = running;
        copy(reader, &path, &posted);
    })?;
    for_gateway.extend([(AUDIT_FD, writer.into()), (AUDIT_PROBLEM_FD, problem)]);
    Ok(AuditFile(ended))
}

//! A supervisor thread that reads audit lines from gatewayd through a pipe and appends them to the audit log.
//!
//! As a result, gatewayd cannot modify lines that were written, and pending lines survive a gatewayd crash. While the
//! file cannot be written, lines queue in the pipe.

use super::threads;
use mareedb_config::Config;
use mareedb_ipc::file_broker::{AUDIT_FD, AUDIT_PIPE_BYTES, AUDIT_PROBLEM_FD, AuditProblem, SharedValue};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use std::fs::File;
use std::io::{self, PipeReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

/// Interval over which lines are batched into one sync.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum time that shutdown waits for the remaining lines to be written.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle to the writer thread. Dropping it after the pipe is closed waits for the remaining lines to be written.
pub struct AuditFile(mpsc::Receiver<()>);

impl Drop for AuditFile {
    fn drop(&mut self) {
        let _ = self.0.recv_timeout(SHUTDOWN_TIMEOUT);
    }
}

/// Returns the path of the audit log, or `None` if audit events go to the node's regular log.
pub fn path(config: &Config) -> Option<PathBuf> {
    let systemd_default = || {
        let dirs = std::env::var_os("LOGS_DIRECTORY")?;
        Some(std::env::split_paths(&dirs).next()?.join("audit.jsonl"))
    };
    config.audit.file.as_ref().map(PathBuf::from).or_else(systemd_default)
}

/// Appends `lines` to the file and removes the written bytes from the buffer. The file is reopened on every call to
/// support log rotation.
fn append(path: &Path, lines: &mut Vec<u8>) -> io::Result<()> {
    let mut file = File::options().append(true).create(true).mode(0o600).open(path)?;
    while !lines.is_empty() {
        match file.write(lines)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => drop(lines.drain(..written)),
        }
    }
    match file.sync_data() {
        // Pipes and terminals cannot be synced.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

fn copy_to_file(mut pipe: PipeReader, path: &Path, posted: &SharedValue<AuditProblem>) {
    // The buffer is as large as the pipe, so every read returns whole lines.
    let mut buffer = vec![0; AUDIT_PIPE_BYTES as usize];
    let (mut lines, mut problem) = (Vec::new(), None);
    loop {
        let failure = append(path, &mut lines).err().map(|error| format!("{}: {error}", path.display()));
        if failure != problem {
            match &failure {
                Some(reason) => {
                    tracing::error!("the audit log cannot be written: {reason}. See docs/runbooks/audit.md")
                }
                None => tracing::info!("the audit log is writable again"),
            }
            // If this fails, gatewayd still notices that the pipe fills up.
            let _ = posted.write(&failure);
            problem = failure;
        }
        if problem.is_some() {
            std::thread::sleep(RETRY_DELAY);
            continue;
        }
        std::thread::sleep(BATCH_INTERVAL);
        match pipe.read(&mut buffer) {
            Ok(0) => return,
            Ok(bytes) => lines.extend_from_slice(&buffer[..bytes]),
            Err(_) => {}
        }
    }
}

/// Starts the writer thread and adds the descriptors that gatewayd inherits to `for_gateway`.
pub fn start(path: PathBuf, for_gateway: &mut Vec<(&'static str, OwnedFd)>) -> io::Result<AuditFile> {
    let (reader, writer) = io::pipe()?;
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    // If resizing fails, the pipe merely fills up sooner.
    let _ = fcntl(&writer, FcntlArg::F_SETPIPE_SZ(AUDIT_PIPE_BYTES));
    let (posted, problem) = SharedValue::new(&None)?;
    let (running, finished) = mpsc::channel();
    threads::spawn("audit", move || {
        let _running = running;
        copy_to_file(reader, &path, &posted);
    })?;
    for_gateway.extend([(AUDIT_FD, writer.into()), (AUDIT_PROBLEM_FD, problem)]);
    Ok(AuditFile(finished))
}

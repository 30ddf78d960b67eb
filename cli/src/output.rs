//! Writes to standard output and standard error. A closed pipe stops the command immediately, without an error.

use crate::failure::{Exit, Failure};
use serde::Serialize;
use std::io::{self, Write};
use std::os::fd::AsFd;
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable text.
    Table,
    /// Machine-readable JSON, as returned by the REST API.
    Json,
}

/// Writes bytes to standard output.
///
/// # Errors
/// Returns [`Failure::Closed`] if the reader has closed the pipe, so that commands that write in a loop stop.
pub fn bytes(bytes: &[u8]) -> Result<Exit, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(Exit::Success),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::Closed),
        Err(error) => Err(Failure::Local(format!("standard output: {error}"))),
    }
}

/// Completes when the reader closes standard output. Never completes if standard output is not a pipe.
pub async fn closed() {
    // Duplicate the descriptor, because it is closed on drop. Regular files cannot be polled.
    let watched = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    if let Ok(watched) = watched
        && let Ok(ready) = watched.ready(Interest::ERROR).await
        && ready.is_error()
    {
        return;
    }
    std::future::pending().await
}

/// Writes `text` followed by a newline.
pub fn line(text: &str) -> Result<Exit, Failure> {
    bytes(format!("{text}\n").as_bytes())
}

/// Writes a document as indented JSON.
pub fn json<T: Serialize>(document: &T) -> Result<Exit, Failure> {
    let text = serde_json::to_string_pretty(document).map_err(|error| Failure::Local(error.to_string()))?;
    line(&text)
}

/// Returns a verdict's exit code after it has been printed, even if the reader has closed standard output.
pub fn verdict(shown: Result<Exit, Failure>, exit: Exit) -> Result<Exit, Failure> {
    match shown {
        Ok(_) | Err(Failure::Closed) => Ok(exit),
        Err(failure) => Err(failure),
    }
}

/// Serializes a document as one line of JSON, for output that contains several documents.
pub fn compact<T: Serialize>(document: &T) -> Result<String, Failure> {
    serde_json::to_string(document).map_err(|error| Failure::Local(error.to_string()))
}

/// Writes newline-terminated text to standard error, ignoring errors.
pub fn to_stderr(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Returns a count with its noun, such as "1 key" or "2 keys".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats bytes for display. They are escaped unless they are valid UTF-8 without control characters.
pub fn readable(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Encodes bytes in base64, as in JSON documents.
pub fn base64(bytes: &[u8]) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes)
}

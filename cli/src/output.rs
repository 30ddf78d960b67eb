//! Writes to standard output and standard error. A closed pipe ends the command at once, without an error.

use crate::failure::{Exit, Failure};
use serde::Serialize;
use std::io::{self, Write};
use std::os::fd::AsFd;
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// Form of the output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// For people.
    Table,
    /// For programs: the documents of the REST API.
    Json,
}

/// Writes bytes to standard output.
///
/// # Errors
/// [`Failure::Closed`]: the reader has closed it, so that commands which write in a loop end.
pub fn bytes(bytes: &[u8]) -> Result<Exit, Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(Exit::Done),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(Failure::Closed),
        Err(error) => Err(Failure::Local(format!("standard output: {error}"))),
    }
}

/// Completes when the reader of standard output has closed it; never if it is no pipe.
pub async fn closed() {
    // A duplicate, since the descriptor is closed afterwards. Files cannot be polled.
    let watched = io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked);
    if let Ok(watched) = watched
        && let Ok(ready) = watched.ready(Interest::ERROR).await
        && ready.is_error()
    {
        return;
    }
    std::future::pending().await
}

/// Writes a text with a line end.
pub fn line(text: &str) -> Result<Exit, Failure> {
    bytes(format!("{text}\n").as_bytes())
}

/// Writes a document as indented JSON.
pub fn json<T: Serialize>(document: &T) -> Result<Exit, Failure> {
    let text = serde_json::to_string_pretty(document).map_err(|error| Failure::Local(error.to_string()))?;
    line(&text)
}

/// The exit code of a verdict, once that is shown. It holds even if nobody reads the output.
pub fn verdict(shown: Result<Exit, Failure>, exit: Exit) -> Result<Exit, Failure> {
    match shown {
        Ok(_) | Err(Failure::Closed) => Ok(exit),
        Err(failure) => Err(failure),
    }
}

/// A document as one line of JSON, for output with several of them.
pub fn compact<T: Serialize>(document: &T) -> Result<String, Failure> {
    serde_json::to_string(document).map_err(|error| Failure::Local(error.to_string()))
}

/// Writes whole lines to standard error; errors are ignored.
pub fn to_stderr(text: &str) {
    let _ = io::stderr().lock().write_all(text.as_bytes());
}

/// Bytes as text for people: escaped, unless they are UTF-8 without control characters.
pub fn readable(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

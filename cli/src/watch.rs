//! The `watch` command, which prints changes as they happen or runs a command for each. It fails over to other nodes
//! without missing changes.

use crate::failure::{Exit, Failure};
use crate::history::{kind_of, show_change};
use crate::kv::bytes_of;
use crate::output::{self, Format};
use crate::process::{exit_code, signal_on_parent_death};
use clap::{Args, ValueEnum};
use mareedb_api::v1;
use mareedb_client::{Client, Connection, Event};
use nix::sys::signal::Signal;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

#[derive(Clone, Copy, ValueEnum)]
enum Only {
    Put,
    Delete,
    Expired,
}

/// Watch keys for changes.
#[derive(Args)]
pub struct Watch {
    /// Key prefixes to watch. All keys are watched if no prefix, --key or --start is given.
    #[arg(value_name = "PREFIX")]
    prefixes: Vec<OsString>,
    /// Watch this exact key. Can be repeated.
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<OsString>,
    /// Start of the key range to watch (inclusive).
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,
    /// End of the key range to watch (exclusive).
    #[arg(long, value_name = "KEY", requires = "start")]
    end: Option<OsString>,
    /// Start after this revision or event ID. By default, only new changes are shown.
    #[arg(long, value_name = "REVISION", value_parser = event_id)]
    from: Option<(u64, String)>,
    /// Start after this time, for example 2026-12-18T10:00Z, or 2m for two minutes ago.
    #[arg(long, value_name = "TIME", value_parser = crate::time_ms, conflicts_with = "from")]
    since: Option<u64>,
    /// Also show the previous value of each key.
    #[arg(long)]
    previous: bool,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    /// Show only changes of this kind. Deletions include expired keys.
    #[arg(long, value_enum)]
    only: Option<Only>,
    /// Exit after this many changes, plus the remaining changes of the last transaction.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Command to run for each change. It receives the value on standard input, and MAREEDB_KEY, MAREEDB_KIND,
    /// MAREEDB_REVISION and MAREEDB_BY in its environment.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Parses `REVISION` or `REVISION@CLUSTER`.
fn event_id(text: &str) -> Result<(u64, String), String> {
    let (revision, cluster) = text.split_once('@').unwrap_or((text, ""));
    match revision.parse() {
        Ok(revision @ 1..) => Ok((revision, cluster.into())),
        _ => Err("expected a revision, as returned by range reads and writes".into()),
    }
}

/// Runs the command for a change, and waits for it.
fn run_for(command: &[OsString], change: &v1::Change) -> Result<(), Failure> {
    let name = command[0].to_string_lossy();
    let failed = |error: std::io::Error| Failure::cannot_run(&name, &error);
    // Environment variables cannot contain NUL bytes.
    let escaped = change.key.escape_ascii().to_string();
    let key = if change.key.contains(&0) { escaped.as_bytes() } else { &change.key };
    let mut child = signal_on_parent_death(&mut Command::new(&command[0]), Signal::SIGTERM)
        .args(&command[1..])
        .env("MAREEDB_KEY", OsStr::from_bytes(key))
        .env("MAREEDB_KIND", kind_of(change))
        .env("MAREEDB_BY", &change.by)
        .env("MAREEDB_REVISION", change.revision.to_string())
        .stdin(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let (Some(mut input), Some(item)) = (child.stdin.take(), &change.item) {
        // The command is not required to read its input.
        let _ = input.write_all(&item.value);
    }
    match exit_code(child.wait().map_err(failed)?) {
        0 => Ok(()),
        code => {
            let from = change.revision - 1;
            Err(Failure::Command(
                code,
                format!(
                    "error: {name} exited with code {code}\n       To resume at the \
                     failed revision, use --from {from}\n"
                ),
            ))
        }
    }
}

impl Watch {
    fn request(&self) -> v1::WatchRequest {
        use v1::watch_request::Only as Kind;
        let prefixes = self.prefixes.iter().map(|prefix| v1::KeyRange::of_prefix(prefix.as_bytes()));
        let mut ranges: Vec<_> =
            prefixes.chain(self.keys.iter().map(|key| v1::KeyRange::of_key(key.as_bytes()))).collect();
        if self.start.is_some() || ranges.is_empty() {
            let [start, end] = [&self.start, &self.end].map(|bound| bound.as_ref().map(bytes_of).unwrap_or_default());
            ranges.push(v1::KeyRange { start, end, ..v1::KeyRange::default() });
        }
        let (from_revision, cluster_id) = self.from.clone().unwrap_or_default();
        let only = match self.only {
            None => Kind::All,
            Some(Only::Put) => Kind::Put,
            Some(Only::Delete) => Kind::Delete,
            Some(Only::Expired) => Kind::Expired,
        };
        v1::WatchRequest {
            ranges,
            from_revision,
            cluster_id,
            from_unix_ms: self.since.unwrap_or(0),
            previous: self.previous,
            keys_only: self.keys_only,
            only: only.into(),
            ..v1::WatchRequest::default()
        }
    }

    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let client = Client::from(connection).with_members().await?;
        let mut watch = client.watch_by(self.request()).await?;
        output::to_stderr(&format!("watching from revision {}\n", watch.revision()));
        let (mut left, mut is_interrupted) = (self.count.unwrap_or(u64::MAX), false);
        while left > 0 {
            let event = tokio::select! {
                event = watch.next() => event?,
                () = output::closed() => return Ok(Exit::Success),
            };
            let was_interrupted = std::mem::replace(&mut is_interrupted, matches!(event, Event::Interrupted(_)));
            if was_interrupted && !is_interrupted {
                output::to_stderr("note: the watch has resumed; no changes were missed\n");
            }
            match event {
                Event::Interrupted(reason) if !was_interrupted => {
                    output::to_stderr(&format!("note: changes may be delayed: {reason}\n"))
                }
                Event::Changes { changes, .. } => {
                    left = left.saturating_sub(changes.len() as u64);
                    for change in changes {
                        if self.command.is_empty() {
                            show_change(&change, self.keys_only, format)?;
                            continue;
                        }
                        // Run the command on another thread, so that the connection keeps responding to the node's
                        // pings.
                        let command = self.command.clone();
                        let ran = tokio::task::spawn_blocking(move || run_for(&command, &change));
                        ran.await.map_err(|error| Failure::Local(error.to_string()))??;
                    }
                }
                _ => {}
            }
        }
        Ok(Exit::Success)
    }
}

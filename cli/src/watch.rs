//! The command `watch`: shows changes as they happen, or runs a command for each. It goes on at other nodes, without a gap.

use crate::failure::{Exit, Failure};
use crate::history::show_change;
use crate::kv::bytes_of;
use crate::output::{self, Format};
use crate::process::{end_with_parent, exit_code};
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

/// Shows changes.
#[derive(Args)]
pub struct Watch {
    /// The keys that begin with one of these; without any, and without --key and --start: all keys.
    #[arg(value_name = "PREFIX")]
    prefixes: Vec<OsString>,
    /// This key alone; repeatable.
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<OsString>,
    /// The keys from this one on.
    #[arg(long, value_name = "KEY")]
    start: Option<OsString>,
    /// Up to this key, without it.
    #[arg(long, value_name = "KEY", requires = "start")]
    end: Option<OsString>,
    /// The changes after this revision, or after the event with this id; without it those from now on.
    #[arg(long, value_name = "REVISION", value_parser = event_id)]
    from: Option<(u64, String)>,
    /// The changes after this time, for example 2026-12-18T10:00Z, or 2m for two minutes ago.
    #[arg(long, value_name = "TIME", value_parser = crate::time_ms, conflicts_with = "from")]
    since: Option<u64>,
    /// Also what each key held before.
    #[arg(long)]
    previous: bool,
    /// Without values.
    #[arg(long)]
    keys_only: bool,
    /// Only changes of this kind. Deletions include those by expiry.
    #[arg(long, value_enum)]
    only: Option<Only>,
    /// Ends after so many changes, with the transaction of the last one.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Runs for each change, with the value as its input, and MAREEDB_KEY, MAREEDB_KIND, MAREEDB_REVISION and MAREEDB_BY.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

/// Parses `REVISION` or `REVISION@CLUSTER`.
fn event_id(text: &str) -> Result<(u64, String), String> {
    let (revision, cluster) = text.split_once('@').unwrap_or((text, ""));
    match revision.parse() {
        Ok(revision @ 1..) => Ok((revision, cluster.into())),
        _ => Err("a revision is wanted, as lists and writes tell it".into()),
    }
}

/// `put`, `delete`, or `expire` for a deletion by expiry.
pub fn kind_of(change: &v1::Change) -> &'static str {
    match (&change.item, change.expired) {
        (Some(_), _) => "put",
        (None, false) => "delete",
        (None, true) => "expire",
    }
}

/// Runs the command for a change, and waits for it.
fn run_for(command: &[OsString], change: &v1::Change) -> Result<(), Failure> {
    let name = command[0].to_string_lossy();
    let failed = |error: std::io::Error| Failure::Local(format!("{name}: {error}"));
    // No variable holds a zero byte.
    let escaped = change.key.escape_ascii().to_string();
    let key = if change.key.contains(&0) { escaped.as_bytes() } else { &change.key };
    let mut child = end_with_parent(&mut Command::new(&command[0]), Signal::SIGTERM)
        .args(&command[1..])
        .env("MAREEDB_KEY", OsStr::from_bytes(key))
        .env("MAREEDB_KIND", kind_of(change))
        .env("MAREEDB_BY", &change.by)
        .env("MAREEDB_REVISION", change.revision.to_string())
        .stdin(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    if let (Some(mut input), Some(item)) = (child.stdin.take(), &change.item) {
        // It need not read it.
        let _ = input.write_all(&item.value);
    }
    match exit_code(child.wait().map_err(failed)?) {
        0 => Ok(()),
        code => {
            let from = change.revision - 1;
            Err(Failure::Command(
                code,
                format!("error: {name} has ended with {code}\n       To go on with that revision: --from {from}\n"),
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
                () = output::closed() => return Ok(Exit::Done),
            };
            let was_interrupted = std::mem::replace(&mut is_interrupted, matches!(event, Event::Interrupted(_)));
            if was_interrupted && !is_interrupted {
                output::to_stderr("note: the watch goes on; nothing was missed\n");
            }
            match event {
                Event::Interrupted(why) if !was_interrupted => {
                    output::to_stderr(&format!("note: changes may come late: {why}\n"))
                }
                Event::Changes { changes, .. } => {
                    left = left.saturating_sub(changes.len() as u64);
                    for change in changes {
                        if self.command.is_empty() {
                            show_change(&change, self.keys_only, format)?;
                            continue;
                        }
                        // On another thread, so that the node's pings are answered meanwhile.
                        let command = self.command.clone();
                        let ran = tokio::task::spawn_blocking(move || run_for(&command, &change));
                        ran.await.map_err(|error| Failure::Local(error.to_string()))??;
                    }
                }
                _ => {}
            }
        }
        Ok(Exit::Done)
    }
}

//! The `history` and `retention` commands, which show a key's history and control how long it is retained.

use crate::failure::{Exit, Failure};
use crate::kv::bytes_of;
use crate::output::{self, Format, readable};
use clap::Args;
use mareedb_api::rest::{self, Encoding};
use mareedb_api::{ApiError, ErrorCode, time, v1};
use mareedb_client::{Connection, Repeat};
use std::ffi::OsString;
use std::time::Duration;

/// Prints a change on one line: time, revision, kind, key, value, previous value and user.
pub fn show_change(change: &v1::Change, keys_only: bool, format: Format) -> Result<Exit, Failure> {
    if format == Format::Json {
        let document =
            rest::Change::from_proto(change, Encoding::Base64).map_err(|error| Failure::Local(error.to_string()))?;
        return output::line(&output::compact(&document)?);
    }
    let time = time::show(time::of_revision(change.revision));
    let mut cells = vec![time, change.revision.to_string(), kind_of(change).into(), readable(&change.key)];
    if !keys_only {
        cells.extend(change.item.iter().map(|item| readable(&item.value)));
        cells.extend(change.previous.iter().map(|item| format!("(was {})", readable(&item.value))));
    }
    if !change.by.is_empty() {
        cells.push(format!("(by {})", readable(change.by.as_bytes())));
    }
    output::line(&cells.join("\t"))
}

/// Show the history of a key.
#[derive(Args)]
pub struct History {
    /// Key whose history to show.
    key: OsString,
    /// Maximum number of changes to show. Use 0 for no limit.
    #[arg(long, default_value_t = 0)]
    limit: u64,
}

impl History {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let mut request =
            v1::VersionsRequest { key: bytes_of(&self.key), limit: self.limit, ..v1::VersionsRequest::default() };
        loop {
            let page = connection.call(Repeat::Read, |channel, timeout_ms| {
                let request = v1::VersionsRequest { timeout_ms, ..request.clone() };
                async move { Connection::kv(channel).versions(request).await }
            });
            let page = page.await?.into_inner();
            if page.changes.is_empty() && request.before_revision == 0 {
                let reason = format!("the key '{}' does not exist and has no retained history", readable(&request.key));
                return Err(ApiError::new(ErrorCode::NotFound, reason).into());
            }
            for change in &page.changes {
                show_change(change, false, format)?;
                (request.before_revision, request.limit) = (change.revision, request.limit.saturating_sub(1));
            }
            if !page.more || (self.limit > 0 && request.limit == 0) {
                return Ok(Exit::Success);
            }
        }
    }
}

/// Show or set how long history is retained.
#[derive(Args)]
pub struct Retention {
    /// Key prefix to set the retention for.
    #[arg(requires = "time")]
    prefix: Option<OsString>,
    /// How long to retain the prefix's history from now on, for example 30d. Use 0 to restore the default.
    #[arg(value_parser = crate::long_duration)]
    time: Option<Duration>,
}

impl Retention {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let set = self.prefix.zip(self.time).map(|(prefix, time)| v1::RetainedPrefix {
            prefix: bytes_of(&prefix),
            history_ms: u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
            oldest_revision: 0,
        });
        let retention =
            connection.call(if set.is_some() { Repeat::Harmless } else { Repeat::Read }, |channel, timeout_ms| {
                let request = v1::RetentionRequest { set: set.clone(), timeout_ms };
                async move { Connection::kv(channel).retention(request).await }
            });
        let retention = retention.await?.into_inner();
        if format == Format::Json {
            return output::json(
                &rest::Retention::from_proto(&retention, Encoding::Base64)
                    .map_err(|error| Failure::Local(error.to_string()))?,
            );
        }
        let back_to = |revision| match revision {
            0 => "back to the beginning".into(),
            revision => format!("back to {} (revision {revision})", time::show(time::of_revision(revision))),
        };
        output::line(&format!("all keys: {}", back_to(retention.oldest_revision)))?;
        for it in &retention.prefixes {
            let time = humantime::format_duration(Duration::from_millis(it.history_ms));
            output::line(&format!("'{}': {}, retained for {time}", readable(&it.prefix), back_to(it.oldest_revision)))?;
        }
        Ok(Exit::Success)
    }
}

/// Returns the kind of a change: `put`, `delete`, or `expire` for a deletion caused by expiry.
pub fn kind_of(change: &v1::Change) -> &'static str {
    match (&change.item, change.expired) {
        (Some(_), _) => "put",
        (None, false) => "delete",
        (None, true) => "expire",
    }
}

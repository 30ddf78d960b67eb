//! The `export` and `import` commands, which transfer keys as JSON lines or CSV and import them from etcd.

mod capacity;
mod etcd;
mod export;
mod file;
mod import;
mod replacement;
mod snapshot;

pub use etcd::{FenceKeeper, PassOptions, warn_if_disabled};
pub use export::Export;
pub use file::json::write as json_line;
pub use import::Import;

use crate::failure::Failure;
use clap::ValueEnum;
use mareedb_api::{ApiError, v1};
use mareedb_client::{Client, Connection, Error, Repeat};
use std::time::Duration;

/// Time allowed for finding out whether the cluster awaits data. Without an answer, the command proceeds.
const AWAIT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// One of a cluster's two key spaces.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Space {
    /// The keys of the native API.
    Native,
    /// The keys of the etcd API.
    Etcd,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum FileFormat {
    /// One JSON object per line.
    Jsonl,
    /// Comma-separated values, for spreadsheets.
    Csv,
}

/// Returns a client for an export or a plain import. `need` states which permission the command needs.
///
/// The client retries `NOT_READY` until its timeout, so this fails at once if the cluster has `storage.await_data`.
async fn client_for_keys(connection: Connection, need: &str) -> Result<Client, Failure> {
    let once = connection.with_timeout(AWAIT_CHECK_TIMEOUT);
    let is_anonymous = |error: &ApiError| error.message.starts_with("credentials are needed");
    let remedy = format!("{need}, even as root on a node. Run it with MAREEDB_TOKEN, --login or --cert.");
    let client = match Client::from(connection).with_members().await {
        Err(Error::Api(error)) if is_anonymous(&error) => return Err(error.with_remedy(remedy).into()),
        client => client?,
    };
    // Permission for any key allows this request.
    let leases = once.call(Repeat::Read, async |channel, timeout_ms| {
        Connection::leases(channel).list(v1::ListLeasesRequest { after: 0, limit: 1, timeout_ms }).await
    });
    match leases.await {
        Err(Error::Api(error)) if error.message.contains("storage.await_data") => Err(Failure::Api(error)),
        Err(Error::Api(error)) if is_anonymous(&error) => Err(error.with_remedy(remedy).into()),
        _ => Ok(client),
    }
}

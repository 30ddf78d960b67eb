//! Reports how a cut-over has ended and which side serves, and settles one that an earlier run has left open.

use crate::connect::with_members;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, counted, readable};
use crate::transfer::etcd::accounts::Accounts;
use crate::transfer::etcd::load::INCOMPLETE;
use crate::transfer::etcd::outcome::{self, Outcome};
use crate::transfer::etcd::{Source, fence};
use mareedb_api::v1::EtcdImportTotals;
use mareedb_client::Connection;
use serde_json::json;
use std::time::Duration;

/// The result of a cut-over.
pub(super) struct Summary {
    pub(super) totals: EtcdImportTotals,
    pub(super) revision: u64,
    pub(super) source_revision: i64,
    pub(super) pause: Duration,
}

/// Completes or undoes the cut-over whose fence etcd still has, if any. Returns the result of the command if the
/// cluster serves, in which case nothing may be imported or replaced.
pub async fn settle_earlier(source: &Source, cluster: &Connection, format: Format) -> Result<Option<Exit>, Failure> {
    for id in fence::list(source).await {
        let outcome = match with_members(cluster.clone()).await {
            Ok(client) => Box::pin(outcome::settle_for_good(&client, id)).await,
            Err(failure) => Outcome::Unknown(failure),
        };
        match outcome {
            Outcome::Complete(revision) => return print_earlier(revision, format).map(Some),
            Outcome::Undone => {
                fence::lift(source, id).await.map_err(|status| fence::still_fenced(source, status.message()))?;
                output::to_stderr("note: an earlier cut-over did not complete, so etcd accepts writes again\n");
            }
            Outcome::Foreign => output::to_stderr(outcome::FOREIGN),
            Outcome::Unknown(failure) => {
                print_failure(true, true, format);
                return Err(failure);
            }
        }
    }
    Ok(None)
}

fn print_earlier(revision: u64, format: Format) -> Result<Exit, Failure> {
    output::to_stderr(
        "note: Maree-DB serves, and etcd rejects writes. Move its clients now, and then stop it. To import again \
         instead,\n      first lift the fence with: etcdctl alarm disarm\n",
    );
    let reason = "an earlier run has completed the cut-over";
    output::line(&match format {
        Format::Json => json!({
            "state": "complete",
            "serving": "maree-db",
            "reason": reason,
            "revision": revision.to_string(),
            "fenced": true,
        })
        .to_string(),
        Format::Table => format!("{reason}; the etcd key space is at revision {revision}"),
    })
}

/// Says which side serves after an import has failed.
pub(super) fn print_failure(may_be_complete: bool, is_fenced: bool, format: Format) {
    match (may_be_complete, is_fenced) {
        (true, true) => output::to_stderr(outcome::UNKNOWN),
        (true, false) => output::to_stderr(
            "note: etcd is unchanged, but it is not known whether Maree-DB serves its copy. Keep the clients on etcd, \
             and\n      run the command again with --replace.\n",
        ),
        (false, _) => {
            output::to_stderr(&format!("note: there was no cut-over, so keep the clients on etcd\n{INCOMPLETE}"))
        }
    }
    if format == Format::Json {
        let serving = if may_be_complete { "unknown" } else { "etcd" };
        // The failure itself matters more than one to print this line.
        let _ = output::line(&json!({ "state": "failed", "serving": serving }).to_string());
    }
}

/// Warns if a client has written to etcd after the revision that was imported. A fence does not rule that out, because
/// a maintenance job may disarm all alarms.
pub(super) async fn warn_of_later_writes(source: &Source, imported: i64) {
    let Ok(header) = source.header().await else { return };
    if let Ok(Some(key)) = source.first_write(imported, header.revision).await {
        output::to_stderr(&format!(
            "warning: a client has written the key '{}' to etcd after the cut-over. This cluster lacks that write.\n",
            readable(&key)
        ));
    }
}

pub(super) fn print_summary(
    summary: &Summary,
    is_fenced: bool,
    accounts: &Accounts,
    format: Format,
) -> Result<Exit, Failure> {
    let Summary { totals: EtcdImportTotals { keys, leases, .. }, revision, source_revision, pause } = summary;
    let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
    if format == Format::Json {
        let document = json!({
            "state": "complete",
            "serving": "maree-db",
            "keys": keys,
            "leases": leases,
            "revision": revision.to_string(),
            "source_revision": source_revision.to_string(),
            "pause_ms": pause_ms,
            "fenced": is_fenced,
            "account_commands": accounts.commands(),
        });
        return output::line(&document.to_string());
    }
    let etcd =
        if is_fenced { "etcd rejects writes, but still serves reads and renews leases" } else { "etcd is unchanged" };
    output::to_stderr(&format!("note: Maree-DB serves, and {etcd}. Move its clients now, and then stop it.\n"));
    output::line(&format!(
        "cut over in {pause_ms} ms with {} and {}; the etcd key space is at revision {revision}",
        counted(*keys, "key"),
        counted(*leases, "lease")
    ))
}

//! Moves an etcd into the etcd key space, with its revisions, versions and leases (ETCD-11).

use super::source::{Lease, Scan, Source};
use crate::connect::with_members;
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, readable};
use crate::process::until_signal;
use crate::progress::Progress;
use crate::table::size;
use bytes::Bytes;
use futures::future::try_join_all;
use mareedb_api::etcd::KeyValue;
use mareedb_api::v1;
use mareedb_api::v1::backup_record::{self, Record};
use mareedb_client::Connection;
use mareedb_client::backup::{Counts, EtcdImport};

/// Number of leases that are queried concurrently.
const LEASE_QUERIES: usize = 64;

fn lease_record(Lease { id, ttl_ms, remaining_ms }: Lease) -> v1::BackupRecord {
    let lease = backup_record::Lease { lease: id.cast_unsigned(), ttl_ms, by: String::new() };
    v1::BackupRecord { record: Some(Record::EtcdLease(lease)), left_ms: remaining_ms }
}

fn key_record(pair: KeyValue) -> v1::BackupRecord {
    let item = v1::Item {
        key: pair.key,
        value: pair.value,
        create_revision: pair.create_revision.cast_unsigned(),
        mod_revision: pair.mod_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        lease: pair.lease.cast_unsigned(),
        ..v1::Item::default()
    };
    v1::BackupRecord { record: Some(Record::EtcdItem(item)), left_ms: 0 }
}

async fn copy(source: &Source, scan: &mut Scan<'_>, import: &mut EtcdImport<'_>) -> Result<(), Failure> {
    let (ids, mut progress) = (source.lease_ids().await?, Progress::new());
    for chunk in ids.chunks(LEASE_QUERIES) {
        for lease in try_join_all(chunk.iter().map(|id| source.lease(*id))).await?.into_iter().flatten() {
            import.add(lease_record(lease)).await.map_err(Failure::rerunnable)?;
        }
        progress.show(&format!("copying: {} of {} leases", import.counts().etcd_leases, ids.len()));
    }
    while let Some(page) = scan.next_page().await? {
        for pair in page {
            import.add(key_record(pair)).await.map_err(Failure::rerunnable)?;
        }
        let Counts { etcd_keys, etcd_data_bytes, .. } = import.counts();
        progress.show(&format!("copying: {etcd_keys} of {} keys, {}", scan.total, size(etcd_data_bytes)));
    }
    Ok(())
}

/// Returns the source's current revision, unless a client has written to it after the revision that was copied.
async fn final_revision(source: &Source, copied: i64) -> Result<i64, Failure> {
    let current = source.scan(&Bytes::new()).await?.revision();
    let Some(key) = source.first_write(copied, current).await? else { return Ok(current) };
    let reason = format!(
        "etcd was written to during the copy (revision {copied} to {current}, first at the key '{}')",
        readable(&key)
    );
    Err(source.failure(&reason, "Those writes would be lost. Stop all clients of etcd, and run the command again."))
}

/// Runs `import --space etcd`. A dry run accepts a source that is still in use.
pub async fn migrate(
    source: &Source,
    connection: Connection,
    is_dry_run: bool,
    format: Format,
) -> Result<Exit, Failure> {
    let client = with_members(connection).await?;
    let mut scan = source.scan(&Bytes::new()).await?;
    let import = client.import_etcd(scan.revision().cast_unsigned(), is_dry_run).await;
    let mut import = import.map_err(Failure::rerunnable)?;
    let result = until_signal(async {
        copy(source, &mut scan, &mut import).await?;
        let revision = if is_dry_run { scan.revision() } else { final_revision(source, scan.revision()).await? };
        let counts = import.counts();
        let revision = import.finish(revision.cast_unsigned()).await.map_err(Failure::rerunnable)?;
        Ok((counts, revision))
    })
    .await;
    if result.is_err() && !is_dry_run {
        output::to_stderr(
            "note: the import is incomplete. The etcd key space serves no requests until you run the command \
             again,\n      or discard the import with: maree-db-cli restore --abandon\n",
        );
    }
    let (Counts { etcd_keys: keys, etcd_leases: leases, etcd_data_bytes: bytes, .. }, revision) = result?;
    let totals = format!("{} and {} ({})", output::counted(keys, "key"), output::counted(leases, "lease"), size(bytes));
    match format {
        Format::Json => output::json(&serde_json::json!({
            "read": keys,
            "imported": if is_dry_run { 0 } else { keys },
            "leases": leases,
            "data_bytes": bytes,
            "revision": revision.to_string(),
        })),
        Format::Table if is_dry_run => output::line(&format!("validated {totals}; nothing was imported")),
        Format::Table => output::line(&format!("imported {totals}; the etcd key space is at revision {revision}")),
    }
}

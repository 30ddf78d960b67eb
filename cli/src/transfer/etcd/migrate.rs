//! Moves an etcd whose clients have stopped into the etcd key space, with its revisions, versions and leases (ETCD-11).

use super::accounts::Accounts;
use super::load::{End, Load, key_record, lease_record};
use super::source::{LEASE_QUERIES, Scan, Source};
use crate::failure::{Exit, Failure};
use crate::output::readable;
use crate::progress::Progress;
use crate::table::size;
use bytes::Bytes;
use mareedb_client::backup::{Counts, EtcdImport};

async fn copy(source: &Source, scan: &mut Scan<'_>, import: &mut EtcdImport<'_>) -> Result<(), Failure> {
    let explain = |status| source.explain(&status);
    let (ids, mut progress) = (source.lease_ids().await.map_err(explain)?, Progress::new());
    for chunk in ids.chunks(LEASE_QUERIES) {
        for lease in source.leases(chunk).await.map_err(explain)? {
            import.add(lease_record(lease)).await.map_err(Failure::rerunnable)?;
        }
        progress.show(&format!("copying: {} of {} leases", import.counts().etcd_leases, ids.len()));
    }
    drop(progress);
    copy_keys(source, scan, import, "copying").await
}

/// Adds the keys of a scan. `activity` describes that in the progress line.
async fn copy_keys(
    source: &Source,
    scan: &mut Scan<'_>,
    import: &mut EtcdImport<'_>,
    activity: &str,
) -> Result<(), Failure> {
    let mut progress = Progress::new();
    while let Some(page) = scan.next_page().await.map_err(|status| source.explain(&status))? {
        for pair in page {
            import.add(key_record(pair)).await.map_err(Failure::rerunnable)?;
        }
        let Counts { etcd_keys, etcd_data_bytes, .. } = import.counts();
        progress.show(&format!("{activity}: {etcd_keys} of {} keys, {}", scan.total, size(etcd_data_bytes)));
    }
    Ok(())
}

/// Returns the source's current revision, unless a client has written to it after the revision that was copied.
async fn final_revision(source: &Source, copied: i64) -> Result<i64, Failure> {
    let explain = |status| source.explain(&status);
    let current = source.header().await.map_err(explain)?.revision;
    let Some(key) = source.first_write(copied, current).await.map_err(explain)? else { return Ok(current) };
    let reason = format!(
        "etcd was written to during the copy (revision {copied} to {current}, first at the key '{}')",
        readable(&key)
    );
    let remedy = "Those writes would be lost. Stop all clients of etcd and run the command again, or add --follow.";
    Err(source.failure(&reason, remedy))
}

/// Reads all keys once, to check that the cluster accepts them before the import changes anything.
pub(super) async fn check_fit(source: &Source, load: &Load) -> Result<(), Failure> {
    let explain = |status| source.explain(&status);
    let mut scan = source.scan(&Bytes::new()).await.map_err(explain)?;
    let revision = scan.revision().cast_unsigned();
    // Only the sizes matter, and the latest revision cannot be compacted meanwhile.
    scan.advance_to(0);
    let fill = async |import: &mut EtcdImport<'_>| copy_keys(source, &mut scan, import, "checking the limits").await;
    load.check(revision, fill).await
}

/// Runs `import --etcd URL --space etcd`. A dry run accepts a source that is still in use.
pub async fn migrate(source: &Source, load: &Load) -> Result<Exit, Failure> {
    Box::pin(check_fit(source, load)).await?;
    let accounts = Accounts::read(source).await;
    let mut scan = source.scan(&Bytes::new()).await.map_err(|status| source.explain(&status))?;
    let copied = scan.revision();
    let fill = async |import: &mut EtcdImport<'_>| {
        copy(source, &mut scan, import).await?;
        if load.options.is_dry_run {
            return Ok(End { revision: copied.cast_unsigned(), last_keys: None });
        }
        let last_keys = source.keys_changed_at(copied).await.into_keys();
        let revision = final_revision(source, copied).await?;
        Ok(End { revision: revision.cast_unsigned(), last_keys: last_keys.filter(|_| revision == copied) })
    };
    Box::pin(load.run(copied.cast_unsigned(), fill, &accounts)).await
}

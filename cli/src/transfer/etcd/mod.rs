//! Imports a running etcd, either as native keys or into the etcd key space.

mod access;
mod accounts;
mod fence;
mod follow;
mod from_file;
pub(super) mod load;
mod migrate;
mod outcome;
mod source;
mod verifier;

pub(super) use access::Access;
pub(super) use accounts::require_closed;
pub use fence::{FenceKeeper, PassOptions};
pub(super) use follow::{FollowOptions, follow, settle_earlier};
pub(super) use from_file::import_file;
pub use load::warn_if_disabled;
pub(super) use migrate::migrate;
pub(super) use source::Source;

use crate::failure::Failure;
use crate::output;
use crate::progress::Progress;
use bytes::Bytes;
use mareedb_api::etcd::KeyValue;
use mareedb_api::v1;
use mareedb_config::bounds::TTL_MS_MAX;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::Write;

/// Copies the keys with `prefix` to `out` as JSON lines. A key with a lease gets the lease's expiry time.
pub(super) async fn copy(source: &Source, prefix: &Bytes, out: &mut impl Write) -> Result<(), Failure> {
    let explain = |status| source.explain(&status);
    let mut scan = source.scan(prefix).await.map_err(explain)?;
    let (mut expiries, mut keys, mut progress) = (HashMap::from([(0, 0)]), 0, Progress::new());
    while let Some(page) = scan.next_page().await.map_err(explain)? {
        keys += page.len();
        let mut lines = Vec::new();
        for KeyValue { key, value, lease, .. } in page {
            let expires_unix_ms = match expiries.entry(lease) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(unknown) => {
                    let remaining_ms =
                        source.lease(lease).await.map_err(explain)?.map_or(0, |lease| lease.remaining_ms);
                    *unknown.insert(crate::now_ms() + remaining_ms.min(TTL_MS_MAX))
                }
            };
            super::json_line(&mut lines, &v1::Item { key, value, expires_unix_ms, ..v1::Item::default() }, false)
                .map_err(Failure::Local)?;
        }
        out.write_all(&lines).map_err(|error| {
            source.failure(&error, "Free up space in the temporary directory, or set TMPDIR to another one.")
        })?;
        progress.show(&format!("reading etcd: {keys} of {} keys", scan.total));
    }
    drop(progress);
    output::to_stderr(&format!(
        "read {} from etcd at revision {}\n",
        output::counted(keys as u64, "key"),
        scan.revision()
    ));
    Ok(())
}

//! Serves the local queries about leases and their keys.

use crate::state::apply::expiry;
use crate::state::apply::shared_leases::{ENDING_MS, adopters_of};
use crate::state::error::StoreError;
use crate::state::keys::{self, Due};
use crate::state::read::query::{self, Limits, View};
use crate::state::records::{self, Lease, Sharing};
use crate::state::replica::Replica;
use crate::state::tree::after_prefix;
use bytes::Bytes;
use mareedb_ipc::wire::stable::local_query::{LeaseStatus, LocalQueryResponse};
use mareedb_ipc::wire::stable::shared_lease::{RECOVERED_TTL_MS, SharedLease};
use std::ops::Bound;

/// Maximum fixed overhead of a lease or key in a response.
pub(super) const ITEM_OVERHEAD_BYTES: usize = 32;
/// Maximum number of a lease's items per response.
const LEASE_ITEMS_MAX: usize = 256;
/// Maximum number of ending leases per response.
const ENDING_LEASES_MAX: usize = 1_024;

pub(super) fn lease(replica: &Replica, view: &View, id: u64) -> Result<LocalQueryResponse, StoreError> {
    let lease = view.pin.get(&keys::lease(id))?.map(|raw| records::read::<Lease>(&raw)).transpose()?;
    Ok(LocalQueryResponse::Lease(lease.filter(|it| it.has_expired.is_none()).map(|it| {
        let remaining_ms = replica.with_state(|state| {
            expiry::remaining_ms(state, expiry::lease_end_ms(state, &it), state.extension.clock_ms)
        });
        (LeaseStatus { id, ttl_ms: it.ttl_ms, unix_ms: it.unix_ms, by: it.user }, remaining_ms)
    })))
}

pub(super) fn leases(view: &View, from: u64, limit: usize) -> Result<LocalQueryResponse, StoreError> {
    let (mut found, is_adopter) = (Vec::new(), view.state.range.as_ref().is_some_and(|range| !range.contains(b"")));
    for pair in view.pin.range(Bound::Included(keys::lease(from)), after_prefix(b"l")) {
        if found.len() >= limit {
            break;
        }
        let (key, value) = pair?;
        let id = keys::parse_lease(&key).ok_or_else(|| StoreError::Damaged("invalid lease key".into()))?;
        let mut lease: Lease = records::read(&value)?;
        // LEASE-10: the leader adopts such a lease again. One without keys can wait until a write needs it.
        if is_adopter && view.state.lease_marks.recovery_of(&lease).is_some() {
            let attached = keys::leased(id, b"");
            if first_pair(view, attached.clone(), after_prefix(&attached))?.is_some() {
                lease.ttl_ms = RECOVERED_TTL_MS;
            }
        }
        if lease.has_expired.is_none() {
            found.push(LeaseStatus { id, ttl_ms: lease.ttl_ms, unix_ms: lease.unix_ms, by: lease.user });
        }
    }
    Ok(LocalQueryResponse::Leases(found))
}

fn first_pair(view: &View, from: Vec<u8>, to: Bound<Vec<u8>>) -> Result<Option<Vec<u8>>, StoreError> {
    Ok(view.pin.range(Bound::Included(from), to).next().transpose()?.map(|(key, _)| key))
}

/// Returns a lease's keys in this partition, starting at `from`.
fn keys_of_lease<'a>(
    view: &'a View,
    lease: u64,
    from: &[u8],
) -> impl Iterator<Item = Result<Bytes, StoreError>> + use<'a> {
    let pairs = view.pin.range(Bound::Included(keys::leased(lease, from)), after_prefix(&keys::leased(lease, b"")));
    let all = pairs.map(|pair| {
        let (pair, _) = pair?;
        let key =
            keys::parse_leased(&pair).ok_or_else(|| StoreError::Damaged("invalid key in the lease index".into()))?;
        Ok(Bytes::copy_from_slice(key))
    });
    all.filter(|key| key.as_ref().map_or(true, |key: &Bytes| view.check_range(|range| range.contains(key)).is_ok()))
}

pub(super) fn lease_keys(
    view: &View,
    lease: u64,
    limit: usize,
    bytes_max: usize,
) -> Result<LocalQueryResponse, StoreError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for key in keys_of_lease(view, lease, b"") {
        let key = key?;
        bytes += key.len() + ITEM_OVERHEAD_BYTES;
        if found.len() >= limit || bytes > bytes_max {
            return Ok(LocalQueryResponse::LeaseKeys(found, true));
        }
        found.push(key);
    }
    Ok(LocalQueryResponse::LeaseKeys(found, false))
}

pub(super) fn lease_items(
    view: &View,
    lease: u64,
    from: &[u8],
    bytes_max: usize,
) -> Result<LocalQueryResponse, StoreError> {
    let items = keys_of_lease(view, lease, from);
    let items = items.filter_map(|key| key.and_then(|key| query::get(&view.pin, &key, None, true)).transpose());
    let limits = Limits { items: LEASE_ITEMS_MAX, bytes: bytes_max / 2, keys_only: true };
    query::page(items, &limits).map(|(items, more)| LocalQueryResponse::LeaseItems(items, more))
}

/// Returns where a lease may have keys, unless it has ended.
pub(super) fn shared_lease(view: &View, id: u64) -> Result<Option<SharedLease>, StoreError> {
    let lease = view.pin.get(&keys::lease(id))?.map(|raw| records::read::<Lease>(&raw)).transpose()?;
    let Some(lease) = lease else { return Ok(None) };
    let ending = match &lease.sharing {
        Some(Sharing::Ending(.., ending)) => Some(ending.clone()),
        _ if lease.has_expired.is_some() => return Ok(None),
        _ => None,
    };
    let first_end = view.state.range.as_ref().map(|range| range.end.clone()).unwrap_or_default();
    let adopters =
        adopters_of((id, &lease), &view.state.lease_marks, &first_end, |from, to| first_pair(view, from, to))?.0;
    Ok(Some(SharedLease { id, first_end, adopters, ending }))
}

pub(super) fn ending_leases(view: &View, from: u64, bytes_max: usize) -> Result<Vec<SharedLease>, StoreError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for pair in view.pin.range(Bound::Included(keys::due(ENDING_MS, Due::Lease(from))), after_prefix(b"x")) {
        let (key, _) = pair?;
        let Some((_, Due::Lease(id))) = keys::parse_due(&key) else { continue };
        let Some(lease) = shared_lease(view, id)? else { continue };
        let ranges = lease.adopters.iter().map(|(start, end)| start.len() + end.len() + ITEM_OVERHEAD_BYTES);
        bytes += ranges.sum::<usize>() + lease.first_end.len() + mareedb_config::bounds::USER_BYTES_MAX;
        found.push(lease);
        if found.len() == ENDING_LEASES_MAX || bytes > bytes_max / 2 {
            break;
        }
    }
    Ok(found)
}

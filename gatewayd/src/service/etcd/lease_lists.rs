//! Reads the two lists of the Lease service, which may have a million elements each.

use super::read::{Filter, List, Listed, Lists, Origin, Scan, Shape, Snapshot, everything};
use super::{EtcdError, EtcdService};
use crate::auth::{Caller, Keys, ReadConsistency};
use crate::limits::memory::Reservation;
use crate::router::unexpected_response;
use bytes::Bytes;
use mareedb_api::etcd as pb;
use mareedb_api::keys::next_key;
use mareedb_config::bounds::KEY_BYTES_MAX;
use mareedb_ipc::wire::stable::etcd::Span;
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};

const ORIGIN: Origin = Origin { operation: "etcd_leases", fresh: ReadConsistency::Linearizable, is_applied: false };
/// The number of leases that are read at a time, and that are listed without waiting for memory.
const PAGE_LEASES: u32 = 512;
/// The memory for the expiry times and ids of a million leases, which every node can list.
const LEASES_BYTES_MIN: usize = 16 << 20;

fn streamed<T: Default>(list: List, snapshot: Snapshot, caller: &Caller) -> Listed<Vec<T>> {
    if list.len() == 0 {
        return Listed::whole(Vec::new());
    }
    Listed { message: vec![T::default()], lists: Some(Lists::new([list].into(), snapshot, caller, ORIGIN)) }
}

impl EtcdService {
    /// Lists the keys of a lease, all of which the caller must be allowed to read.
    pub(super) async fn keys_of_lease(
        &self,
        caller: &Caller,
        lease: u64,
        mut snapshot: Snapshot,
    ) -> Result<Listed<Vec<Bytes>>, EtcdError> {
        let (mut kept, mut start, mut end, mut has_more) = (Some(List::default()), None, Bytes::new(), true);
        while has_more {
            let (query, deadline) = (LocalQueryKind::LeaseItems { lease, from: end.clone() }, snapshot.deadline());
            let LocalQueryResponse::LeaseItems(items, more) = self.query_leases(query, deadline).await? else {
                return Err(unexpected_response().into());
            };
            let grant = self.reauthorize(caller, deadline).await?;
            if !items.iter().all(|item| grant.can_read_etcd(Keys::One(&item.key))) {
                return Err(self.router.deny(caller, &grant, ORIGIN.operation, "read all keys of the lease").into());
            }
            let Some((first, last)) = items.first().zip(items.last()) else { break };
            start.get_or_insert_with(|| Bytes::copy_from_slice(&first.key[..first.key.len().min(KEY_BYTES_MAX)]));
            (end, has_more) = (next_key(&last.key), more);
            if kept.take_if(|list| !list.keep(&mut snapshot, items, !more)).is_some() {
                snapshot.hold(None);
            }
            // Only a scan waits for the memory of a long position.
            if end.len() > KEY_BYTES_MAX + 1 && (has_more || kept.is_none()) {
                (kept, end, has_more) = (None, Bytes::new(), false);
            }
        }
        // A scan may find further keys, whose permissions are checked as they are streamed.
        let is_authorized = kept.is_some();
        let mut list = match kept {
            Some(list) => list,
            // The index of a lease's keys has no history, so a response that must be read twice scans their range.
            None => {
                let mut selection = everything(Span { start: start.unwrap_or_default(), end });
                selection.keys_only = true;
                snapshot.select(&selection, Filter::lease(lease), Scan::new(&selection.span, None)).await?.1
            }
        };
        if is_authorized && snapshot.is_small() {
            return Ok(Listed::whole(list.take_kept().into_iter().map(|item| item.key).collect()));
        }
        list.shape = Shape::Keys;
        Ok(streamed(list, snapshot, caller))
    }

    /// Lists the leases that the caller may see, in the order in which they expire.
    pub(super) async fn visible_leases(
        &self,
        caller: &Caller,
        snapshot: Snapshot,
    ) -> Result<Listed<Vec<pb::LeaseStatus>>, EtcdError> {
        let (mut found, mut next, mut memory) = (Vec::new(), Some(0), None::<Reservation>);
        let bytes_max = LEASES_BYTES_MIN.max(self.router.memory.sizes.sort);
        while let Some(from) = next {
            if found.len() >= PAGE_LEASES as usize && memory.is_none() {
                let turn = tokio::time::timeout_at(snapshot.deadline(), self.router.memory.sort(bytes_max));
                memory = Some(turn.await.map_err(|_| EtcdError::TooManyRequests)?);
            }
            let page = self.leases_from(from, PAGE_LEASES, snapshot.deadline()).await?;
            next = page.last().and_then(|last| last.id.checked_add(1));
            let grant = self.reauthorize(caller, snapshot.deadline()).await?;
            let visible = page.iter().filter(|lease| lease.by == grant.user || grant.can_read_etcd(Keys::Prefix(b"")));
            found.extend(visible.map(|lease| (lease.unix_ms, lease.id)));
            if size_of_val(&found[..]) > bytes_max {
                let message = "this node has too little memory to list all leases; raise limits.memory_bytes";
                return Err(EtcdError::Other(tonic::Code::ResourceExhausted, message.into()));
            }
        }
        let Some(memory) = memory else {
            found.sort_unstable();
            let leases = found.into_iter().map(|(_, id)| pb::LeaseStatus { id: id.cast_signed() });
            return Ok(Listed::whole(leases.collect()));
        };
        let list = tokio::task::spawn_blocking(move || {
            found.sort_unstable();
            found.shrink_to_fit();
            memory.shrink_to(size_of_val(&found[..]));
            List::of_leases(found, memory)
        });
        Ok(streamed(list.await.expect("a panic terminates the process"), snapshot, caller))
    }
}

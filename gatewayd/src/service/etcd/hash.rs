//! Hash and HashKV, with which operators compare the members' keys.

use super::replica_keys::ReplicaKeys;
use super::{EtcdError, EtcdService};
use crate::auth::{Caller, Requirement};
use crate::router::unexpected_response;
use bytes::Bytes;
use mareedb_api::{ErrorCode, etcd as pb};
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::etcd::{PageQuery, ScanQuery, Span, lease_of};
use mareedb_ipc::wire::stable::local_query::{LocalQueryKind, LocalQueryResponse};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const OPERATION: &str = "etcd_hash";
/// What etcd reports as the compacted revision before the first compaction.
const NEVER_COMPACTED: i64 = -1;

/// Extends a hash by everything that a client sees of a key. Members of different releases must agree on the result.
fn extend(hash: u64, item: &Item) -> u64 {
    let numbers = [item.create_revision.0, item.mod_revision.0, item.version, lease_of(item)].map(u64::to_le_bytes);
    let parts: [&[u8]; 3] = [&item.key, &item.value, numbers.as_flattened()];
    parts.into_iter().fold(hash, |hash, part| xxh3_64_with_seed(part, hash))
}

impl EtcdService {
    pub(crate) async fn hash(
        &self,
        caller: &Caller,
        _: pb::HashRequest,
        deadline: Instant,
    ) -> Result<pb::HashResponse, EtcdError> {
        let response = self.hash_kv(caller, pb::HashKvRequest { revision: 0 }, deadline).await?;
        Ok(pb::HashResponse { header: response.header, hash: response.hash })
    }

    /// Hashes the keys that exist at a revision. Older versions are left out, so the result does not depend on how far
    /// a member has got with a compaction.
    pub(crate) async fn hash_kv(
        &self,
        caller: &Caller,
        request: pb::HashKvRequest,
        deadline: Instant,
    ) -> Result<pb::HashKvResponse, EtcdError> {
        let fresh = self.best_consistency().await;
        // A hash can confirm a guess at a value, as those of the chain can.
        self.router.allow_keys(caller, OPERATION, Requirement::EtcdProofs, fresh, deadline).await?;
        let LocalQueryResponse::Status(status) =
            self.router.query_etcd(LocalQueryKind::Status, fresh, deadline).await?
        else {
            return Err(unexpected_response().into());
        };
        let compact_revision = self.compact_revision(status.oldest, deadline).await?;
        let revision = match request.revision {
            ..=0 => status.revision,
            revision if revision < compact_revision => return Err(EtcdError::Compacted),
            revision if revision.cast_unsigned() > status.revision.0 => return Err(EtcdError::FutureRevision),
            revision => Revision(revision.cast_unsigned()),
        };
        let (keys, mut hash, mut next) = (ReplicaKeys::at(self, revision), 0, Some(Bytes::new()));
        while let Some(start) = next {
            let (found, _memory) = keys.page(start, u64::MAX, false).await?;
            (hash, next) = (found.page.items.iter().fold(hash, extend), found.page.next);
        }
        let hash = u32::try_from(hash >> u32::BITS).expect("half of the bits remain");
        let hash_revision = revision.0.cast_signed();
        Ok(pb::HashKvResponse { header: self.header(status.revision), hash, compact_revision, hash_revision })
    }

    /// Returns the revision of the last compaction. A replica's `oldest` revision is either that one, or the one before
    /// it, which only watches can use (ETCD-3).
    async fn compact_revision(&self, oldest: Revision, deadline: Instant) -> Result<i64, EtcdError> {
        let span = Span::new(Bytes::new(), Bytes::new());
        let page = PageQuery { span, revision: Some(oldest), limit: 0, keys_only: true, counts: false };
        let query = ScanQuery { page, keys: Vec::new(), bytes_max: 0, is_continued: false };
        match self.router.scan_own_etcd(&query, deadline).await {
            Ok(_) if oldest <= Revision(1) => Ok(NEVER_COMPACTED),
            Ok(_) => Ok(oldest.0.cast_signed()),
            Err(error) if error.code == ErrorCode::RevisionCompacted => Ok(oldest.next().0.cast_signed()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::etcd::convert::PLACEHOLDER;
    use mareedb_ipc::wire::stable::expiry::Expiry;
    use std::collections::BTreeSet;

    #[test]
    fn the_hash_is_fixed_and_covers_each_visible_field() {
        let item = || Item { key: "ab".into(), value: "c".into(), ..PLACEHOLDER };
        let variants = [
            item(),
            Item { key: "a".into(), value: "bc".into(), ..item() },
            Item { value: "d".into(), ..item() },
            Item { create_revision: Revision(2), ..item() },
            Item { mod_revision: Revision(2), ..item() },
            Item { version: 2, ..item() },
            Item { expiry: Some(Box::new(Expiry { lease: 2, ..Expiry::default() })), ..item() },
        ];
        assert_eq!(BTreeSet::from_iter(variants.iter().map(|item| extend(0, item))).len(), variants.len());
        assert_eq!(extend(0, &item()), 0xEED6_3A76_910F_3FA2);
    }
}

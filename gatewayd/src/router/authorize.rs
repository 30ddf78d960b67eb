//! The type that carries a request for keys from the permission check to storage (ACCESS-5).
//!
//! Reads, writes and watches reach storage only as an [`Authorized`] value. Its content cannot be changed, and the methods that derive one
//! value from another can only narrow its range.

use super::{Fresh, Router};
use crate::auth::audit::{Entry, Event, Subject};
use crate::auth::{Grant, Keys, Need, Transport, Who};
use bytes::Bytes;
use mareedb_api::ApiError;
use mareedb_ipc::wire::Revision;
use mareedb_ipc::wire::lasting::command::{Item, Order, Txn, TxnResult};
use mareedb_ipc::wire::lasting::forwarded::{Query, Sorted};
use mareedb_ipc::wire::lasting::inquiry::Filter;
use mareedb_ipc::wire::lasting::log::KeyRange;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// A read that takes longer is checked again even if the policy has not changed, because its token or certificate may have expired.
const LONG_WAIT: Duration = Duration::from_millis(100);
/// No key is empty, so no key sorts before this one.
const FIRST_KEY: Bytes = Bytes::from_static(b"\0");

/// A request whose keys can be checked against a caller's permissions.
pub(crate) trait KeyRequest {
    /// The permission that it needs.
    fn need(&self) -> Need<'_>;

    /// Applies its cursor, if it has one, to its range.
    fn apply_cursor(&mut self) {}
}

impl KeyRequest for Query {
    fn need(&self) -> Need<'_> {
        Need::of_query(self)
    }

    /// The cursor of a descending list becomes its end here, and is not left to the node that reads: release 0.2.0 takes an empty cursor
    /// for the end of all keys.
    fn apply_cursor(&mut self) {
        if let Query::Sorted(sorted) = self
            && sorted.order == Order::KeyDescending
            && let Some((_, cursor)) = sorted.after.take()
        {
            let cursor = cursor.max(FIRST_KEY);
            if sorted.end.is_empty() || cursor < sorted.end {
                sorted.end = cursor;
            }
        }
    }
}

impl KeyRequest for Txn {
    fn need(&self) -> Need<'_> {
        Need::Txn(self)
    }
}

impl KeyRequest for Filter {
    fn need(&self) -> Need<'_> {
        Need::Ranges(self.ranges())
    }
}

/// A read of one key that is not a [`Query`], such as its history.
pub(crate) struct ReadKey(pub(crate) Bytes);

impl KeyRequest for ReadKey {
    fn need(&self) -> Need<'_> {
        Need::Read(Keys::One(&self.0))
    }
}

/// A request that has passed the permission check.
pub(crate) struct Authorized<T>(T);

impl<T> Deref for Authorized<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Authorized<T> {
    /// A request that this node makes for itself, such as the expiry of keys.
    pub(crate) fn internal(request: T) -> Authorized<T> {
        Authorized(request)
    }
}

impl Authorized<Query> {
    /// Returns the query as a sorted list; `None` if it is not a list.
    pub(crate) fn as_sorted(&self) -> Option<Sorted> {
        match self.0.clone() {
            Query::Range { start, end, limit, max_bytes, revision, keys_only } => {
                Some(Sorted { start, end, limit, max_bytes, revision, keys_only, order: Order::Key, after: None })
            }
            Query::Sorted(sorted) => Some(*sorted),
            Query::Get { .. } | Query::Elections => None,
        }
    }

    /// Returns the part of a list that lies in `range`, read at `revision`; `None` if no key does.
    pub(crate) fn within(&self, range: &KeyRange, revision: Revision, limit: u32) -> Option<Authorized<Query>> {
        let list = self.as_sorted()?;
        let (start, end) = range.clip(&list.start, &list.end)?;
        let (revision, Sorted { max_bytes, keys_only, .. }) = (Some(revision), &list);
        Some(Authorized(match list.order {
            Order::Key => Query::Range { start, end, limit, max_bytes: *max_bytes, revision, keys_only: *keys_only },
            _ => Query::Sorted(Box::new(Sorted { start, end, limit, revision, ..list })),
        }))
    }

    /// Removes the items that lie outside the authorized range, whatever storage has returned.
    pub(crate) fn confine(&self, items: &mut Vec<Item>) {
        if let Need::Read(keys) = self.need() {
            items.retain(|item| keys.contain(&item.key));
        }
    }
}

/// The state of a request between its permission check and its response. Its audit lines are written when it is dropped.
pub(crate) struct Permit<'a> {
    router: &'a Router,
    who: &'a Who,
    call: &'static str,
    fresh: Fresh,
    /// The caller's permissions at the time of the check.
    pub(crate) grant: Arc<Grant>,
    policy_version: u64,
    checked_at: Instant,
    entry: Option<Box<Entry<'a>>>,
}

impl Permit<'_> {
    /// Ends a read. ACCESS-2: the permission may have ended while the read waited, so it is checked again before the result is returned.
    pub(crate) async fn end_read<R>(
        self,
        request: &Authorized<impl KeyRequest>,
        mut result: Result<R, ApiError>,
        revision: impl FnOnce(&R) -> u64,
        deadline: Instant,
    ) -> Result<R, ApiError> {
        let Permit { router, who, call, fresh, .. } = self;
        if result.is_ok() && (router.access.version() != self.policy_version || self.checked_at.elapsed() > LONG_WAIT) {
            // Boxed, because it is rare and would make the future of every read larger.
            result = Box::pin(router.allow(who, call, request.need(), fresh, deadline)).await.and(result);
        }
        if let Some(mut entry) = self.entry {
            entry.end(result.as_ref().map(revision));
        }
        result
    }

    /// Ends a transaction.
    pub(crate) fn end_write(self, result: Result<&TxnResult, &ApiError>) {
        if let Some(mut entry) = self.entry {
            entry.end_transaction(result);
        }
    }
}

impl Router {
    /// Checks a client's request for keys, and begins its audit lines.
    pub(crate) async fn authorize<'a, T: KeyRequest>(
        &'a self,
        who: &'a Who,
        call: &'static str,
        mut request: T,
        fresh: Fresh,
        deadline: Instant,
    ) -> Result<(Authorized<T>, Permit<'a>), ApiError> {
        let policy_version = self.access.version();
        let grant = self.allow_keys(who, call, request.need(), fresh, deadline).await?;
        let mut entry = None;
        if !self.config.audit.prefixes.is_empty() && who.client.transport != Transport::Itself {
            let audited = request.need().uses().filter(|used| self.is_audited(used.keys));
            let subjects = audited.map(|used| Subject {
                event: if used.writes { Event::Write } else { Event::Read },
                what: used.keys.to_string(),
                operation: used.operation,
            });
            entry = self.audit.begin(who, &grant.user, call, subjects.collect())?;
        }
        request.apply_cursor();
        let permit =
            Permit { router: self, who, call, fresh, grant, policy_version, checked_at: Instant::now(), entry };
        Ok((Authorized(request), permit))
    }

    /// Whether some of these keys may lie under `audit.prefixes`.
    pub(crate) fn is_audited(&self, keys: Keys<'_>) -> bool {
        self.config.audit.prefixes.iter().any(|prefix| keys.overlap(prefix.as_bytes()))
    }
}

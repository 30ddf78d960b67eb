//! Maintenance.Snapshot, which streams a file that etcd can restore (ADR 66).
//!
//! **Invariant.** ETCD-30: a snapshot file has exactly the keys and leases of one revision. Otherwise the stream fails
//! before the checksum, without which neither etcdctl nor etcd accepts the file.

mod branches;
mod disk_sort;
mod leases;
mod leaves;
mod output;

use super::replica_keys::{ReplicaKeys, query_deadline};
use super::{EtcdError, EtcdService, convert};
use crate::auth::audit::{Event, Subject};
use crate::auth::{Caller, ReadConsistency, Requirement};
use crate::bolt::{Tree, Writer};
use crate::limits::responses::Connection;
use crate::router::{awaiting_data, restoring};
use branches::Branches;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, future};
use leases::Leases;
use leaves::{Leaf, Survey, Totals, revision_key};
use mareedb_api::etcd as pb;
use mareedb_api::values::Power;
use output::Output;
use prost::Message;
use std::fs::File;
use std::sync::Arc;
use tokio::sync::{Mutex, mpsc};
use tonic::Code;

const OPERATION: &str = "etcd_snapshot";
/// The name of the call in the audit log.
const METHOD: &str = "/etcdserverpb.Maintenance/Snapshot";
const PERMISSION: Requirement<'static> = Requirement::Privilege(Power::Backup);
/// The number of revisions that are tried if each is lost before anything has been sent.
const ATTEMPTS: u32 = 3;
/// The number of messages that are prepared before the client has taken them.
const MESSAGES_AHEAD: usize = 4;
/// The number of keys in one part of the file. Their padding must fit in a frame beside a full page of items.
const KEYS_PER_PART: u64 = 512;
/// The buckets that etcd expects, and that have nothing to hold.
const EMPTY_BUCKETS: [&str; 7] = ["alarm", "auth", "authRoles", "authUsers", "cluster", "members", "members_removed"];

/// What the file will contain.
struct Contents {
    keys: ReplicaKeys,
    totals: Totals,
    leases: Leases,
}

/// Replaces the errors that would mislead the client.
fn explain(error: EtcdError) -> EtcdError {
    match error {
        // The client has not asked for an old revision.
        EtcdError::Compacted => {
            let message = "the snapshot was interrupted because its revision is no longer available; save it again";
            EtcdError::Other(Code::Unavailable, message.into())
        }
        // etcdctl repeats this call without any limit while it is `Unavailable`, and these states wait for an operator.
        EtcdError::Other(_, message) if [restoring().message, awaiting_data().message].contains(&message) => {
            EtcdError::Other(Code::FailedPrecondition, message)
        }
        error => error,
    }
}

impl EtcdService {
    /// Streams a snapshot. Its own task produces it, because the body of a stalled client is not polled, and so must
    /// not hold a page or a place in a queue.
    pub(crate) fn snapshot(
        self: Arc<Self>,
        caller: Caller,
    ) -> BoxStream<'static, Result<pb::SnapshotResponse, EtcdError>> {
        let ((sender, mut receiver), recipient) = (mpsc::channel(MESSAGES_AHEAD), Connection::current());
        let send = async move {
            let contents = self.begin_snapshot(&caller).await?;
            caller.accept_expired_login();
            let header = self.header(contents.keys.revision);
            let writer = Writer::new(contents.pages());
            let output = Output::new(self.router.clone(), caller, recipient, sender, header, writer);
            contents.send(output, self.scratch.clone()).await
        };
        let (task, outcome) = send.boxed().remote_handle();
        tokio::spawn(task);
        let failure = outcome.into_stream().filter_map(|outcome| future::ready(outcome.err().map(explain).map(Err)));
        stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok).chain(failure).boxed()
    }

    /// Authorizes and audits the call, and chooses its revision.
    async fn begin_snapshot(self: &Arc<Self>, caller: &Caller) -> Result<Contents, EtcdError> {
        let fresh = self.best_consistency().await;
        let grant = self.router.allow_keys(caller, OPERATION, PERMISSION, fresh, query_deadline()).await?;
        self.router.check_etcd_filled(query_deadline()).await?;
        let subject = Subject { event: Event::Act, description: String::new(), operation: None };
        let entry = self.router.audit.begin(caller, &grant.user, METHOD, vec![subject])?;
        if fresh == ReadConsistency::Local {
            tracing::warn!("this node has no leader, so an etcd snapshot may lack the latest writes");
        }
        let mut contents = self.measure_snapshot(fresh).await;
        for _ in 1..ATTEMPTS {
            if matches!(contents, Err(EtcdError::Compacted)) {
                contents = self.measure_snapshot(fresh).await;
            }
        }
        if let Some(mut entry) = entry {
            match &contents {
                Ok(contents) => entry.set_outcome(Ok(contents.keys.revision.0)),
                Err(error) => entry.set_outcome(Err(&error.to_native())),
            }
        }
        contents
    }

    async fn measure_snapshot(self: &Arc<Self>, fresh: ReadConsistency) -> Result<Contents, EtcdError> {
        let (keys, leases) = self.clone().pin_leases(fresh).await?;
        let totals = Survey::new(&keys, 0).finish(|_| {}).await?;
        Ok(Contents { keys, totals, leases })
    }
}

impl Contents {
    /// Returns the number of pages in all buckets.
    fn pages(&self) -> u64 {
        let (tombstone, meta) = (1, 1);
        let keys = self.totals.pages + tombstone + Tree::pages(self.totals.keys + tombstone);
        self.leases.pages() + keys + meta + EMPTY_BUCKETS.len() as u64
    }

    async fn send(self, mut output: Output, scratch: Option<Arc<Mutex<File>>>) -> Result<(), EtcdError> {
        let Contents { keys, totals, leases } = self;
        // ETCD-21: this releases the memory of the leases before that of the sort is awaited.
        let lease_root = leases.send(&mut output).await?;
        let (first_page, mut tree) = (output.writer.next_page(), Tree::new(totals.keys + 1));
        send_leaves(&keys, totals, &mut output).await?;
        Branches { keys: &keys, totals, first_page, tree: &mut tree, output: &mut output }.send(scratch).await?;

        // etcd continues at the next revision, with all history compacted. A watch from there misses no event.
        // `etcdutl snapshot restore --bump-revision` counts from the last record, so a tombstone marks that revision.
        let (frame, end) = (output.frame().await, revision_key(keys.revision.next().0, 0));
        let (writer, tombstone) = (&mut output.writer, [&end[..], b"t"].concat());
        let page = writer.leaf(&[(&tombstone, "")]);
        tree.add(writer, tombstone, page);
        let mut buckets = vec![("lease", lease_root), ("key", tree.finish(writer))];
        buckets.push(("meta", writer.leaf(&[("finishedCompactRev", &end), ("scheduledCompactRev", &end)])));
        buckets.extend(EMPTY_BUCKETS.map(|name| (name, Tree::new(0).finish(writer))));
        writer.finish(buckets);
        output.send(frame).await?;
        output.finish().await
    }
}

/// Sends a leaf for each key, in key order.
async fn send_leaves(keys: &ReplicaKeys, expected: Totals, output: &mut Output) -> Result<(), EtcdError> {
    let (mut totals, mut next) = (Totals::default(), Some(Bytes::new()));
    while let Some(start) = next {
        // ETCD-21: the frame precedes the page, and the page is released before the client is awaited.
        let frame = output.frame().await;
        let (found, memory) = keys.page(start, KEYS_PER_PART, false).await?;
        for item in found.page.items {
            let leaf = Leaf { revision: item.mod_revision.0, page: output.writer.next_page() };
            output.writer.leaf(&[(leaf.key(), convert::key_value(item).encode_to_vec())]);
            totals.add(leaf.revision, output.writer.next_page() - leaf.page);
        }
        next = found.page.next;
        drop(memory);
        output.send(frame).await?;
    }
    totals.check(expected)
}

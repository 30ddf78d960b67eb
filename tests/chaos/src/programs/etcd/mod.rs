//! The programs that use the etcd API: watches, lock holders, a writer of expiring keys, and a compactor.

mod lock;
mod watch;

use super::observations::{Contents, Shared};
use super::{HOLDERS, STEP_INTERVAL, TIMEOUT, Tasks};
use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::client::Failure;
use crate::client::etcd::{classify, delete_request, prefix_request, put_request, revision_of};
use mareedb_api::etcd as pb;
use mareedb_client::Channel;
use mareedb_history::check::events;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// The shortest TTL that the API grants.
const LEASE_TTL: Duration = Duration::from_secs(2);
const COMPACTION_INTERVAL: Duration = Duration::from_millis(1500);

/// A program's connection, which moves to the next node after an error.
#[derive(Clone)]
pub(super) struct Client {
    shared: Arc<Shared>,
    addrs: Vec<SocketAddr>,
    channel: Channel,
}

fn connect(addr: SocketAddr) -> Channel {
    let security = mareedb_testbed::tls::security(addr);
    let channel = security.channel(&addr.to_string(), |endpoint| endpoint.connect_timeout(TIMEOUT).timeout(TIMEOUT));
    channel.expect("a socket address is a valid endpoint")
}

/// Starts the programs, and returns a client for [`Client::settle`].
pub(super) async fn start(shared: &Arc<Shared>, addrs: &[SocketAddr], tasks: &mut Tasks) -> Result<Client, String> {
    let client = |number: usize| {
        let mut addrs = addrs.to_vec();
        let first = number % addrs.len();
        addrs.rotate_left(first);
        Client { shared: shared.clone(), channel: connect(addrs[0]), addrs }
    };
    let listed = timeout(HEAL_TIMEOUT, client(0).list(&shared.prefixes[0])).await;
    let (from, _) =
        listed.map_err(|_| format!("cannot read the etcd revision: {:?}", shared.seen().findings.last()))?;
    for number in 0..addrs.len() {
        tasks.watching.spawn(watch::Watcher::new(client(number), number, from).run());
    }
    for number in 0..HOLDERS {
        tasks.working.spawn(lock::contend(client(number), number));
    }
    tasks.working.spawn(client(1).write_expiring_keys());
    tasks.working.spawn(client(2).compact_behind_watches());
    Ok(client(0))
}

impl Client {
    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    /// Switches to the next node, and records a finding unless a fault can explain the error.
    fn fail_over(&mut self, context: &str, status: &Status) {
        self.shared.record_retry(&format!("{context} on {}", self.addrs[0]), status);
        if let Some(Failure::Malformed(reason)) = classify(status) {
            self.shared.seen().findings.push(Finding::new("ANSWER", format!("{context}: {reason}")));
        }
        self.addrs.rotate_left(1);
        self.channel = connect(self.addrs[0]);
    }

    /// Returns the current revision and the keys with a prefix. Retries until a node responds.
    async fn list(&mut self, prefix: &str) -> (u64, Vec<pb::KeyValue>) {
        loop {
            let response = self.kv().range(prefix_request(prefix)).await.map(tonic::Response::into_inner);
            match response.and_then(|range| Ok((revision_of(range.header)?, range.kvs))) {
                Ok(listed) => return listed,
                Err(status) => self.fail_over("range failed", &status),
            }
            sleep(STEP_INTERVAL).await;
        }
    }

    async fn grant(&self) -> Result<i64, Status> {
        let request = pb::LeaseGrantRequest { ttl: LEASE_TTL.as_secs().cast_signed(), id: 0 };
        Ok(self.leases().lease_grant(request).await?.into_inner().id)
    }

    async fn write_expiring_keys(mut self) {
        for number in 0..u64::MAX {
            if let Err(status) = self.put_expiring(number).await {
                self.fail_over("put with a lease failed", &status);
            }
            sleep(STEP_INTERVAL).await;
        }
    }

    async fn put_expiring(&self, number: u64) -> Result<(), Status> {
        let key = self.shared.new_expiring_key(number, LEASE_TTL);
        let request = pb::PutRequest { lease: self.grant().await?, ..put_request(key.clone(), "v".into()) };
        let revision = revision_of(self.kv().put(request).await?.into_inner().header)?;
        self.shared.record_write(revision, key.as_bytes(), b"v");
        Ok(())
    }

    /// Repeatedly compacts up to a revision that all watches have passed, so that each of them can always resume.
    async fn compact_behind_watches(mut self) {
        loop {
            let Some(revision) = self.shared.seen().watches.values().map(events::Watch::progress).min() else {
                return;
            };
            // The delay leaves recent revisions for the workload's reads of the past.
            sleep(COMPACTION_INTERVAL).await;
            let request = pb::CompactionRequest { revision: revision.cast_signed(), physical: false };
            if let Err(status) = self.kv().compact(request).await {
                self.fail_over("compaction failed", &status);
            }
        }
    }

    /// Waits until all keys with a lease have expired and all watches have caught up. Records the round's remaining
    /// keys as writes that the watches must have seen, and returns them.
    pub(super) async fn settle(&mut self) -> Contents {
        let shared = self.shared.clone();
        let [round, own] = &shared.prefixes;
        // LEASE-2
        while self.list(own).await.1.iter().any(|pair| pair.lease != 0) {
            sleep(STEP_INTERVAL).await;
        }
        let (revision, pairs) = self.list(round).await;
        let listing =
            pairs.iter().map(|it| (it.key.to_vec(), (it.mod_revision.cast_unsigned(), it.value.to_vec()))).collect();
        shared.record_listing(&listing);
        shared.await_watches(revision).await;
        // A leftover key is harmless, because later rounds use different prefixes.
        let _ = self.kv().delete_range(delete_request(shared.fenced_key())).await;
        listing
    }
}

/// Checks that the revisions that a watch of all keys has received are consecutive (ETCD-1). This also detects an
/// event that all watches have missed (ETCD-5).
pub(super) fn check_dense(watch: &events::Watch) -> Option<Finding> {
    if !watch.prefixes.iter().any(Vec::is_empty) {
        return None;
    }
    let mut last = watch.from;
    for revision in watch.changes().map(|change| change.revision).chain([watch.progress() + 1]) {
        if revision > last + 1 {
            let evidence = format!("watch {} covers all keys, but has no event at revision {}", watch.name, last + 1);
            return Some(Finding::new("ETCD-1", evidence));
        }
        last = revision;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_without_an_event_is_detected() {
        let is_dense = |prefix: &str, revisions: &[u64], progress| {
            let change = |&revision| events::Change { revision, key: "k".into(), value: None, previous: None };
            let messages = vec![(progress, revisions.iter().map(change).collect())];
            check_dense(&events::Watch { prefixes: vec![prefix.into()], from: 1, messages, ..Default::default() })
                .is_none()
        };
        assert!(is_dense("", &[2, 2, 3], 3));
        assert!(!is_dense("", &[3], 3));
        assert!(!is_dense("", &[2, 4], 4));
        assert!(!is_dense("", &[2, 3], 4));
        assert!(is_dense("k", &[2, 4], 4), "other keys may have changed");
    }
}

//! Checks that a run has reached every error and the rarer kinds of response. Two servers also agree if the generator
//! produces nothing of interest.

use super::calls::{Outcome, Response};
use mareedb_api::etcd as pb;
use std::collections::BTreeMap;

const ERRORS: [&str; 14] = [
    "etcdserver: key is not provided",
    "etcdserver: key not found",
    "etcdserver: value is provided",
    "etcdserver: lease is provided",
    "etcdserver: duplicate key given in txn request",
    "etcdserver: too many operations in txn request",
    "etcdserver: request is too large",
    "etcdserver: mvcc: required revision has been compacted",
    "etcdserver: mvcc: required revision is a future revision",
    "etcdserver: too large lease TTL",
    "etcdserver: requested lease not found",
    "etcdserver: lease already exists",
    "mvcc: watcher range is empty",
    "mvcc: duplicate watch ID provided on the WatchStream",
];

/// How often each case has occurred.
#[derive(Default)]
pub(super) struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    pub(super) fn record_outcome(&mut self, outcome: &Outcome) {
        let response = match outcome {
            Ok(response) => response,
            Err((_, text)) => return self.record_error(text),
        };
        let is_txn = |op: &pb::ResponseOp| matches!(op.response, Some(pb::response_op::Response::ResponseTxn(_)));
        self.count("truncated range", matches!(response, Response::Range(range) if range.more));
        self.count("previous value", matches!(response, Response::Put(put) if put.prev_kv.is_some()));
        self.count("deleted range", matches!(response, Response::Delete(delete) if delete.prev_kvs.len() > 1));
        self.count("failed compare", matches!(response, Response::Txn(txn) if !txn.succeeded));
        self.count("nested transaction", matches!(response, Response::Txn(txn) if txn.responses.iter().any(is_txn)));
        self.count("compaction", matches!(response, Response::Compact(_)));
        self.count("negative lease id", matches!(response, Response::Grant(lease) if lease.id < 0));
        self.count("revocation", matches!(response, Response::Revoke(_)));
        self.count("renewal", matches!(response, Response::KeepAlive(lease) if lease.ttl > 0));
        self.count("keys of a lease", matches!(response, Response::TimeToLive(lease) if !lease.keys.is_empty()));
    }

    pub(super) fn record_watch(&mut self, response: &pb::WatchResponse) {
        self.record_error(&response.cancel_reason);
        self.count("several events in a revision", response.events.len() > 1);
        self.count("compacted watch", response.compact_revision > 0);
        self.count("canceled watch", response.canceled && !response.created && response.compact_revision == 0);
    }

    fn record_error(&mut self, text: &str) {
        ERRORS.into_iter().for_each(|error| self.count(error, error == text));
    }

    fn count(&mut self, case: &'static str, has_occurred: bool) {
        *self.0.entry(case).or_default() += u64::from(has_occurred);
    }

    pub(super) fn assert_complete(&self) {
        eprintln!("{:#?}", self.0);
        assert!(self.0.values().min() > Some(&0), "the responses agree, but one of the cases above never occurred");
    }
}

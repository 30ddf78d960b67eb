//! Tests individual invariants of the log.

use super::harness::{Harness, assert_ok};
use super::model::{content_of, replay};
use super::{GROUPS, SEGMENT, open, options};
use crate::log::batch::{Change, Record};
use crate::log::{Log, LogOptions, OperationId};
use mareedb_ipc::wire::{RandomId, ReplicaId};

#[test]
fn a_redelivered_operation_is_recognised() {
    let mut harness = Harness::new(7);
    let last = harness.log.index.last.unwrap();
    harness.log = open(&mut harness.disk).unwrap();
    // LOG-6
    assert!(harness.log.has(last));
    assert!(!harness.log.has(OperationId { position: last.position + 64, ..last }));
    assert!(!harness.log.has(OperationId { generation: RandomId(0), ..last }));
}

#[test]
fn only_the_contiguous_prefix_is_durable() {
    let mut harness = Harness::new(3);
    let before = harness.log.durable();
    for _ in 0..3 {
        assert_ok(harness.append());
    }
    // LOG-1
    harness.finish(2);
    assert_eq!(harness.log.durable(), before);
    harness.finish(1);
    assert_eq!(harness.log.durable(), before);
    harness.finish(0);
    assert_eq!(harness.log.durable(), before + 3);
}

#[test]
fn changing_the_segment_size_is_not_corruption() {
    let mut harness = Harness::new(5);
    for _ in 0..300 {
        assert_ok(harness.step());
    }
    harness.settle();
    harness.crash();
    harness.settle();
    let larger = LogOptions { segment_bytes: 2 * SEGMENT, ..options() };
    harness.log = Log::open(&mut harness.disk, larger, &|| {}).unwrap();
    harness.in_flight.clear();
    harness.files.clear();
    harness.cold.clear();
    for _ in 0..600 {
        assert_ok(harness.step());
    }
    harness.settle();
    harness.log = Log::open(&mut harness.disk, larger, &|| {}).unwrap();
    assert_eq!(replay(&harness.inputs), content_of(&harness.log.index));
    harness.check_entries();
}

/// RAFT-5 must hold even when the drop record is gone and only checkpoints list the replica.
#[test]
fn a_dropped_replica_cannot_be_recreated() {
    let mut harness = Harness::new(11);
    let group = GROUPS[0];
    let state = &harness.log.index.groups[&group];
    let (first, range) = (state.replica, state.range.clone());
    let create = |replica| Change::Create { group, replica, range: range.clone() };
    let drop = Change::Drop { group, replica: first };
    assert_ok(harness.put(vec![drop, create(ReplicaId(99))]));
    for _ in 0..600 {
        assert_ok(harness.step());
    }
    harness.settle();
    harness.log = open(&mut harness.disk).unwrap();
    let id = OperationId { generation: RandomId(9), position: 1 };
    let change = create(first);
    let again = harness.log.append(vec![Record::Operation { id, change }]);
    let reason = again.expect_err("recreating the replica should be rejected");
    assert!(reason.contains("RAFT-5"), "{reason}");
}

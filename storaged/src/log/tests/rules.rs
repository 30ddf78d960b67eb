//! Tests individual invariants of the log.

use super::harness::{World, done};
use super::model::{content_of, replay};
use super::{GROUPS, SEGMENT, open, options};
use crate::log::batch::{Change, Record};
use crate::log::{Log, LogOptions, OperationId};
use mareedb_ipc::wire::{RandomId, ReplicaId};

#[test]
fn a_redelivered_operation_is_recognised() {
    let mut world = World::new(7);
    let last = world.log.index.last.unwrap();
    world.log = open(&mut world.disk).unwrap();
    // LOG-6
    assert!(world.log.has(last));
    assert!(!world.log.has(OperationId { position: last.position + 64, ..last }));
    assert!(!world.log.has(OperationId { generation: RandomId(0), ..last }));
}

#[test]
fn only_the_contiguous_prefix_is_durable() {
    let mut world = World::new(3);
    let before = world.log.durable();
    for _ in 0..3 {
        done(world.append());
    }
    // LOG-1
    world.finish(2);
    assert_eq!(world.log.durable(), before);
    world.finish(1);
    assert_eq!(world.log.durable(), before);
    world.finish(0);
    assert_eq!(world.log.durable(), before + 3);
}

#[test]
fn a_segment_size_that_changes_is_no_damage() {
    let mut world = World::new(5);
    for _ in 0..300 {
        done(world.step());
    }
    world.settle();
    world.crash();
    world.settle();
    let larger = LogOptions { segment_bytes: 2 * SEGMENT, ..options() };
    world.log = Log::open(&mut world.disk, larger, &|| {}).unwrap();
    world.in_flight.clear();
    world.files.clear();
    world.cold.clear();
    for _ in 0..600 {
        done(world.step());
    }
    world.settle();
    world.log = Log::open(&mut world.disk, larger, &|| {}).unwrap();
    assert_eq!(replay(&world.inputs), content_of(&world.log.index));
    world.check_entries();
}

/// RAFT-5 must hold even when the drop record is gone and only checkpoints list the replica.
#[test]
fn a_dropped_replica_never_comes_back() {
    let mut world = World::new(11);
    let group = GROUPS[0];
    let state = &world.log.index.groups[&group];
    let (first, range) = (state.replica, state.range.clone());
    let create = |replica| Change::Create { group, replica, range: range.clone() };
    let drop = Change::Drop { group, replica: first };
    done(world.put(vec![drop, create(ReplicaId(99))]));
    for _ in 0..600 {
        done(world.step());
    }
    world.settle();
    world.log = open(&mut world.disk).unwrap();
    let id = OperationId { generation: RandomId(9), position: 1 };
    let change = create(first);
    let again = world.log.take(vec![Record::Operation { id, change }]);
    let why = again.expect_err("recreating the replica should be rejected");
    assert!(why.contains("RAFT-5"), "{why}");
}

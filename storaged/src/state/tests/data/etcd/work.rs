//! Tests the bounds on the work of one entry (WORK-1). Unit tests allow 5,000 reads, 2,000 deletions and 256 MiB.

use super::scale::op;
use super::*;
use mareedb_ipc::wire::stable::command::BOUNDED_LEVEL;
use mareedb_ipc::wire::stable::etcd::{Condition, Operand};
use std::iter::repeat_n;

fn space_with(level: u32, keys: u32, lease: u64) -> Space {
    let mut space = Space::at_level(level);
    space.request("", EtcdRequest::Grant { lease: 1, ttl_ms: 2_000 }).unwrap();
    space.steps((0..keys).map(|key| set(&format!("{key:04}"), lease))).unwrap();
    space
}

/// Returns a comparison that holds for every key, and so visits all of a span.
fn compare(span: Span) -> Step {
    let condition = Condition { span, operand: Operand::Version(0), accepts: [true; 3] };
    Step::If { conditions: vec![condition], skip: 0 }
}

/// Returns why the steps are rejected, and checks that they have changed nothing.
fn rejection(space: &mut Space, steps: impl IntoIterator<Item = Step>) -> String {
    let before = (space.revision(), space.count(space.revision()));
    let outcome = space.run("", op([set("other", 0)].into_iter().chain(steps)));
    let Outcome::Invalid { message } = outcome else { panic!("WORK-1: the request was not rejected") };
    assert_eq!((space.revision(), space.count(space.revision())), before);
    message
}

#[test]
fn a_request_cannot_visit_the_same_keys_without_end() {
    let mut space = space_with(BOUNDED_LEVEL, 100, 0);
    assert_eq!(space.steps(repeat_n(compare(all()), 50)), Ok(2));
    assert!(rejection(&mut space, repeat_n(compare(all()), 51)).contains("reads over 5000 keys"));
    // Only the first delete finds keys, but the others have to skip them.
    assert!(rejection(&mut space, repeat_n(delete_all(), 60)).contains("reads over 5000 keys"));
    let named = |key: u32| Step::Delete { span: Span::new(format!("{key:04}").into(), Bytes::new()), previous: false };
    assert!(rejection(&mut space, (0..100).map(named).chain(repeat_n(delete_all(), 60))).contains("reads over"));

    let large =
        Step::Put { key: "large".into(), value: Some(vec![0; 1 << 20].into()), lease: Some(0), previous: false };
    space.steps([large]).unwrap();
    let compares = repeat_n(compare(Span::new("large".into(), Bytes::new())), 257);
    assert!(rejection(&mut space, compares).contains("over 256 MiB"));
}

#[test]
fn a_request_deletes_a_limited_number_of_keys() {
    assert_eq!(space_with(BOUNDED_LEVEL, 2_000, 0).steps([delete_all()]), Ok(3));
    assert!(rejection(&mut space_with(BOUNDED_LEVEL, 2_000, 0), [delete_all()]).contains("deletes over 2000 keys"));
}

#[test]
fn a_lease_with_too_many_keys_ends_in_several_revisions() {
    let mut space = space_with(BOUNDED_LEVEL, 2_100, 1);
    space.request("", EtcdRequest::Revoke { lease: 1, restriction: None }).unwrap();
    assert_eq!(space.count(3), Some(100), "WORK-1");
    assert_eq!(space.steps([set("late", 1)]), Err(Rejection::LeaseNotFound));
    assert_eq!(space.run("", Op::ExpireDue), space.run("", Op::ExpireDue));
    assert_eq!((space.revision(), space.count(4), space.events(4)), (4, Some(0), Some(100)));
    space.request("", EtcdRequest::Grant { lease: 1, ttl_ms: 2_000 }).unwrap();
}

/// DET-1
#[test]
fn entries_of_level_5_keep_their_effect() {
    let mut space = space_with(SCALE_LEVEL, 2_100, 0);
    assert_eq!(space.steps(repeat_n(compare(all()), 3).chain([delete_all()])), Ok(3));
}

#[test]
fn work_checks_detect_planted_faults() {
    assert_detects(Fault::WorkUnbounded, a_request_cannot_visit_the_same_keys_without_end);
    assert_detects(Fault::WorkUnbounded, a_lease_with_too_many_keys_ends_in_several_revisions);
}

//! Compares transactions near the limits on sizes. A part can exceed them although the whole transaction does not.

use super::side::{Call, Side};
use crate::partitions::run_ok;
use crate::support::{healthy, test_cluster};
use futures::future::join;
use mareedb_api::v1::{self, Order, op::Op};
use mareedb_client::{ErrorCode, prefix};

/// The smallest log segments that the limit on requests allows. They have no room for a larger hold.
const SETTINGS: &str = "[limits]\nrequest_bytes_max = 1048576\nvalue_bytes_max = 1000000\n\
    [storage]\nsegment_bytes = 2228224\n";

fn put(key: &str, bytes: usize) -> Op {
    Op::Put(v1::op::Put { key: key.to_owned().into(), value: vec![7; bytes].into(), ..Default::default() })
}

fn get(key: &'static str) -> Op {
    Op::Get(v1::op::Get { key: key.into(), ..Default::default() })
}

fn range(start: &'static str, limit: u64, order: Order) -> Op {
    Op::Range(v1::op::Range { prefix: prefix(start).prefix, limit, order: order.into(), ..Default::default() })
}

fn take(from: &'static str, to: &'static str) -> Op {
    Op::Take(v1::op::Take { prefix: from.into(), to: Some(to.into()), ..Default::default() })
}

/// Sends a transaction to both clusters, and returns its error if they agree. Its idempotency key is its `name`.
async fn compare(sides: &mut [Side<'_>; 2], name: &str, ops: Vec<Op>) -> Option<ErrorCode> {
    let success = ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect();
    let call = Call::Txn(v1::TxnRequest { success, idempotency_key: name.into(), ..Default::default() });
    let [whole, split] = sides;
    let (expected, actual) = join(whole.send(&call), split.send(&call)).await;
    // The responses are too large to print.
    assert!(expected == actual, "{name}: the responses differ; errors: {:?}, {:?}", expected.err(), actual.err());
    expected.err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_boundary_does_not_make_a_transaction_too_large() {
    let (whole, split) = join(healthy(test_cluster(1, SETTINGS)), healthy(test_cluster(1, SETTINGS))).await;
    run_ok(&split.cluster.nodes[0], &["partition", "split", "a/5", "c/3", "x"]);
    let sides = &mut [Side::new(&whole).await, Side::new(&split).await];
    let of_a = [("a/1", 10), ("a/2", 10), ("a/6", 900_000), ("a/7", 900_000)];
    let of_b = [("b/1", 750_000), ("b/2", 750_000), ("b/3", 750_000)];
    // Four of these exceed the size of a range only together with their revisions.
    let of_c = ["c/1", "c/2", "c/3", "c/4", "c/5"].map(|key| (key, 262_135));
    for (key, bytes) in of_a.into_iter().chain(of_b).chain(of_c) {
        assert_eq!(compare(sides, key, vec![put(key, bytes)]).await, None);
    }
    let first = |count| range("a/", count, Order::Key);
    let moves = || vec![take("b/", "x/"), take("b/", "x/"), put("y", 990_000)];
    for (name, ops) in [
        ("one range with large items that the merge drops", vec![first(2)]),
        ("several such ranges", vec![first(1), put("a/0", 1), first(3), range("a/", 2, Order::Oldest), first(4)]),
        ("the end of a range", vec![range("c/", 0, Order::Key)]),
        ("a take within a partition before such a range", vec![take("b/", "b-"), first(1), get("b-1")]),
        ("a large candidate that is not taken", vec![get("b-1"), take("a/", "x/"), get("b/2")]),
        ("moved values and a large put in one part", moves()),
        ("moved values and a large put in one part", moves()),
    ] {
        assert_eq!(compare(sides, name, ops).await, None, "{name}");
    }
    for (name, ops) in [
        ("a range with two large items", vec![put("z", 1), first(9)]),
        ("two ranges with one each", vec![put("z", 1), first(3), first(3)]),
        ("gets", vec![put("z", 1), get("a/6"), get("y")]),
    ] {
        assert_eq!(compare(sides, name, ops).await, Some(ErrorCode::BadRequest), "{name}");
    }
    assert_eq!(compare(sides, "the end", vec![get("z"), get("x/3"), Op::Count(prefix(""))]).await, None);
}

//! Tests `tamperlock status`, `seal`, `rebuild` and `release`.

use super::Bed;
use super::ledger::signed;
use super::service::SEAL_SIZE;
use mareedb_api::v1::{Chain, ChainCopy, Difference, Mismatch, Quarantine, Rebuilt, TrustStatus};
use mareedb_trust::checkpoint::{Checkpoint, seal_origin};

fn copy(agreement: &str) -> ChainCopy {
    ChainCopy {
        is_voter: true,
        agreement: agreement.into(),
        size: 1200,
        root: vec![0; 32].into(),
        ..ChainCopy::default()
    }
}

fn sealed(size: u64, root: u8) -> ChainCopy {
    let (origin, root) = (seal_origin("c1", 1), [root; 32]);
    ChainCopy { seal_size: size, signed_seal: signed(Checkpoint { origin, size, root }, &[1]), ..copy("equal") }
}

fn quarantined(healing: &str) -> ChainCopy {
    let quarantine = Quarantine {
        cause_text: "its files are damaged".into(),
        healing: healing.into(),
        healing_text: format!("it is {healing}"),
        ..Quarantine::default()
    };
    ChainCopy { quarantine: Some(quarantine), ..copy("quarantined") }
}

fn rebuilt(number: u64) -> ChainCopy {
    let rebuilt = Rebuilt {
        at_unix_ms: number,
        from: Some("node1".into()),
        old_files: format!("state/suspect-{number}"),
        ..Rebuilt::default()
    };
    ChainCopy { last_rebuild: Some(rebuilt), ..copy("equal") }
}

fn status(state: &str, mut copies: [ChainCopy; 3]) -> TrustStatus {
    for (copy, number) in copies.iter_mut().zip(1..) {
        copy.node = format!("node{number}");
    }
    let chain = Chain {
        group: 1,
        kind: "data".into(),
        origin: "maree-db/c1/1".into(),
        nodes: copies.into(),
        ..Chain::default()
    };
    TrustStatus {
        state: state.into(),
        text: "As the node says.".into(),
        observed_by: "node1".into(),
        groups: vec![chain],
        ..TrustStatus::default()
    }
}

/// Creates a fixture whose successive status responses show node3 in each of the given states. node1 and node2 have
/// always computed the seal.
fn showing(thirds: impl IntoIterator<Item = ChainCopy>) -> Bed {
    let bed = Bed::new(0);
    let beside_two = |third| status("on", [sealed(SEAL_SIZE, 0), sealed(SEAL_SIZE, 0), third]);
    bed.ledger().statuses = thirds.into_iter().map(beside_two).collect();
    bed
}

#[test]
fn the_exit_code_of_status_is_its_verdict() {
    let bed = Bed::new(0);
    for (state, agreements, code) in [
        ("on", ["equal", "equal", "behind"], 0),
        ("on", ["equal", "equal", "unknown"], 10),
        ("alarm", ["equal", "equal", "differs"], 10),
        ("of a later release", ["equal"; 3], 10),
        ("on", ["equal", "unknown", "unknown"], 11),
        ("alarm", ["differs"; 3], 11),
        ("off", ["unknown"; 3], 13),
    ] {
        bed.ledger().statuses = [status(state, agreements.map(copy))].into();
        assert_eq!(bed.json("tamperlock status", code)["state"], state);
    }
}

#[test]
fn status_names_who_differs_and_who_is_in_quarantine() {
    let bed = Bed::new(0);
    let mut status = status("alarm", [copy("differs"), copy("differs"), quarantined("waiting")]);
    let difference = Difference { text: "from leaf 7 on".into(), ..Difference::default() };
    status.groups[0].mismatch = Some(Mismatch {
        nodes: vec!["node1".into(), "node2".into()],
        has_majority: false,
        difference: Some(difference),
    });
    bed.ledger().statuses = [status].into();
    let expected = "\
TamperLock: ALARM, as seen by node1
As the node says.

Group 1 (data): maree-db/c1/1
NODE   HISTORY      ENTRIES  ROOT          NOTES
node1  differs      1,200    AAAAAAAAAAAA
node2  differs      1,200    AAAAAAAAAAAA
node3  quarantined  1,200    AAAAAAAAAAAA
Last seal: none known to this node
No majority agrees from leaf 7 on: node1, node2
  No replica is changed automatically. Rebuild from a node that you trust: maree-db-cli tamperlock rebuild NODE --group 1 --from NODE
node3 has been in quarantine since 1970-01-01T00:00:00Z: its files are damaged
  it is waiting
";
    assert_eq!(bed.run("tamperlock status", 11).0, expected);
}

#[test]
fn a_seal_is_awaited_and_its_roots_are_compared() {
    for (last, code, expected) in [
        (sealed(SEAL_SIZE, 0), 0, "node1, node2, node3\nAll nodes have"),
        (sealed(SEAL_SIZE, 255), 12, "root ////////////: node3"),
        (quarantined("copying"), 10, "in quarantine or rebuilt: node3"),
        (rebuilt(1), 10, "in quarantine or rebuilt: node3"),
        (copy("unknown"), 10, "not responding: node3"),
    ] {
        // The root of an earlier seal is not compared.
        let earlier = sealed(SEAL_SIZE - 1, 9);
        let bed = showing([earlier.clone(), earlier, last]);
        bed.says("--timeout 2s tamperlock seal", code, &[expected]);
    }
    let gave_up = "gave up waiting: group 1: no root yet from node3";
    showing([copy("equal")]).says("tamperlock seal --limit 2s", 10, &[gave_up]);
}

#[test]
fn a_rebuild_is_awaited_and_an_earlier_one_is_not_taken_for_it() {
    let waits = quarantined("needs_operator");
    let bed = showing([rebuilt(1), rebuilt(1), waits, quarantined("copying"), rebuilt(2)]);
    let done = ["node3 was rebuilt from node1", "state/suspect-2"];
    bed.says("--timeout 60s tamperlock rebuild node3 --from node1", 0, &done);
    let orders = &bed.ledger().rebuilds;
    assert!(matches!(&orders[..], [order] if order.node == "node3" && order.from == "node1"));
}

#[test]
fn a_rebuild_that_needs_an_operator_fails() {
    let bed = showing([quarantined("needs_operator")]);
    let told = ["stays in quarantine", "--from NODE"];
    bed.says("--timeout 2s tamperlock rebuild node3", 1, &told);
}

#[test]
fn a_release_says_of_which_group() {
    let released = ["Group 0: node3 is released"];
    Bed::new(0).says("tamperlock release node3 --group 0", 0, &released);
}

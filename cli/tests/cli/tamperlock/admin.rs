//! Tests `tamperlock status`, `seal`, `rebuild` and `release`.

use super::Fixture;
use super::ledger::signed;
use super::service::SEAL_SIZE;
use mareedb_api::v1::{Chain, ChainCopy, Difference, Mismatch, Quarantine, Rebuilt, TrustStatus};
use mareedb_trust::checkpoint::{Checkpoint, seal_origin};

fn replica(agreement: &str) -> ChainCopy {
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
    ChainCopy { seal_size: size, signed_seal: signed(Checkpoint { origin, size, root }, &[1]), ..replica("equal") }
}

fn quarantined(healing: &str) -> ChainCopy {
    let quarantine = Quarantine {
        cause_text: "its files are damaged".into(),
        healing: healing.into(),
        healing_text: format!("it is {healing}"),
        ..Quarantine::default()
    };
    ChainCopy { quarantine: Some(quarantine), ..replica("quarantined") }
}

fn rebuilt(number: u64) -> ChainCopy {
    let rebuilt = Rebuilt {
        at_unix_ms: number,
        from: Some("node1".into()),
        old_files: format!("state/suspect-{number}"),
        ..Rebuilt::default()
    };
    ChainCopy { last_rebuild: Some(rebuilt), ..replica("equal") }
}

fn status(state: &str, mut replicas: [ChainCopy; 3]) -> TrustStatus {
    for (replica, number) in replicas.iter_mut().zip(1..) {
        replica.node = format!("node{number}");
    }
    let chain = Chain {
        group: 1,
        kind: "data".into(),
        origin: "maree-db/c1/1".into(),
        nodes: replicas.into(),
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
fn with_node3_states(states: impl IntoIterator<Item = ChainCopy>) -> Fixture {
    let fixture = Fixture::new(0);
    let to_status = |third| status("on", [sealed(SEAL_SIZE, 0), sealed(SEAL_SIZE, 0), third]);
    fixture.ledger().statuses = states.into_iter().map(to_status).collect();
    fixture
}

#[test]
fn the_exit_code_of_status_is_its_verdict() {
    let fixture = Fixture::new(0);
    for (state, agreements, code) in [
        ("on", ["equal", "equal", "behind"], 0),
        ("on", ["equal", "equal", "unknown"], 10),
        ("alarm", ["equal", "equal", "differs"], 10),
        ("of a later release", ["equal"; 3], 10),
        ("on", ["equal", "unknown", "unknown"], 11),
        ("alarm", ["differs"; 3], 11),
        ("off", ["unknown"; 3], 13),
    ] {
        fixture.ledger().statuses = [status(state, agreements.map(replica))].into();
        assert_eq!(fixture.json("tamperlock status", code)["state"], state);
    }
}

#[test]
fn status_lists_diverged_and_quarantined_nodes() {
    let fixture = Fixture::new(0);
    let mut status = status("alarm", [replica("differs"), replica("differs"), quarantined("waiting")]);
    let difference = Difference { text: "from leaf 7 on".into(), ..Difference::default() };
    status.groups[0].mismatch = Some(Mismatch {
        nodes: vec!["node1".into(), "node2".into()],
        has_majority: false,
        difference: Some(difference),
    });
    fixture.ledger().statuses = [status].into();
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
    assert_eq!(fixture.run("tamperlock status", 11).0, expected);
}

#[test]
fn a_seal_is_awaited_and_its_roots_are_compared() {
    for (last, code, expected) in [
        (sealed(SEAL_SIZE, 0), 0, "node1, node2, node3\nAll nodes have"),
        (sealed(SEAL_SIZE, 255), 12, "root ////////////: node3"),
        (quarantined("copying"), 10, "in quarantine or rebuilt: node3"),
        (rebuilt(1), 10, "in quarantine or rebuilt: node3"),
        (replica("unknown"), 10, "not responding: node3"),
    ] {
        // The root of an earlier seal is not compared.
        let earlier = sealed(SEAL_SIZE - 1, 9);
        let fixture = with_node3_states([earlier.clone(), earlier, last]);
        fixture.assert_output("--timeout 2s tamperlock seal", code, &[expected]);
    }
    let gave_up = "gave up waiting: group 1: no root yet from node3";
    with_node3_states([replica("equal")]).assert_output("tamperlock seal --limit 2s", 10, &[gave_up]);
}

#[test]
fn rebuild_waits_for_completion_and_ignores_earlier_rebuild() {
    let waits = quarantined("needs_operator");
    let fixture = with_node3_states([rebuilt(1), rebuilt(1), waits, quarantined("copying"), rebuilt(2)]);
    let expected = ["node3 was rebuilt from node1", "state/suspect-2"];
    fixture.assert_output("--timeout 60s tamperlock rebuild node3 --from node1", 0, &expected);
    let requests = &fixture.ledger().rebuilds;
    assert!(matches!(&requests[..], [order] if order.node == "node3" && order.from == "node1"));
}

#[test]
fn a_rebuild_that_needs_an_operator_fails() {
    let fixture = with_node3_states([quarantined("needs_operator")]);
    let expected = ["stays in quarantine", "--from NODE"];
    fixture.assert_output("--timeout 2s tamperlock rebuild node3", 1, &expected);
}

#[test]
fn release_reports_the_group() {
    let released = ["Group 0: node3 is released"];
    Fixture::new(0).assert_output("tamperlock release node3 --group 0", 0, &released);
}

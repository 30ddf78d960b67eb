//! Tests writes with `--receipt`, `tamperlock receipt` and `tamperlock verify --receipt`.

use super::Fixture;
use mareedb_api::ErrorCode;
use serde_json::json;
use std::os::unix::fs::PermissionsExt;

const VERIFY: &str = "tamperlock verify --receipt r";
const OFFLINE: &str = "tamperlock verify --receipt r --offline";

/// A transaction whose failure branch puts `b`, deletes `a`, and has two operations that write nothing.
const TXN: &str = r#"{
    "compare": [{"key": "a", "target": "version", "op": "==", "value": 9}],
    "success": [{"put": {"key": "not", "value": "taken"}}],
    "failure": [{"get": {"key": "a"}}, {"put": {"key": "b", "value": "2"}}, {"delete": {"key": "absent"}}, {"delete": {"key": "a"}}]
}"#;

/// Creates a fixture with a receipt file `r` for entry 300.
fn with_receipt() -> Fixture {
    let fixture = Fixture::new(300);
    let (out, _) = fixture.run("put order bell --receipt r", 0);
    assert_eq!(out, "OK revision 1300\nReceipt: r\n");
    fixture.ledger().grow(300);
    fixture
}

#[test]
fn a_receipt_is_verified_online_and_offline() {
    let mut fixture = with_receipt();
    let mode = fixture.path("r").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let claim = "Revision 1300 is entry 300:\n  put order = bell\n";
    fixture.assert_output(VERIFY, 0, &[claim, "the 301 entries of r", "VERIFIED\n"]);
    let writes = json!([{"key": "b3JkZXI=", "value": "YmVsbA=="}]);
    let expected = json!([{"revision": "1300", "leaf": 300, "writes": writes, "is_in_checkpoint": true}]);
    assert_eq!(fixture.json(VERIFY, 0)["receipts"], expected);

    fixture.ledger().rewrite(300);
    fixture.assert_output(VERIFY, 12, &["history was rewritten", "Keep r"]);
    // Nothing listens on port 1.
    fixture.endpoint = "127.0.0.1:1".into();
    fixture.assert_output(OFFLINE, 0, &[claim, "the current history was not checked"]);
    fixture.write("r", &fixture.read("r").replace("YmVsbA==", "YmFsbA=="));
    fixture.assert_output(OFFLINE, 12, &["did not write exactly these keys and values"]);
}

#[test]
fn deletions_and_transactions_have_receipts_of_what_they_changed() {
    let fixture = Fixture::new(3);
    fixture.run("put a 1", 0);
    fixture.write("txn", TXN);
    assert_eq!(fixture.json("txn txn --receipt r", 0)["revision"], "1004");
    fixture.assert_output(OFFLINE, 0, &["entry 4:\n  put b = 2\n  del a\nVERIFIED"]);
    fixture.run("del b --receipt d", 0);
    fixture.assert_output("tamperlock verify --receipt d", 0, &["entry 5:\n  del b\n"]);
    fixture.assert_output("del b --receipt none", 13, &["wrote nothing"]);
    assert_eq!(fixture.files(), ["d", "r", "txn"]);
}

#[test]
fn write_is_reported_as_successful_when_receipt_fails() {
    let fixture = Fixture::new(3);
    fixture.ledger().rejection = Some(ErrorCode::NoQuorum);
    let remedy = "tamperlock receipt r --revision 1003 --key KEY";
    let expected = ["OK revision 1003", "write succeeded", "NO_QUORUM", remedy];
    fixture.assert_output("put KEY 1 --receipt r", 13, &expected);

    fixture.ledger().rejection = Some(ErrorCode::PreconditionFailed);
    let expected = ["write succeeded", "it has no receipt"];
    fixture.assert_output("put KEY 1 --receipt r", 13, &expected);

    fixture.ledger().rejection = None;
    fixture.ledger().corrupts_values = true;
    fixture.assert_output("put a 2 --receipt r", 12, &["write succeeded", "did not write exactly"]);
    fixture.ledger().corrupts_values = false;
    fixture.ledger().corrupts_proofs = true;
    fixture.assert_output("put a 3 --receipt r", 12, &["write succeeded", "a different root"]);
    assert_eq!(fixture.files(), [""; 0]);

    fixture.ledger().corrupts_proofs = false;
    fixture.assert_output(remedy, 0, &["put KEY = 1"]);
}

#[test]
fn write_is_not_sent_if_receipt_path_is_unusable() {
    let fixture = Fixture::new(0);
    fixture.write("r", "an earlier receipt");
    fixture.assert_output("put a 1 --receipt r", 64, &["already exists"]);
    fixture.assert_output("put a 1 --receipt new/", 64, &["not a valid file name"]);
    fixture.assert_output("del a --receipt no/r", 1, &["nothing was changed"]);
    assert_eq!(fixture.ledger().entries.len(), 0);
}

#[test]
fn an_earlier_write_is_found_by_key_or_by_revision() {
    let fixture = Fixture::new(0);
    fixture.write("txn", TXN);
    for line in ["put a 1", "txn txn", "put c 3"] {
        fixture.run(line, 0);
    }
    for (arguments, code, expected) in [
        ("--key c", 0, "entry 2:\n  put c = 3"),
        ("--revision 1002", 0, "does not include the written data"),
        ("--key a --revision 1000", 0, "entry 0:\n  put a = 1"),
        ("--key b --key a --key b", 0, "  del a\n  put b = 2\nSaved"),
        ("--key b", 13, "specify every key"),
        ("--key a", 1, "specify its --revision"),
        ("--key b --revision 1002", 1, "did not write 'b'"),
    ] {
        fixture.assert_output(&format!("tamperlock receipt r {arguments}"), code, &[expected]);
        if code == 0 {
            fixture.run(VERIFY, 0);
        }
        assert_eq!(std::fs::remove_file(fixture.path("r")).is_ok(), code == 0);
    }
}

#[test]
fn a_later_receipt_outlasts_pruning() {
    let fixture = with_receipt();
    fixture.run("tamperlock receipt later --key order", 0);
    fixture.ledger().grow(300);
    fixture.ledger().oldest_leaf = 768;
    fixture.assert_output(VERIFY, 10, &["the newest 45", "NOT CHECKED against the current history"]);
    assert_eq!(fixture.json(VERIFY, 10)["receipts"][0]["is_in_checkpoint"], false);
    let later = fixture.json("tamperlock verify --receipt later", 10);
    assert_eq!(later["receipts"][0]["is_in_checkpoint"], true);
}

#[test]
fn a_pruned_receipt_needs_the_signatures_of_the_pinned_keys() {
    let fixture = with_receipt();
    fixture.ledger().grow(300);
    fixture.ledger().oldest_leaf = 768;
    fixture.run("tamperlock checkpoint c", 0);
    fixture.run(&format!("{VERIFY} --since c"), 10);
    fixture.ledger().set_members(&[7, 8, 9]);
    fixture.run("tamperlock checkpoint others", 0);
    fixture.assert_output(&format!("{VERIFY} --since others"), 13, &["The receipt is forged"]);
}

#[test]
fn receipt_is_checked_against_keys_pinned_by_since() {
    let fixture = with_receipt();
    fixture.run("tamperlock checkpoint c", 0);
    let (online, offline) = (format!("{VERIFY} --since c"), format!("{OFFLINE} --since c"));
    fixture.assert_output(&offline, 0, &["a majority of the keys pinned in c"]);

    // The receipt remains verifiable after its signers have been replaced.
    for members in [[1, 2, 4], [1, 4, 5]] {
        fixture.ledger().set_members(&members);
        fixture.run("tamperlock verify --since c --save new", 0);
        std::fs::rename(fixture.path("new"), fixture.path("c")).unwrap();
    }
    fixture.run(VERIFY, 12);
    fixture.run(&online, 0);

    // Anyone can forge a self-consistent receipt.
    let forger = Fixture::new(3);
    forger.ledger().set_members(&[7, 8, 9]);
    forger.run("put order organ --receipt r", 0);
    fixture.write("r", &forger.read("r"));
    fixture.assert_output(OFFLINE, 0, &["from the receipt itself"]);
    fixture.assert_output(&offline, 12, &["only 0 of the 3 voters"]);
    fixture.run(&online, 12);
}

#[test]
fn rest_response_is_valid_receipt_file_and_is_not_overwritten() {
    let fixture = Fixture::new(10);
    let response = fixture.ledger().receipt(1007).unwrap();
    fixture.write("r", &serde_json::to_string(&response).unwrap());
    fixture.assert_output(VERIFY, 0, &["Revision 1007 is entry 7. The receipt does not include"]);
    fixture.assert_output("tamperlock verify --since r --save r", 64, &["already exists"]);
}

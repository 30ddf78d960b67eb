//! Tests writes with `--receipt`, `tamperlock receipt` and `tamperlock verify --receipt`.

use super::Bed;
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
fn with_receipt() -> Bed {
    let bed = Bed::new(300);
    let (out, _) = bed.run("put order bell --receipt r", 0);
    assert_eq!(out, "OK revision 1300\nReceipt: r\n");
    bed.ledger().grow(300);
    bed
}

#[test]
fn a_receipt_is_verified_online_and_offline() {
    let mut bed = with_receipt();
    let mode = bed.path("r").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let claim = "Revision 1300 is entry 300:\n  put order = bell\n";
    bed.says(VERIFY, 0, &[claim, "the 301 entries of r", "VERIFIED\n"]);
    let writes = json!([{"key": "b3JkZXI=", "value": "YmVsbA=="}]);
    let expected = json!([{"revision": "1300", "leaf": 300, "writes": writes, "is_in_checkpoint": true}]);
    assert_eq!(bed.json(VERIFY, 0)["receipts"], expected);

    bed.ledger().rewrite(300);
    bed.says(VERIFY, 12, &["history was rewritten", "Keep r"]);
    // Nothing listens on port 1.
    bed.endpoint = "127.0.0.1:1".into();
    bed.says(OFFLINE, 0, &[claim, "the current history was not checked"]);
    bed.write("r", &bed.read("r").replace("YmVsbA==", "YmFsbA=="));
    bed.says(OFFLINE, 12, &["did not write exactly these keys and values"]);
}

#[test]
fn deletions_and_transactions_have_receipts_of_what_they_changed() {
    let bed = Bed::new(3);
    bed.run("put a 1", 0);
    bed.write("txn", TXN);
    assert_eq!(bed.json("txn txn --receipt r", 0)["revision"], "1004");
    bed.says(OFFLINE, 0, &["entry 4:\n  put b = 2\n  del a\nVERIFIED"]);
    bed.run("del b --receipt d", 0);
    bed.says("tamperlock verify --receipt d", 0, &["entry 5:\n  del b\n"]);
    bed.says("del b --receipt none", 13, &["wrote nothing"]);
    assert_eq!(bed.files(), ["d", "r", "txn"]);
}

#[test]
fn a_write_whose_receipt_fails_is_said_to_have_succeeded() {
    let bed = Bed::new(3);
    bed.ledger().refusal = Some(ErrorCode::NoQuorum);
    let way_out = "tamperlock receipt r --revision 1003 --key KEY";
    let told = ["OK revision 1003", "write succeeded", "NO_QUORUM", way_out];
    bed.says("put KEY 1 --receipt r", 13, &told);

    bed.ledger().refusal = Some(ErrorCode::PreconditionFailed);
    let told = ["write succeeded", "it has no receipt"];
    bed.says("put KEY 1 --receipt r", 13, &told);

    bed.ledger().refusal = None;
    bed.ledger().falsifies = true;
    bed.says("put a 2 --receipt r", 12, &["write succeeded", "did not write exactly"]);
    bed.ledger().falsifies = false;
    bed.ledger().garbles = true;
    bed.says("put a 3 --receipt r", 12, &["write succeeded", "a different root"]);
    assert_eq!(bed.files(), [""; 0]);

    bed.ledger().garbles = false;
    bed.says(way_out, 0, &["put KEY = 1"]);
}

#[test]
fn nothing_is_written_if_the_receipt_has_no_place() {
    let bed = Bed::new(0);
    bed.write("r", "an earlier receipt");
    bed.says("put a 1 --receipt r", 64, &["already exists"]);
    bed.says("put a 1 --receipt new/", 64, &["not a valid file name"]);
    bed.says("del a --receipt no/r", 1, &["nothing was changed"]);
    assert_eq!(bed.ledger().entries.len(), 0);
}

#[test]
fn an_earlier_write_is_found_by_key_or_by_revision() {
    let bed = Bed::new(0);
    bed.write("txn", TXN);
    for line in ["put a 1", "txn txn", "put c 3"] {
        bed.run(line, 0);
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
        bed.says(&format!("tamperlock receipt r {arguments}"), code, &[expected]);
        if code == 0 {
            bed.run(VERIFY, 0);
        }
        assert_eq!(std::fs::remove_file(bed.path("r")).is_ok(), code == 0);
    }
}

#[test]
fn a_later_receipt_outlasts_pruning() {
    let bed = with_receipt();
    bed.run("tamperlock receipt later --key order", 0);
    bed.ledger().grow(300);
    bed.ledger().oldest_leaf = 768;
    bed.says(VERIFY, 10, &["the newest 45", "NOT CHECKED against the current history"]);
    assert_eq!(bed.json(VERIFY, 10)["receipts"][0]["is_in_checkpoint"], false);
    let later = bed.json("tamperlock verify --receipt later", 10);
    assert_eq!(later["receipts"][0]["is_in_checkpoint"], true);
}

#[test]
fn a_pruned_receipt_needs_the_signatures_of_the_pinned_keys() {
    let bed = with_receipt();
    bed.ledger().grow(300);
    bed.ledger().oldest_leaf = 768;
    bed.run("tamperlock checkpoint c", 0);
    bed.run(&format!("{VERIFY} --since c"), 10);
    bed.ledger().set_members(&[7, 8, 9]);
    bed.run("tamperlock checkpoint others", 0);
    bed.says(&format!("{VERIFY} --since others"), 13, &["The receipt is forged"]);
}

#[test]
fn the_keys_of_since_count_for_a_receipt() {
    let bed = with_receipt();
    bed.run("tamperlock checkpoint c", 0);
    let (online, offline) = (format!("{VERIFY} --since c"), format!("{OFFLINE} --since c"));
    bed.says(&offline, 0, &["a majority of the keys pinned in c"]);

    // The receipt remains verifiable after its signers have been replaced.
    for members in [[1, 2, 4], [1, 4, 5]] {
        bed.ledger().set_members(&members);
        bed.run("tamperlock verify --since c --save new", 0);
        std::fs::rename(bed.path("new"), bed.path("c")).unwrap();
    }
    bed.run(VERIFY, 12);
    bed.run(&online, 0);

    // Anyone can forge a self-consistent receipt.
    let forger = Bed::new(3);
    forger.ledger().set_members(&[7, 8, 9]);
    forger.run("put order organ --receipt r", 0);
    bed.write("r", &forger.read("r"));
    bed.says(OFFLINE, 0, &["from the receipt itself"]);
    bed.says(&offline, 12, &["only 0 of the 3 voters"]);
    bed.run(&online, 12);
}

#[test]
fn what_rest_answers_is_a_receipt_file_and_no_checkpoint_replaces_it() {
    let bed = Bed::new(10);
    let answer = bed.ledger().receipt(1007).unwrap();
    bed.write("r", &serde_json::to_string(&answer).unwrap());
    bed.says(VERIFY, 0, &["Revision 1007 is entry 7. The receipt does not include"]);
    bed.says("tamperlock verify --since r --save r", 64, &["already exists"]);
}

//! Tests of parsing and verifying evidence files.

use super::{checkpoint, leaf, prefix, receipt, root, signed, written};
use crate::checkpoint::Checkpoint;
use crate::evidence::{Evidence, anchor_size};
use crate::hash::EMPTY;
use crate::leaf::Kind;
use crate::receipt::Receipt;
use crate::{FILE_BYTES_MAX, VerifyError};
use serde_json::{Value, json};

fn read(text: &str) -> Evidence {
    Evidence::from_file(text.as_bytes()).unwrap()
}

/// Returns a receipt file in which the field at `pointer` is replaced with `value`.
fn edited(pointer: &str, value: Value) -> String {
    let mut file: Value = serde_json::from_str(&receipt(290, 300).to_file()).unwrap();
    *file.pointer_mut(pointer).unwrap() = value;
    file.to_string()
}

#[test]
fn file_round_trips_and_tolerates_bom_and_crlf() {
    let receipt = receipt(290, 300);
    let checkpoint = Evidence { receipt: None, ..receipt.clone() };
    let bare = Evidence { keys: None, anchor: None, ..checkpoint.clone() };
    let split = Evidence { others: vec![checkpoint.clone()], ..checkpoint.clone() };
    for (evidence, signers) in [(receipt, 2), (split, 2), (checkpoint, 2), (bare, 0)] {
        let text = evidence.to_file();
        assert_eq!(read(&text), evidence);
        let windows_text = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
        assert_eq!(read(&windows_text), evidence);
        assert_eq!(evidence.verify().unwrap().len(), signers);
    }
}

#[test]
fn rest_response_is_a_valid_file() {
    let mut expected = receipt(290, 300);
    let mut response: Value = serde_json::from_str(&expected.to_file()).unwrap();
    let fields = response.as_object_mut().unwrap();
    fields.retain(|name, _| !["version", "anchor", "revision", "writes"].contains(&&name[..]));
    fields.insert("added_later".into(), json!(true));
    expected.anchor = None;
    expected.receipt.as_mut().unwrap().writes = None;
    assert_eq!(read(&response.to_string()), expected);
}

#[test]
fn malformed_file_reports_the_cause() {
    let whole = receipt(290, 300).to_file();
    for (text, expected) in [
        (" \n".to_owned(), "empty"),
        ("<html>".to_owned(), "neither JSON nor a signed note"),
        (whole[..whole.len() / 2].to_owned(), "EOF"),
        (" ".repeat(FILE_BYTES_MAX + 1), "larger than 32 MiB"),
        (json!({"remedy": ""}).to_string(), "error message"),
        (json!({"version": 3}).to_string(), "version 3"),
        (edited("/version", json!(2)), "if and only if it has 'parts'"),
        ("{}".to_owned(), "missing field `checkpoint`"),
        (edited("/checkpoint", json!("text")), "checkpoint: "),
        (edited("/keys", json!([])), "keys: there must be 1 to"),
        (edited("/voters", json!(129)), "keys: there must be 1 to"),
        (edited("/revision", json!("-1")), "an integer"),
        (edited("/leaf", Value::Null), "needs leaf, data and path"),
        (edited("/data", json!("AAAA")), "unknown leaf format"),
        (edited("/path/0", json!("AAAA")), "32 bytes"),
        (edited("/writes/0/key", json!("a key")), "base64"),
        (whole.replace("\"value\"", "\"vaule\""), "unknown field"),
    ] {
        let error = Evidence::from_file(text.as_bytes()).unwrap_err();
        assert!(error.to_string().contains(expected), "{expected}: {error}");
    }
    let utf16 = Evidence::from_file(b"\xff\xfe{\0}\0").unwrap_err();
    assert!(utf16.to_string().contains("UTF-8"));
}

#[test]
fn edited_receipt_reports_the_failed_check() {
    let hash = || json!("A".repeat(43) + "=");
    let note = |size, nodes| json!(signed(checkpoint(size), nodes).to_string());
    let resized = receipt(290, 300).note.to_string().replace("\n300", "\n301");
    for (pointer, value, expected) in [
        ("/checkpoint", json!(resized), "signature of node1"),
        ("/checkpoint", note(300, &[1, 4]), "1 of 3 voters"),
        ("/checkpoint", note(301, &[1, 2]), "is invalid"),
        ("/voters", json!(4), "2 of 4 voters"),
        ("/anchor/root", hash(), "from 256 to 300 entries is invalid"),
        ("/anchor/size", json!(301), "more leaves"),
        ("/leaf", json!(291), "inclusion proof for entry 291 is invalid"),
        ("/path/1", hash(), "different root"),
        ("/path", json!([]), "has 0 hashes"),
        ("/revision", json!(1291), "revision 1290, not 1291"),
        ("/writes/0/key", json!("AAAA"), "not write exactly"),
        ("/writes/0/value", json!(""), "not write exactly"),
        ("/writes/0/value", Value::Null, "not write exactly"),
        ("/writes", json!([]), "not write exactly"),
    ] {
        let error = read(&edited(pointer, value)).verify().unwrap_err();
        assert!(error.to_string().contains(expected), "{pointer}: {error}");
    }
}

#[test]
fn only_a_write_has_a_receipt() {
    let mut data = leaf(0);
    data.kind = Kind::Other;
    let tree = Checkpoint { root: data.hash(), ..checkpoint(1) };
    let receipt = Receipt { revision: data.revision, writes: Some(vec![written(0)]), leaf: 0, data, path: Vec::new() };
    assert_eq!(receipt.verify(&tree), Err(VerifyError::NoWrite));
}

#[test]
fn later_checkpoint_must_extend_the_saved_one() {
    let saved = receipt(3, 10);
    let rewritten = Err(VerifyError::Rewritten { size: 10 });
    assert_eq!(saved.check_successor(&checkpoint(10)), Ok(()));
    assert_eq!(saved.check_successor(&checkpoint(11)), Ok(()));
    let (before, now) = (10, 9);
    let rolled_back = Err(VerifyError::RolledBack { before, now });
    assert_eq!(saved.check_successor(&checkpoint(9)), rolled_back);
    let mut other = checkpoint(10);
    other.root = EMPTY;
    assert_eq!(saved.check_successor(&other), rewritten);
    other.origin.push('1');
    let found = saved.check_successor(&other);
    assert!(matches!(found, Err(VerifyError::OtherOrigin { .. })));

    let (proof, later) = (prefix(10, 20), checkpoint(20));
    assert_eq!(proof.verify_root(&root(0..10), &later), Ok(()));
    assert_eq!(proof.verify_root(&root(1..11), &later), rewritten);
    let found = proof.verify_root(&root(0..10), &checkpoint(21));
    assert!(matches!(found, Err(VerifyError::Inconsistent { .. })));
}

#[test]
fn an_anchor_is_the_last_whole_tile_before_the_end() {
    let sizes = [0, 255, 256, 257, 600].map(anchor_size);
    assert_eq!(sizes, [None, None, None, Some(256), Some(512)]);
}

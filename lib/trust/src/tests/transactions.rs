//! Tests of the receipts of transactions that write to several partitions.

use super::{keys, signed, written};
use crate::VerifyError;
use crate::checkpoint::{Checkpoint, chain_origin};
use crate::evidence::Evidence;
use crate::leaf::{Kind, Leaf, Write, writes_root};
use crate::receipt::{OwnedWrite, Receipt};

const REVISION: u64 = 1_000;
/// The marker of a transaction with three parts. Its bytes are part of the format.
const MARKER: Write<'static> = Write { key: b"", value: Some(&[0, 0, 0, 3]) };

/// Returns the receipt for write `number` of a transaction with three parts, as the only leaf of a chain.
fn part_in(origin: String, revision: u64, number: u64) -> Evidence {
    let write = written(number);
    let data = Leaf { kind: Kind::Write, revision, outcome: 7, writes: writes_root([MARKER, write.as_write()]) };
    Evidence {
        note: signed(Checkpoint { origin, size: 1, root: data.hash() }, &[1, 2]),
        keys: Some(keys(&[1, 2, 3])),
        anchor: None,
        receipt: Some(Receipt { revision, writes: Some(vec![write]), leaf: 0, data, path: Vec::new() }),
        others: Vec::new(),
    }
}

fn part(group: u32) -> Evidence {
    part_in(chain_origin("c1", group), REVISION, group.into())
}

fn with_first(others: &[Evidence]) -> Evidence {
    Evidence { others: others.to_vec(), ..part(1) }
}

#[test]
fn a_receipt_with_all_parts_verifies_and_has_version_2() {
    let whole = with_first(&[part(2), part(3)]);
    assert_eq!(whole.verify().map(|signers| signers.len()), Ok(2));
    let text = whole.to_file();
    let file: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((file["version"].as_u64(), file["parts"][1]["writes"][0]["key"].as_str()), (Some(2), Some("a2V5Mw==")));
    assert_eq!(Evidence::from_file(text.as_bytes()).unwrap(), whole);
    assert!(Evidence::from_file(text.replace("\"version\": 2", "\"version\": 1").as_bytes()).is_err());
}

#[test]
fn txn_11_a_receipt_that_omits_or_replaces_a_part_fails() {
    let edited = |mut evidence: Evidence, edit: fn(&mut Option<Vec<OwnedWrite>>)| {
        edit(&mut evidence.receipt.as_mut().unwrap().writes);
        evidence
    };
    let with_marker = edited(part(1), |writes| {
        writes.as_mut().unwrap().push(OwnedWrite { key: Vec::new(), value: MARKER.value.map(Vec::from) });
    });
    let second_again = part_in(chain_origin("c1", 4), REVISION, 2);
    for incomplete in [
        part(1),
        with_marker,
        with_first(&[part(2)]),
        with_first(&[part(2), second_again]),
        with_first(&[part(2), edited(part(3), |writes| *writes = None)]),
    ] {
        assert_eq!(incomplete.verify(), Err(VerifyError::OtherWrites { revision: REVISION }), "TXN-11");
    }
    let error = |third: Evidence| with_first(&[part(2), third]).verify().map(drop).expect_err("TXN-11");
    assert!(matches!(error(part_in(chain_origin("c1", 3), REVISION + 1, 3)), VerifyError::OtherRevision { .. }));
    assert!(matches!(error(part_in(chain_origin("c2", 3), REVISION, 3)), VerifyError::OtherOrigin { .. }));
    let forged = Evidence { note: signed(part(3).note.checkpoint, &[4]), keys: Some(keys(&[4])), ..part(3) };
    assert!(matches!(error(forged), VerifyError::NoMajority { .. }));
}

//! Checks the exact bytes of the pairs that transactions across partitions store.

use super::*;
use crate::state::keys;
use crate::state::records::footprint::Footprint;
use crate::state::records::holds::{Claim, Effects, HeldWrite, HoldRecord, Wanted};
use mareedb_ipc::testing::hex;
use mareedb_ipc::wire::encode;

#[test]
fn hold_and_claim_encodings_are_stable() {
    let span = || (Bytes::from("a"), Bytes::from("b"));
    let writes = vec![HeldWrite { key: "k".into(), value: Some("v".into()), expiry: None }];
    let record = HoldRecord {
        deadline: Revision(5),
        footprint: Footprint::of(&all_of([get("a"), expiring("k", KeyLifetime::Lease(3), None)])),
        success: Effects { writes, cleared: vec![span()], growth: 2 },
        failure: Effects::default(),
        clock_ms: 6,
        user: "u".into(),
        is_expiry: true,
        idempotency: Some(IdempotencyKey { key: "i".into(), fingerprint: 7 }),
        result: None,
        ends_leases: vec![4],
        pieces: "p".into(),
    };
    let footprint = "02 0161 026100 016b 026b00 01 016b 026b00 01 03 00";
    let effects = "01 016b 010176 00 01 0161 0162 02 00 00 00";
    assert_eq!(encode(&record), hex(&format!("05 {footprint} {effects} 06 0175 01 01 0169 07 00 0104 0170")));
    let wanted =
        [Wanted::Keys(span()), Wanted::KeysForPart(span()), Wanted::Lease(3), Wanted::Partition, Wanted::MissedSplit];
    let claims = Vec::from(wanted.map(|wanted| Claim { wanted, until_ms: 9 }));
    assert_eq!(encode(&claims), hex("05 00 0161 0162 09 01 0161 0162 09 02 03 09 03 09 04 09"));
    assert_eq!(encode(&Wanted::Turn { id: id(7), span: span(), writes: true }), hex("05 07 0161 0162 01"));
}

#[test]
fn key_encodings_are_stable() {
    assert_eq!(keys::hold(id(1), 2), hex("70 00000000000000000000000000000001 00000002"));
    assert_eq!(keys::decision(GroupId(1), Revision(2)), hex("71 00000001 0000000000000002"));
    assert_eq!(keys::delivered(GroupId(1)), hex("6e 00000001"));
    assert_eq!(keys::postponed(b"k"), hex("79 6b"));
}

//! Tests of block validation and of the conversion between blocks and log entries.

use super::*;
use crate::bft::validation::signed_write;
use crate::bft_types::tip::blocks_of;
use mareedb_ipc::wire::stable::command::ClientSignature;
use mareedb_ipc::wire::stable::etcd::EtcdRequest;

/// BFT-5
#[test]
fn block_is_complete_only_if_bodies_match_header() {
    let chain = Chain::new(7);
    let mut block = chain.block(vec![chain.bundle(2, 1, &[write(2, "k")])]);
    assert!(block.is_complete(|_, _| false));
    block.bodies[0] = chain.bundle(2, 1, &[write(2, "other")]).body;
    assert!(!block.is_complete(|_, _| false));
    block.bodies.clear();
    assert!(!block.is_complete(|_, _| true));
}

/// BFT-8
#[test]
fn block_time_never_decreases_and_future_blocks_are_deferred() {
    let chain = Chain::new(7);
    let at = |time_ms| {
        let block = chain.block(Vec::new());
        Block { header: Header { time_ms, ..block.header }, ..block }
    };
    assert!(chain.rejection(&at(NOW_MS - 1)).contains("older than its parent"));
    let is_early = |time_ms, clock_ms| chain.validation_context().is_early(&at(time_ms).header, clock_ms);
    assert!(is_early(u64::MAX, NOW_MS) && is_early(NOW_MS + 501, NOW_MS));
    assert!(!is_early(NOW_MS + 500, NOW_MS));
    assert!(!is_early(NOW_MS, 0), "the parent's time must be accepted even if the clock is behind");
}

/// BFT-9, BFT-10
#[test]
fn a_node_bundles_only_what_its_own_gateway_could_have_sent() {
    let chain = Chain::new(7);
    let rejection = |command| chain.rejection(&chain.block(vec![chain.bundle(2, 1, &[command])]));
    assert_eq!(rejection(write(2, "k")), "");
    assert!(rejection("\x01 no command".into()).contains("cannot be decoded"));
    assert!(rejection(encode_command(&Command::Raise { level: 99 })).contains("no gateway sends"));
    assert!(rejection(write(3, "k")).contains("session owned by another node"));
    let mut forged = chain.bundle(3, 1, &[write(3, "k")]);
    forged.signed = forged.signed.head.signed(&chain.keys_of(2));
    assert!(chain.rejection(&chain.block(vec![forged])).contains("has not signed"));
    let non_member = chain.bundle(8, 1, &[write(8, "k")]);
    assert!(chain.rejection(&chain.block(vec![non_member])).contains("not a validator"));
}

/// BFT-9
#[test]
fn operations_that_release_0_2_cannot_decode_are_rejected() {
    let chain = Chain::new(7);
    let etcd = Op::Etcd(Box::new(EtcdRequest::Grant { lease: 1, ttl_ms: 1_000 }));
    for op in [etcd, Op::AdoptLease { lease: 1 }, Op::ExpireLeases { leases: vec![1] }] {
        for txn in [Txn::from(op.clone()), Txn { failure: vec![op], ..put("k") }] {
            let command = Command::Write { origin: origin(2), epoch: 1, idempotency: None, txn };
            let block = chain.block(vec![chain.bundle(2, 1, &[encode_command(&command)])]);
            assert_eq!(chain.rejection(&block), "an operation that no gateway sends", "{command:?}");
        }
    }
}

/// BFT-12
#[test]
fn bundle_is_included_once_and_only_while_valid() {
    let mut chain = Chain::new(7);
    let bundle = chain.bundle(2, 5, &[write(2, "k")]);
    let twice = chain.block(vec![bundle.clone(), bundle.clone()]);
    assert!(chain.rejection(&twice).contains("repeated"));
    let mut late = chain.block(vec![bundle.clone()]);
    late.header.time_ms = bundle.signed.head.until_ms + 1;
    assert!(chain.rejection(&late).contains("outside its validity period"));
    chain.decide(chain.block(vec![bundle.clone()]));
    assert!(chain.rejection(&chain.block(vec![bundle])).contains("repeated"));
    assert_eq!(chain.rejection(&chain.block(vec![chain.bundle(2, 6, &[write(2, "k")])])), "");
}

/// BFT-19
#[test]
fn guard_requires_current_signature_from_one_of_its_keys() {
    let mut chain = Chain::new(7);
    chain.config.guards.insert("bank/".into(), vec![public_key(20)]);
    let signed = |client, signed_key, expires_unix_ms| {
        let text = signed_write::text(CLUSTER, "once", &put(signed_key), expires_unix_ms).unwrap();
        let signature = text.sign(&secret(client)).to_vec().into();
        let signature = Box::new(ClientSignature { public_key: public_key(client), expires_unix_ms, signature });
        encode_command(&Command::Signed {
            origin: origin(2),
            epoch: 1,
            idempotency_key: "once".into(),
            txn: put("bank/a"),
            signature,
        })
    };
    let rejection = |command| chain.rejection(&chain.block(vec![chain.bundle(2, 1, &[command])]));
    let soon = NOW_MS + 10_000;
    assert_eq!(rejection(signed(20, "bank/a", soon)), "");
    assert_eq!(rejection(write(2, "banks")), "");
    assert!(rejection(write(2, "bank/a")).contains("are guarded"));
    assert!(rejection(signed(21, "bank/a", soon)).contains("are guarded"));
    assert!(rejection(signed(20, "bank/b", soon)).contains("not valid for this write"));
    assert!(rejection(signed(20, "bank/a", NOW_MS)).contains("has expired"));
    assert!(rejection(signed(20, "bank/a", NOW_MS + 300_001)).contains("idempotency_ttl_ms"));
}

#[test]
fn blocks_round_trip_through_log_entries() {
    let mut chain = Chain::new(7);
    let (mut entries, mut blocks) = (Vec::new(), Vec::new());
    for number in 1..=3 {
        let bundles =
            [chain.bundle(2, number, &[write(2, "a"), write(2, "b")]), chain.bundle(3, number, &[write(3, "c")])];
        let mut block = chain.block(if number == 2 { Vec::new() } else { bundles.into() });
        block.header.seals = number == 1;
        let certificate = chain.certificate(block.header.id(), &[1, 2, 3, 4, 5]);
        let logged = chain.tip.log(&chain.config, block.clone(), certificate.clone());
        assert_eq!(logged.entries.last().map(|entry| entry.position), logged.tip.last());
        entries.extend(logged.entries);
        blocks.push((block, certificate));
        chain.tip = logged.tip;
    }
    assert_eq!(blocks_of(&entries), blocks);
    assert_eq!(blocks_of(&entries[..entries.len() - 1]), blocks[..2]);
}

#[test]
fn at_most_f_failed_proposers_are_skipped() {
    let mut chain = Chain::new(7);
    let failed = chain.tip.proposers(&chain.config)[0];
    let in_round = |chain: &Chain, round| {
        let block = chain.block(Vec::new());
        Block { header: Header { round, ..block.header }, ..block }
    };
    chain.decide(in_round(&chain, 1));
    for _ in 0..64 {
        assert_eq!(chain.tip.proposers(&chain.config).last(), Some(&failed));
        chain.decide(in_round(&chain, 0));
    }
    assert!(!chain.tip.is_skipped(failed));
    chain.decide(in_round(&chain, 5));
    assert_eq!(chain.config.validators().filter(|node| chain.tip.is_skipped(*node)).count(), 2);
}

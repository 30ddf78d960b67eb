//! Checks that the encodings of stored, sent and signed values do not change (docs/formats/bft.md).

use super::*;
use crate::bft::core::{Input, Wait};
use crate::bft::genesis::{Genesis, GenesisRecord};
use crate::bft::storage::journal::Entry;
use crate::bft::storage::recovery::RecoveryRecord;
use crate::bft::validation::signed_write;
use crate::bft_types::genesis::{GenesisMessage, GenesisParams};
use crate::bft_types::messages::{Message, Offer, OfferStatus, Status};
use crate::bft_types::vote::{Evidence, Proof, ProofKind};
use mareedb_ipc::wire::encode;
use mareedb_ipc::wire::stable::bft::Abstention;
use mareedb_ipc::wire::stable::command::unstamp;
use mareedb_ipc::wire::stable::log::EntryBody;
use mareedb_ipc::wire::stable::tamperlock::Head;
use mareedb_trust::hash::sha256;

/// Returns a short hash of a value's encoding, which is too long to list here.
fn fingerprint(value: &impl serde::Serialize) -> String {
    format!("{:016x}", u64::from_be_bytes(*sha256(&[&encode(value)]).first_chunk().unwrap()))
}

#[test]
fn encodings_are_stable() {
    let chain = Chain::new(7);
    let [vote, other] = [Some([7; 32]), None].map(|block| chain.vote(3, Step::Prevote, block));
    let bundle = chain.bundle(2, 1, &[write(2, "k")]);
    let certificate = chain.certificate([7; 32], &[1, 2, 3, 4, 5]);
    let changes = [
        Change::Add { facts: facts(8), public_key: public_key(8), replaces: Some(NodeId(1)) },
        Change::Promote(NodeId(8)),
        Change::Remove(NodeId(1)),
        Change::Guard { prefix: "a".into(), keys: vec![public_key(20)] },
        Change::Settings(settings()),
    ];
    let mut block = chain.block(vec![bundle.clone()]);
    (block.header.round, block.header.seals) = (1, true);
    block.header.evidence = Some(Box::new(Evidence(vote, other)));
    block.header.change =
        Some(Box::new(ApprovedChange { change: changes[4].clone(), approvals: certificate.precommits.clone() }));
    let logged = chain.tip.log(&chain.config, block.clone(), certificate.clone());
    let proof = Proof { kind: ProofKind::RoundReached, votes: vec![vote] };
    let offer =
        Offer { tip: logged.tip, config: chain.config.clone(), seal: Head { size: 3, root: [4; 32] }, bytes: 5 };
    let messages = [
        Message::Vote(vote),
        Message::Proposal(vote, Box::new(block.clone())),
        Message::Proof(proof.clone()),
        Message::Bundle(Box::new(bundle)),
        Message::Status(Status { height: 1, entries: 2, is_deciding: true, abstains: Some(Abstention::Behind) }),
        Message::Dissent(vec![other]),
        Message::HeightRequest(1),
        Message::Height(1, 2),
        Message::LastVoteRequest(3),
        Message::LastVote(3, Some(vote)),
        Message::Fetch(4),
        Message::Blocks(4, Some(vec![(block.clone(), certificate)])),
        Message::SnapshotRequest(5),
        Message::Snapshot(5, OfferStatus::Ready(RandomId(6), Box::new(offer))),
        Message::SealRequest,
        Message::Approval(Box::new(changes[1].clone()), vote.signature),
        Message::Removed,
    ];
    let inputs = [
        Input::Vote(vote),
        Input::Block { round: 1, id: [7; 32], is_valid: false },
        Input::Proof(proof),
        Input::Timeout(1, Wait::For(Step::Precommit)),
    ];
    let journal = (inputs.map(Entry::Input), Entry::Block(1, Box::new(block)));
    let params = GenesisParams { public_key: public_key(1), settings: settings(), time_ms: NOW_MS };
    let genesis = Some(Genesis { config: chain.config.clone(), time_ms: NOW_MS });
    let saved = GenesisRecord { params: params.clone(), genesis, signatures: [(NodeId(3), vote.signature)].into() };
    let genesis_messages = [
        GenesisMessage::Params(params, saved.signatures.clone()),
        GenesisMessage::Welcome(CLUSTER, chain.config.clone()),
    ]
    .map(|message| message.signed(&secret(1)));
    let fingerprints = [
        ("messages", fingerprint(&messages)),
        ("changes", fingerprint(&changes)),
        ("founding", fingerprint(&genesis_messages)),
        ("log", fingerprint(&logged.entries)),
        ("journal", fingerprint(&journal)),
        ("records", fingerprint(&(saved, RecoveryRecord::first(chain.config)))),
        ("signed write", fingerprint(&signed_write::text(CLUSTER, "once", &put("k"), NOW_MS).unwrap().as_bytes())),
    ];
    let fingerprints = fingerprints.map(|(name, fingerprint)| format!("{name} {fingerprint}"));
    assert_eq!(
        fingerprints,
        [
            "messages fa3a2d862a0dd34b",
            "changes 4438a6be8361a527",
            "founding d74178d888145d86",
            "log 8baf58b38c04c398",
            "journal fb24e68b6e029f51",
            "records 7feb24a3a65643a5",
            "signed write 5d30d49f4924ba4a"
        ]
    );
}

#[test]
fn level_4_encodings_are_stable() {
    let chain = Chain::new(7).raised();
    let limit = Message::Limit(crate::bft_types::messages::LimitReport { height: 2, limit_ms: 3 });
    let values = (Change::Raise(4), limit, chain.block(Vec::new()), chain.tip, chain.config);
    assert_eq!(mareedb_ipc::wire::decode(&encode(&values)).ok(), Some(values.clone()));
    assert_eq!(fingerprint(&values), "44265e6bdedc26f3");
}

/// Each member builds the first block independently, so it must be identical across releases.
#[test]
fn the_first_block_raises_to_level_3() {
    let logged = first_block(&Chain::new(7).config, NOW_MS);
    let EntryBody::Normal(payload) = &logged.entries[0].body else {
        panic!("the first entry is not a command");
    };
    assert_eq!(unstamp(payload).unwrap().1, Command::Raise { level: 3 });
}

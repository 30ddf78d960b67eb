//! Fuzzes the input that a Byzantine validator can send. The target signs the input with that validator's key.
//!
//! A valid block must produce entries that storaged can read (BFT-9). The engine must tolerate arbitrary input and sign
//! at most one vote per slot (BFT-1).

use super::{next, stream};
use bytes::Bytes;
use ed25519_dalek::SigningKey;
use mareedb_consensusd::bft::core::{Core, Input, Signer, Wait};
use mareedb_consensusd::bft::validation::ValidationContext;
use mareedb_consensusd::bft_types::block::{Block, Body, BundleHead, Header};
use mareedb_consensusd::bft_types::config::{ClusterConfig, Settings};
use mareedb_consensusd::bft_types::keys::{Keys, Signature};
use mareedb_consensusd::bft_types::messages::Message;
use mareedb_consensusd::bft_types::tip::{blocks_of, first_block};
use mareedb_consensusd::bft_types::vote::{Certificate, SignedVote, Slot, Step, Vote};
use mareedb_consensusd::members::{MemberRecord, NodeInfo, NodeState};
use mareedb_ipc::wire::stable::command::{Command, Op, Rules, SessionRef, Txn, encode_command, unstamp};
use mareedb_ipc::wire::stable::log::EntryBody;
use mareedb_ipc::wire::{NodeId, RandomId, decode, encode};
use mareedb_trust::signed_write::WriteSignature;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

const AUTHOR: NodeId = NodeId(1);
/// The validator whose engine receives the inputs.
const ME: NodeId = NodeId(3);

/// The configuration, and the keys of [`AUTHOR`].
static CLUSTER: LazyLock<(ClusterConfig, Keys)> = LazyLock::new(|| {
    let row = |node: u8| {
        let facts = NodeInfo {
            name: format!("node{node}"),
            incarnation: RandomId(node.into()),
            addr: format!("10.0.0.{node}:7001"),
            rest_addr: String::new(),
        };
        let public_key = SigningKey::from_bytes(&[node; 32]).verifying_key().to_bytes().to_vec().into();
        (NodeId(node.into()), MemberRecord { public_key, ..MemberRecord::new(facts, NodeState::Member) })
    };
    let rules = Rules {
        quota_bytes: 0,
        idempotency_keys_max: 9,
        idempotency_ttl_ms: 9_000,
        session_ttl_ms: 9_000,
        history_ms: 9_000,
    };
    let settings = Settings { rules, block_bytes: 1 << 16, page_items: 9, clock_offset_ms: 500 };
    let config = ClusterConfig {
        genesis: [1; 32],
        number: 0,
        raised_level: None,
        nodes: (1..=7).map(row).collect(),
        settings,
        guards: [("guarded".into(), vec![[2; 32]])].into(),
    };
    let keys = Keys::new(&config, Arc::new(SigningKey::from_bytes(&[1; 32])));
    (config, keys)
});

/// Runs the target. The first byte selects how the rest is interpreted: as a message, a block header with a bundle
/// body, engine inputs, or a client signature.
pub fn run(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    match selector % 4 {
        0 => {
            if let Ok(message) = decode::<Message>(bytes) {
                assert_eq!(decode::<Message>(&encode(&message)).ok(), Some(message));
            }
        }
        1 => propose(bytes),
        2 => vote(bytes),
        _ => match String::from_utf8_lossy(bytes).parse::<WriteSignature>() {
            Ok(signature) => assert_eq!(signature.to_string().parse().ok(), Some(signature)),
            Err(reason) => assert!(!reason.to_string().is_empty()),
        },
    }
}

fn propose(mut bytes: &[u8]) {
    let Some((header, commands)) = next::<(Header, u32)>(&mut bytes) else {
        return;
    };
    let (config, keys) = &*CLUSTER;
    let (tip, body) = (first_block(config, 0).tip, Body(Bytes::copy_from_slice(bytes)));
    let head = BundleHead {
        author: AUTHOR,
        number: 1,
        from_ms: header.time_ms,
        until_ms: header.time_ms,
        commands,
        body: body.hash(),
    };
    let header = Header { height: 2, parent: tip.hash(), bundles: vec![head.signed(keys)], ..header };
    let (block, validation) =
        (Block { header, bodies: vec![body] }, ValidationContext { cluster: RandomId(1), config, keys, tip: &tip });
    if validation.check_block(&block, |_, _| false).is_err() || validation.is_early(&block.header, 1 << 41) {
        return;
    }
    let entries = tip.log(config, block.clone(), Certificate::default()).entries;
    for entry in &entries {
        if let EntryBody::Normal(payload) = &entry.body {
            unstamp(payload).expect("BFT-9");
        }
    }
    assert_eq!(blocks_of(&entries), [(block, Certificate::default())]);
}

/// A signer that accepts every signature, except for votes attributed to [`ME`] that it did not sign.
#[derive(Default)]
struct TrustingSigner(BTreeMap<Slot, Vote>);

impl Signer for TrustingSigner {
    fn sign(&mut self, vote: Vote) -> SignedVote {
        assert_eq!(*self.0.entry(vote.slot).or_insert(vote), vote, "BFT-1");
        SignedVote { vote, signature: Signature::default() }
    }

    fn is_signed(&mut self, signed: &SignedVote) -> bool {
        signed.slot().validator != ME || self.0.get(&signed.slot()) == Some(&signed.vote)
    }
}

fn vote(mut bytes: &[u8]) {
    let (proposers, mut signer) = (CLUSTER.0.validators().collect::<Vec<_>>(), TrustingSigner::default());
    let mut core = Core::start((2, ME), &proposers, 250, Vec::new(), &mut signer, 0);
    let mut now = 0;
    while let Some(input) = next::<Input>(&mut bytes) {
        // Only timers that the engine has set can fire.
        let input = if matches!(input, Input::Timeout(..)) {
            now += 1_000;
            core.take_timeout(now)
        } else {
            Some(input)
        };
        if let Some(input) = input {
            core.feed(input, &mut signer, now);
        }
        if core.take_proposal_round().is_some() {
            core.propose([3; 32], &mut signer, now);
        }
        core.take_outputs();
    }
}

pub fn seeds() -> Vec<Vec<u8>> {
    let vote = |node, round, step, block| {
        let slot = Slot { height: 2, round, step, validator: NodeId(node) };
        SignedVote { vote: Vote { slot, block, valid_round: None }, signature: Signature::default() }
    };
    let round = |round: u32, id, precommitted| {
        let step = |step, block| [1, 2, 4, 5, 6].map(|node| Input::Vote(vote(node, round, step, block)));
        let proposal = [
            Input::Block { round, id, is_valid: true },
            Input::Vote(vote(u64::from(round) + 1, round, Step::Propose, Some(id))),
        ];
        let timeouts = [Wait::Progress, Wait::Progress].map(|wait| Input::Timeout(round, wait));
        stream(
            &[&proposal[..], &step(Step::Prevote, Some(id)), &step(Step::Precommit, precommitted), &timeouts].concat(),
        )
    };
    let session = RandomId(1 << 100).owned_by(AUTHOR);
    let txn = Txn { success: vec![Op::Put { key: "k".into(), value: "v".into() }], ..Txn::default() };
    let write =
        Command::Write { origin: SessionRef { session, sequence: 1, low_water: 1 }, epoch: 1, idempotency: None, txn };
    let commands = [Command::OpenSession { session, node: AUTHOR }, write].map(|it| encode_command(&it));
    let body = Body::of(commands.iter().map(|command| &command[..]));
    let header = Header { time_ms: 5_000, seals: true, ..Header::default() };
    let block = Block { header: header.clone(), bodies: vec![body.clone()] };
    let signature = WriteSignature { public_key: [2; 32], expires_unix_ms: 5, signature: [3; 64] };
    vec![
        [vec![0], encode(&Message::Proposal(vote(1, 0, Step::Propose, Some([7; 32])), Box::new(block.clone())))]
            .concat(),
        [vec![0], encode(&Message::Blocks(3, Some(vec![(block, Certificate::default())])))].concat(),
        [vec![1], encode(&(header, 2_u32)), body.0.to_vec()].concat(),
        [vec![2], round(0, [7; 32], None), round(1, [8; 32], Some([8; 32]))].concat(),
        format!("\x03{signature}").into(),
    ]
}

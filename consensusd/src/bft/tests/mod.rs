//! Component tests with real signatures. Complete validators are tested in `validator/tests.rs`, in the simulation and
//! in `tests/system/bft/mod.rs`.

mod blocks;
mod components;
mod format;
mod guards;
mod members;
mod mempool;
mod monotonic_time;
mod votes;

use super::validation::ValidationContext;
use crate::bft_types::block::{ApprovedChange, Block, Body, Bundle, BundleHead, Header};
use crate::bft_types::config::{Change, ClusterConfig, Settings};
use crate::bft_types::keys::Keys;
use crate::bft_types::messages::Offer;
use crate::bft_types::tip::{Tip, first_block};
use crate::bft_types::vote::{Certificate, Signatures, SignedVote, Slot, Step, Vote};
use crate::members::{MemberRecord, NodeInfo, NodeState, incarnation_of};
use bytes::Bytes;
use ed25519_dalek::SigningKey;
use mareedb_ipc::wire::stable::command::{Command, MONOTONIC_LEVEL, Op, Rules, SessionRef, Txn, encode_command};
use mareedb_ipc::wire::stable::tamperlock::Head;
use mareedb_ipc::wire::{NodeId, RandomId};
use mareedb_trust::hash::Hash;
use std::sync::Arc;

pub(super) const CLUSTER: RandomId = RandomId(9);
const NOW_MS: u64 = 1_000_000;

pub(super) fn secret(node: u64) -> Arc<SigningKey> {
    Arc::new(SigningKey::from_bytes(&[u8::try_from(node).unwrap(); 32]))
}

fn public_key(node: u64) -> [u8; 32] {
    secret(node).verifying_key().to_bytes()
}

fn facts(node: u64) -> NodeInfo {
    NodeInfo {
        name: format!("node{node}"),
        incarnation: incarnation_of(&public_key(node)),
        addr: format!("10.0.0.{node}:7001"),
        rest_addr: String::new(),
    }
}

fn settings() -> Settings {
    let rules = Rules {
        quota_bytes: 0,
        idempotency_keys_max: 100,
        idempotency_ttl_ms: 300_000,
        session_ttl_ms: 600_000,
        history_ms: 1_000,
    };
    Settings { rules, block_bytes: 1 << 20, page_items: 1_000, clock_offset_ms: 500 }
}

fn put(key: &'static str) -> Txn {
    Txn { success: vec![Op::Put { key: key.into(), value: "v".into() }], ..Txn::default() }
}

fn origin(node: u64) -> SessionRef {
    SessionRef { session: RandomId(1 << 100).owned_by(NodeId(node)), sequence: 1, low_water: 1 }
}

/// Returns a write command in a session of `node`.
fn write(node: u64, key: &'static str) -> Bytes {
    encode_command(&Command::Write { origin: origin(node), epoch: 1, idempotency: None, txn: put(key) })
}

/// The consensus state after the blocks decided so far.
#[derive(Clone)]
pub(super) struct Chain {
    pub(super) config: ClusterConfig,
    keys: Keys,
    pub(super) tip: Tip,
}

impl Chain {
    /// Creates a chain that contains only the first block.
    pub(super) fn new(validators: u64) -> Chain {
        let record = |node| MemberRecord {
            public_key: public_key(node).to_vec().into(),
            ..MemberRecord::new(facts(node), NodeState::Member)
        };
        let nodes = (1..=validators).map(|node| (NodeId(node), record(node))).collect();
        let config = ClusterConfig {
            genesis: [1; 32],
            number: 0,
            raised_level: None,
            nodes,
            settings: settings(),
            guards: [].into(),
        };
        Chain { keys: Keys::new(&config, secret(1)), tip: first_block(&config, NOW_MS).tip, config }
    }

    /// Decides the block that raises the level to 4.
    pub(super) fn raised(mut self) -> Chain {
        let mut block = self.block(Vec::new());
        let (change, approvals) = (Change::Raise(MONOTONIC_LEVEL), Signatures(Vec::new()));
        block.header.change = Some(Box::new(ApprovedChange { change, approvals }));
        self.decide(block);
        self
    }

    /// Returns an offer of an empty snapshot at the tip.
    pub(super) fn offer(&self) -> Offer {
        Offer { tip: self.tip.clone(), config: self.config.clone(), seal: Head { size: 0, root: [0; 32] }, bytes: 0 }
    }

    pub(super) fn keys_of(&self, node: u64) -> Keys {
        Keys::new(&self.config, secret(node))
    }

    fn validation_context(&self) -> ValidationContext<'_> {
        ValidationContext { cluster: CLUSTER, config: &self.config, keys: &self.keys, tip: &self.tip }
    }

    /// Returns the reason why `block` is invalid as the next block, or an empty string if it is valid.
    fn rejection(&self, block: &Block) -> String {
        self.validation_context()
            .check_block(block, |_, _| false)
            .err()
            .map(|reason| reason.to_string())
            .unwrap_or_default()
    }

    fn bundle(&self, author: u64, number: u64, commands: &[Bytes]) -> Bundle {
        let body = Body::of(commands.iter().map(|command| &command[..]));
        let commands = u32::try_from(commands.len()).unwrap();
        let head = BundleHead {
            author: NodeId(author),
            number,
            from_ms: NOW_MS,
            until_ms: NOW_MS + 2_000,
            commands,
            body: body.hash(),
        };
        Bundle { signed: head.signed(&self.keys_of(author)), body }
    }

    pub(super) fn block(&self, bundles: Vec<Bundle>) -> Block {
        let (bundles, bodies) = bundles.into_iter().map(|it| (it.signed, it.body)).unzip();
        let header = Header {
            height: self.tip.height + 1,
            parent: self.tip.hash(),
            time_ms: NOW_MS + 1,
            monotonic_ms: self.tip.monotonic_ms,
            bundles,
            ..Header::default()
        };
        Block { header, bodies }
    }

    /// Returns a vote in round 0 of the next height.
    fn vote(&self, node: u64, step: Step, block: Option<Hash>) -> SignedVote {
        let slot = Slot { height: self.tip.height + 1, round: 0, step, validator: NodeId(node) };
        Vote { slot, block, valid_round: None }.signed(&self.keys_of(node))
    }

    fn certificate(&self, block: Hash, nodes: &[u64]) -> Certificate {
        let precommit = |node: &u64| (NodeId(*node), self.vote(*node, Step::Precommit, Some(block)).signature);
        Certificate { round: 0, precommits: Signatures(nodes.iter().map(precommit).collect()) }
    }

    fn decide(&mut self, block: Block) {
        let logged = self.tip.log(&self.config, block, Certificate::default());
        self.tip = logged.tip;
        if let Some(config) = logged.config {
            self.keys = Keys::new(&config, secret(1));
            self.config = config;
        }
    }
}

//! Tests one validator with scripted messages, to cover interleavings that the simulation's Byzantine nodes do not
//! produce.

use super::*;
use crate::bft::storage::recovery::{RECOVERY_RECORD, RecoveryRecord};
use crate::bft::sync::snapshot_offers::Pinned;
use crate::bft::sync::snapshot_transfer::Download;
use crate::bft::tests::{CLUSTER, Chain, secret};
use crate::bft_types::block::{ApprovedChange, Block};
use crate::bft_types::config::Change;
use crate::bft_types::keys::Purpose;
use crate::bft_types::messages::{LimitReport, Offer, OfferStatus};
use crate::bft_types::vote::{Signatures, Slot, Vote};
use crate::clock::HybridClock;
use crate::gateway_replies::GatewayReplies;
use crate::storage::log_link::LogLink;
use mareedb_ipc::testing::NodeInProcess;
use mareedb_ipc::wire::storage::{FromStorage, StorageRequest, StorageResponse, ToStorage};
use mareedb_ipc::wire::{RandomId, decode};
use mareedb_ipc::{Channel, Outbox, Role};

/// One validator of a seven-node cluster, and its chain.
struct Fixture {
    validator: Validator,
    chain: Chain,
    /// The validators in proposer order. The last one is under test.
    nodes: Vec<NodeId>,
    node: NodeInProcess,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::on(Chain::new(7))
    }

    fn on(mut chain: Chain) -> Fixture {
        let node = NodeInProcess::small("{}");
        chain.config.settings.block_bytes = 16 << 10;
        chain.tip.config = chain.config.hash();
        let nodes = chain.tip.proposers(&chain.config);
        let mut consensus = node.attach(Role::Consensus);
        let to_client = consensus.sender(Role::Gateway, Channel::Client);
        let io = Io {
            cluster: CLUSTER,
            link: LogLink::new(consensus.sender(Role::Storage, Channel::Log(0)), Arc::default()),
            rpc: crate::testing::rpc(&node).0,
            replies: GatewayReplies::new([Outbox::for_sender(&to_client, || {})]),
            clock: Arc::new(HybridClock::new(500, 0)),
            wake: Arc::default(),
        };
        Fixture { validator: Fixture::start(&chain, nodes[6], io, Vec::new()), chain, nodes, node }
    }

    /// Starts a validator and completes its last-vote check.
    fn start(chain: &Chain, me: NodeId, io: Io, journal: Vec<Entry>) -> Validator {
        let (config, tip) = (chain.config.clone(), chain.tip.clone());
        let restored = Restored { me, config, tip, abstains_until: 0, first: 0, journal_last: None, journal };
        let mut validator = Validator::new(restored, secret(me.0), io, 250, 0);
        for node in chain.config.validators() {
            if let Some(number) = validator.last_vote_check.query_for(node) {
                validator.on_message(node, Message::LastVote(number, None), 0);
            }
        }
        validator.turn(0);
        assert_eq!(validator.abstention(), None);
        validator
    }

    fn restart(&mut self, journal: Vec<Entry>) {
        self.validator = Fixture::start(&self.chain, self.nodes[6], self.validator.io.clone(), journal);
    }

    /// Returns a distinct valid block for each `number`.
    fn block(&self, number: u64) -> Block {
        let mut block = self.chain.block(Vec::new());
        block.header.time_ms += number;
        block
    }

    /// Returns a block with the first configuration change, approved by a quorum.
    fn block_with(&self, change: Change) -> Block {
        let approve = |node| (NodeId(node), self.chain.keys_of(node).sign(Purpose::Approval, &(0_u64, &change)));
        let approvals = Signatures((1..=5).map(approve).collect());
        let mut block = self.block(1);
        block.header.change = Some(Box::new(ApprovedChange { change, approvals }));
        block
    }

    /// Proposes a block, and returns whether the validator votes for it.
    fn votes_for(&mut self, block: &Block) -> bool {
        self.deliver(0..1, 0, Step::Propose, block);
        self.validator.history.contains(&self.vote(6, 0, Step::Prevote, block).vote)
    }

    /// Returns a vote of `nodes[at]`. A proposal after round 0 re-proposes a block from round 0.
    fn vote(&self, at: usize, round: u32, step: Step, block: &Block) -> SignedVote {
        let (validator, height) = (self.nodes[at], block.header.height);
        let valid_round = (step == Step::Propose && round > 0).then_some(0);
        let slot = Slot { height, round, step, validator };
        Vote { slot, block: Some(block.header.id()), valid_round }.signed(&self.chain.keys_of(validator.0))
    }

    /// Delivers the votes of the nodes at `indexes` to the validator.
    fn deliver(&mut self, indexes: std::ops::Range<usize>, round: u32, step: Step, block: &Block) {
        for at in indexes {
            let signed = self.vote(at, round, step, block);
            let message = match step {
                Step::Propose => Message::Proposal(signed, Box::new(block.clone())),
                _ => Message::Vote(signed),
            };
            self.validator.on_message(self.nodes[at], message, 0);
            self.validator.turn(0);
        }
    }
}

/// BFT-1, BFT-2: the engine stores two blocks per round. A third one, sent by a Byzantine proposer after a restart, can
/// still be decided in a later round.
#[tokio::test]
async fn the_third_block_of_a_round_is_decided_when_it_is_proposed_again() {
    let mut fixture = Fixture::new();
    let [first, second, third] = [1, 2, 3].map(|number| fixture.block(number));
    let vote = |at, step, block| Entry::Input(Input::Vote(fixture.vote(at, 0, step, block)));
    let journal = vec![
        Entry::Block(0, Box::new(first.clone())),
        vote(0, Step::Propose, &first),
        vote(6, Step::Prevote, &first),
        Entry::Block(0, Box::new(second.clone())),
        vote(0, Step::Propose, &second),
    ];
    fixture.restart(journal);
    fixture.deliver(0..1, 0, Step::Propose, &third);
    fixture.deliver(1..4, 1, Step::Prevote, &third);
    fixture.deliver(1..2, 1, Step::Propose, &third);
    fixture.deliver(0..5, 1, Step::Precommit, &third);
    assert_eq!(fixture.validator.tip().block, third.header.id());
}

/// BFT-22, BFT-23
#[tokio::test]
async fn a_block_gets_no_vote_if_it_counts_too_much_time_or_too_little() {
    for (counted_ms, restarted, gets_vote) in [(0, 0, false), (5_000, 0, true), (15_000, 0, false), (0, 3, true)] {
        let mut fixture = Fixture::on(Chain::new(7).raised());
        let (parent_ms, height) = (fixture.chain.tip.clock_ms(), fixture.chain.tip.height);
        // The height starts five seconds after its parent.
        fixture.validator.monotonic.raise_to(parent_ms + 5_000, crate::rt::now());
        fixture.validator.height = None;
        fixture.validator.start_height();
        for node in &fixture.nodes[..restarted] {
            fixture.validator.on_message(*node, Message::Limit(LimitReport { height, limit_ms: parent_ms }), 0);
        }
        let mut block = fixture.block(1);
        block.header.monotonic_ms = Some(parent_ms + counted_ms);
        assert_eq!(fixture.votes_for(&block), gets_vote, "{counted_ms} ms, {restarted} restarted");
    }
}

/// MEM-6
#[tokio::test]
async fn approved_level_gets_no_vote_unless_all_members_support_it() {
    for common_level in [3, 4] {
        let mut fixture = Fixture::new();
        fixture.validator.host_state.common_level = common_level;
        assert_eq!(fixture.votes_for(&fixture.block_with(Change::Raise(4))), common_level == 4);
    }
}

/// BFT-4
#[tokio::test]
async fn validator_stops_voting_after_seeing_its_clones_proposal() {
    let mut fixture = Fixture::new();
    let mut block = fixture.block(1);
    block.header.round = 6;
    let honest = Vote { valid_round: None, ..fixture.vote(6, 6, Step::Propose, &block).vote };
    for (signer, abstention) in [(0, None), (6, Some(Abstention::Cloned))] {
        let signed = honest.signed(&fixture.chain.keys_of(fixture.nodes[signer].0));
        fixture.validator.on_message(fixture.nodes[1], Message::Proposal(signed, Box::new(block.clone())), 0);
        assert_eq!(fixture.validator.abstention(), abstention);
    }
    let block = fixture.block(2);
    fixture.deliver(0..1, 0, Step::Propose, &block);
    assert!(!fixture.validator.history.contains(&fixture.vote(6, 0, Step::Prevote, &block).vote));
    assert_eq!(fixture.validator.read_height(), None, "reads must not rely on a cloned validator");
}

/// BFT-20: otherwise the Byzantine nodes of several configurations could add up to f + 1.
#[tokio::test]
async fn removal_notices_reset_on_configuration_change() {
    let mut fixture = Fixture::new();
    let report_removal = |fixture: &mut Fixture, indexes: std::ops::Range<usize>| {
        for at in indexes {
            fixture.validator.on_message(fixture.nodes[at], Message::Removed, 0);
        }
        fixture.validator.is_removed()
    };
    assert!(!report_removal(&mut fixture, 0..2));
    let change = Change::Guard { prefix: "a".into(), keys: vec![secret(9).verifying_key().to_bytes()] };
    let block = fixture.block_with(change);
    fixture.deliver(0..1, 0, Step::Propose, &block);
    fixture.deliver(0..5, 0, Step::Precommit, &block);
    assert_eq!(fixture.validator.config().number, 1);
    assert!(!report_removal(&mut fixture, 2..4));
    assert!(report_removal(&mut fixture, 4..5));
}

/// BFT-16: the log is purged up to the end of the snapshot, which may be the end of the last block.
#[tokio::test]
async fn the_tip_is_saved_before_a_rebuild() {
    let mut fixture = Fixture::new();
    let block = fixture.block(1);
    fixture.deliver(0..1, 0, Step::Propose, &block);
    fixture.deliver(0..5, 0, Step::Precommit, &block);
    let (validator, mut storage) = (&mut fixture.validator, fixture.node.attach(Role::Storage));
    let tip = validator.tip.clone();
    let offer = Offer { tip: tip.clone(), ..fixture.chain.offer() };
    let download = Download { from: fixture.nodes[0], install: RandomId(1), offer, bytes: 0.into() };
    validator.transfer.download = Some(Arc::new(download));
    validator.host_state.needs_rebuild = true;
    validator.snapshot_received(Ok(()));
    let mut ring = storage.receiver(Role::Consensus, Channel::Log(0));
    let mut saved = Vec::new();
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
        match ring.try_recv().unwrap().map(|(message, _)| message) {
            Some(ToStorage::SaveNodeRecord { record }) if record.name == RECOVERY_RECORD => {
                saved = decode::<RecoveryRecord>(&record.value).unwrap().tips;
            }
            Some(ToStorage::Request { body: StorageRequest::FinishRebuild { .. }, .. }) => {
                return assert_eq!(saved, [tip]);
            }
            Some(ToStorage::Request { request, .. }) => {
                let body = StorageResponse::Failed { message: "nothing is applied here".into() };
                validator.io.link.receive(FromStorage::Response { request, body });
            }
            _ => {}
        }
    }
    panic!("no rebuild was requested");
}

/// BFT-14, BFT-24
#[tokio::test]
async fn a_members_pause_delays_the_root_but_not_the_pin() {
    let mut fixture = Fixture::new();
    let (member, config) = (fixture.nodes[0], &fixture.chain.config);
    let (offers, storage) = (&mut fixture.validator.offers, &fixture.validator.storage);
    let pin = |offers: &mut Offers, height: u64, now: u64| {
        let tip = Tip { height, ..fixture.chain.tip.clone() };
        assert_eq!(offers.on_request(member, height, &tip, now), None, "BFT-24: height {height} is not pinned");
        assert!(offers.pin((&tip, config), storage, now).is_some());
        let pinned = Box::new(Pinned { snapshot: RandomId(height.into()), tip, config: config.clone() });
        assert_eq!(offers.on_prepared(member, Prepared::Pinned(Some(pinned)), now), None);
    };
    pin(offers, 1, 0);
    assert!(offers.hash(0).is_some());
    // The computation is abandoned after 4 s, so the pause lasts until 12 s.
    pin(offers, 2, 4_000);
    pin(offers, 3, 8_000);
    assert!(offers.hash(11_999).is_none());
    assert!(offers.hash(12_000).is_some());
    assert_eq!(offers.on_prepared(member, Prepared::Hashed(RandomId(1), None), 12_000), None);
    let offer = Box::new(fixture.chain.offer());
    let status = offers.on_prepared(member, Prepared::Hashed(RandomId(3), Some(offer.clone())), 13_000);
    assert_eq!(status, Some((3, OfferStatus::Ready(RandomId(3), offer))));
    pin(offers, 4, 13_000);
    assert!(offers.hash(14_999).is_none());
}

/// BFT-24
#[tokio::test]
async fn successive_transfers_use_different_senders() {
    let mut fixture = Fixture::new();
    let Validator { transfer, config, io, me, .. } = &mut fixture.validator;
    let mut senders = BTreeSet::new();
    for _ in 0..3 {
        assert_eq!(transfer.next_request(1, false, config, 1_000), Some(1));
        for node in &fixture.nodes[..3] {
            transfer.on_offer(*node, 1, OfferStatus::Ready(RandomId(1), Box::new(fixture.chain.offer())), 1_000);
        }
        assert!(transfer.start(*me, config, io).is_some());
        senders.insert(transfer.download.as_ref().unwrap().from);
        transfer.end();
    }
    assert_eq!(senders.len(), 3);
}

/// BFT-24
#[test]
fn a_full_log_still_retains_the_blocks_after_a_recent_snapshot() {
    // An offer whose blocks are gone, a Byzantine node's claim, and an honest member's snapshot.
    let needed = [50, 100, 800];
    assert_eq!(commit::oldest_retained(needed.into_iter(), 100..1_000, false), Some(100));
    assert_eq!(commit::oldest_retained(needed.into_iter(), 100..1_000, true), Some(800));
    assert_eq!(commit::oldest_retained([549].into_iter(), 100..1_000, true), None, "the log must shrink by half");
}

/// Returns a fixture, and a block that requests a seal `after_ms` after the last one.
fn with_seal_block(after_ms: u64) -> (Fixture, Block) {
    let mut chain = Chain::new(7);
    chain.tip.sealed_ms = chain.tip.time_ms;
    let fixture = Fixture::on(chain);
    let mut block = fixture.block(after_ms);
    block.header.seals = true;
    (fixture, block)
}

/// BFT-24
#[tokio::test]
async fn a_seal_waits_for_that_of_a_joining_member_but_not_forever() {
    for (is_joiner_sealing, after_ms, gets_vote) in [(false, 2_000, true), (true, 2_000, false), (true, 600_000, true)]
    {
        let (mut fixture, block) = with_seal_block(after_ms);
        fixture.validator.host_state.is_joiner_sealing = is_joiner_sealing;
        assert_eq!(fixture.votes_for(&block), gets_vote, "{is_joiner_sealing} {after_ms}");
    }
}

#[tokio::test]
async fn a_sealing_validator_defers_a_new_seal_but_not_one_that_is_proposed_again() {
    let (mut fixture, block) = with_seal_block(2_000);
    fixture.validator.host_state.is_sealing = true;
    assert!(!fixture.votes_for(&block));
    fixture.deliver(1..4, 1, Step::Prevote, &block);
    fixture.deliver(1..2, 1, Step::Propose, &block);
    fixture.deliver(0..5, 1, Step::Precommit, &block);
    assert_eq!(fixture.validator.tip().block, block.header.id());
}

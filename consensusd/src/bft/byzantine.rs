//! Byzantine behaviour for the simulation and the system tests. It is not compiled into the released server.
//!
//! A Byzantine node is an honest validator whose outgoing messages are intercepted. The interceptor has the node's key
//! and returns the messages to send instead. Forged commands write to [`FORGED_KEY`], so that tests can detect them.

use super::io::To;
use super::validation::ValidationContext;
use crate::bft_types::block::{Block, Body, Bundle, BundleHead, Header, SignedBundleHead};
use crate::bft_types::keys::Signature;
use crate::bft_types::messages::{Message, OfferStatus, Status};
use crate::bft_types::tip::Tip;
use crate::bft_types::vote::{Certificate, Signatures, SignedVote, Slot, Step, Vote};
use crate::messages::tamperlock::ChainResponse;
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{Command, IdempotencyKey, Op, SessionRef, Txn, encode_command};
use mareedb_ipc::wire::stable::log::SnapshotChunk;
use mareedb_ipc::wire::{NodeId, RandomId, decode_record};
use mareedb_trust::hash::Hash;
use std::collections::VecDeque;

/// The key that a Byzantine node writes in the name of other nodes. It must never exist.
pub const FORGED_KEY: &str = "invented";
/// The key that a Byzantine node writes in its own name, as any client could.
const SQUATTED_KEY: &str = "squatted";
/// Maximum number of observed bundles, and of old votes, that a Byzantine node retains.
const OBSERVED_MAX: usize = 16;
/// Number of messages of each kind that a flood adds to every status message.
const FLOOD: u64 = 40;

/// A kind of Byzantine behaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Misbehaviour {
    /// Sends status messages and nothing else.
    Silent,
    /// Equivocates: sends conflicting proposals and votes to different nodes.
    Twice,
    /// Sends its blocks and votes to only some of the nodes.
    Withhold,
    /// Forges commit certificates, snapshots, and other nodes' bundles and proposals.
    Forge,
    /// Proposes blocks with times far in the future.
    Future,
    /// Proposes blocks with commands that cannot be decoded.
    Garbage,
    /// Uses the next sequence numbers of other nodes' sessions.
    Hijack,
    /// Uses other nodes' idempotency keys first, for different requests.
    Squat,
    /// Includes old bundles in its blocks and replays old votes.
    Replay,
    /// Floods its peers with bundles, requests, and votes for distant rounds and heights.
    Flood,
    /// Reports to readers that no block has been decided.
    Behind,
    /// Claims heights that no node has reached.
    Ahead,
}

impl Misbehaviour {
    /// All kinds of misbehaviour.
    pub const ALL: [Misbehaviour; 12] = [
        Misbehaviour::Silent,
        Misbehaviour::Twice,
        Misbehaviour::Withhold,
        Misbehaviour::Forge,
        Misbehaviour::Future,
        Misbehaviour::Garbage,
        Misbehaviour::Hijack,
        Misbehaviour::Squat,
        Misbehaviour::Replay,
        Misbehaviour::Flood,
        Misbehaviour::Behind,
        Misbehaviour::Ahead,
    ];

    /// Parses the lower-case name of a variant.
    pub fn from_name(name: &str) -> Option<Misbehaviour> {
        Misbehaviour::ALL.into_iter().find(|misbehaviour| format!("{misbehaviour:?}").to_lowercase() == name)
    }
}

/// The state of a Byzantine node.
pub(super) struct ByzantineNode {
    pub(super) misbehaviour: Misbehaviour,
    me: NodeId,
    observed: VecDeque<Bundle>,
    /// The first bundles that this node observed, retained for replay.
    old: Vec<Bundle>,
    old_votes: VecDeque<SignedVote>,
    /// The ids of the last honest block and of the block that was proposed instead.
    swapped: Option<(Hash, Hash)>,
    has_misbehaved: bool,
}

fn put(key: &'static str) -> Txn {
    let put = Op::Put { key: key.into(), value: "by a liar".into() };
    Txn { success: vec![put], ..Txn::default() }
}

/// Applies a misbehaviour to a response. [`Misbehaviour::Forge`] adds an entry to a snapshot chunk.
pub fn respond(misbehaviour: Option<Misbehaviour>, mut response: ChainResponse) -> ChainResponse {
    if let (Some(Misbehaviour::Forge), ChainResponse::Chunk(chunk)) = (misbehaviour, &mut response) {
        forge_chunk(chunk);
    }
    response
}

fn forge_chunk(chunk: &mut SnapshotChunk) {
    // The expiry record of an idempotency key is covered by the seal but not by the digest, so only the root reveals
    // the forgery.
    let forged = Bytes::from([&b"e"[..], &[0xff; 8], FORGED_KEY.as_bytes()].concat());
    let at = chunk.entries.partition_point(|(key, _)| *key < forged);
    if at > 0 && at < chunk.entries.len() {
        chunk.entries.insert(at, (forged, Bytes::new()));
    }
}

impl ByzantineNode {
    pub(super) fn new(misbehaviour: Misbehaviour, me: NodeId) -> ByzantineNode {
        ByzantineNode {
            misbehaviour,
            me,
            observed: VecDeque::new(),
            old: Vec::new(),
            old_votes: VecDeque::new(),
            swapped: None,
            has_misbehaved: false,
        }
    }

    /// Records a message from another node for later misuse.
    pub(super) fn observe(&mut self, message: &Message) {
        let Message::Bundle(bundle) = message else {
            return;
        };
        if self.old.len() < OBSERVED_MAX {
            self.old.push((**bundle).clone());
        }
        self.observed.push_back((**bundle).clone());
        if self.observed.len() > OBSERVED_MAX {
            self.observed.pop_front();
        }
    }

    /// Returns the messages to send instead of `message`. Logs the first deviation, so that a test can confirm that one
    /// occurred.
    pub(super) fn intercept(&mut self, to: To, message: Message, context: ValidationContext<'_>) -> Vec<(To, Message)> {
        let honest = (!self.has_misbehaved).then(|| (to, message.clone()));
        let sent = self.misbehave(to, message, context);
        let is_withheld =
            sent.len() + 1 < context.config.members().count() && sent.iter().all(|(to, _)| *to != To::All);
        if honest.is_some_and(|(to, honest)| {
            sent.is_empty() || to == To::All && is_withheld || sent.iter().any(|(_, sent)| *sent != honest)
        }) {
            self.has_misbehaved = true;
            tracing::warn!(misbehaviour = ?self.misbehaviour, "this node has sent its first Byzantine message");
        }
        sent
    }

    fn misbehave(&mut self, to: To, message: Message, context: ValidationContext<'_>) -> Vec<(To, Message)> {
        let me = self.me;
        let others = context.config.members().filter(|node| *node != me && (to == To::All || to == To::One(*node)));
        let tip = context.tip;
        match (self.misbehaviour, message) {
            (Misbehaviour::Silent, message @ Message::Status(_)) => vec![(to, message)],
            (Misbehaviour::Silent, _) | (Misbehaviour::Withhold, Message::Blocks(..)) => Vec::new(),
            (Misbehaviour::Twice, message @ (Message::Vote(_) | Message::Proposal(..))) => {
                let other = self.conflicting(&message, context);
                let is_deceived = |node: NodeId| (node.0 + tip.height).is_multiple_of(2);
                others
                    .map(|node| (To::One(node), if is_deceived(node) { other.clone() } else { message.clone() }))
                    .collect()
            }
            (Misbehaviour::Withhold, message @ (Message::Vote(_) | Message::Proposal(..) | Message::Bundle(_))) => {
                let mut recipients: Vec<NodeId> = others.collect();
                let count = recipients.len();
                recipients.rotate_left(usize::try_from(tip.height % count.max(1) as u64).unwrap_or(0));
                recipients.truncate(context.config.quorum() - 1 - usize::from(tip.height.is_multiple_of(3)));
                recipients.into_iter().map(|node| (To::One(node), message.clone())).collect()
            }
            (Misbehaviour::Forge, Message::Vote(signed))
                if signed.slot().step == Step::Precommit && self.for_swapped(signed.vote).is_none() =>
            {
                let forged =
                    (0..2).flat_map(|offset| ByzantineNode::impersonate_next_proposer(signed, offset, context));
                [(to, Message::Vote(signed))].into_iter().chain(forged).collect()
            }
            (Misbehaviour::Forge, Message::Status(status)) => {
                vec![(to, Message::Status(Status { height: status.height + 1, ..status }))]
            }
            (Misbehaviour::Forge, Message::Blocks(from, Some(blocks))) => {
                vec![(to, Message::Blocks(from, Some(self.forge_blocks(blocks, context))))]
            }
            (Misbehaviour::Behind, Message::Height(number, _)) => vec![(to, Message::Height(number, 0))],
            (Misbehaviour::Behind, Message::Blocks(from, _)) => vec![(to, Message::Blocks(from, None))],
            (Misbehaviour::Behind, Message::LastVote(number, _)) => {
                vec![(to, Message::LastVote(number, None))]
            }
            (Misbehaviour::Behind, Message::Snapshot(height, _)) => {
                vec![(to, Message::Snapshot(height, OfferStatus::Hashing))]
            }
            (Misbehaviour::Ahead, Message::Height(number, _)) => {
                vec![(to, Message::Height(number, u64::MAX))]
            }
            (Misbehaviour::Ahead, Message::Status(status)) => {
                vec![(to, Message::Status(Status { height: u64::MAX, entries: u64::MAX, ..status }))]
            }
            (Misbehaviour::Ahead, Message::Snapshot(height, OfferStatus::Ready(handle, mut offer))) => {
                offer.tip.time_ms = u64::MAX;
                vec![(to, Message::Snapshot(height, OfferStatus::Ready(handle, offer)))]
            }
            (Misbehaviour::Flood, message @ Message::Status(_)) => {
                self.flood(context).chain([message]).map(|it| (to, it)).collect()
            }
            (Misbehaviour::Replay, Message::Vote(signed)) => {
                self.old_votes.push_back(signed);
                let old = (self.old_votes.len() > OBSERVED_MAX).then(|| self.old_votes.pop_front()).flatten();
                [signed].into_iter().chain(old).map(|it| (to, Message::Vote(it))).collect()
            }
            (_, Message::Proposal(signed, block))
                if signed.slot().validator == self.me && signed.vote.valid_round.is_none() =>
            {
                let block = self.corrupt_block(*block, context);
                vec![(to, self.proposal_of(signed, block, context))]
            }
            (_, Message::Vote(signed)) => {
                vec![(
                    to,
                    Message::Vote(self.for_swapped(signed.vote).map_or(signed, |vote| vote.signed(context.keys))),
                )]
            }
            (_, message) => vec![(to, message)],
        }
    }

    fn proposal_of(&mut self, honest: SignedVote, block: Block, context: ValidationContext<'_>) -> Message {
        let id = block.header.id();
        self.swapped = honest.vote.block.zip(Some(id));
        Message::Proposal(Vote { block: Some(id), ..honest.vote }.signed(context.keys), Box::new(block))
    }

    /// Forges a proposal in the name of the next height's proposer, and addresses it to that proposer.
    fn impersonate_next_proposer(
        signed: SignedVote,
        time_ms: u64,
        context: ValidationContext<'_>,
    ) -> Option<(To, Message)> {
        let height = signed.slot().height + 1;
        let validator = *Tip { height: height - 1, ..context.tip.clone() }.proposers(context.config).first()?;
        let block = Block { header: Header { height, time_ms, ..Header::default() }, bodies: Vec::new() };
        let vote = Vote {
            slot: Slot { height, round: 0, step: Step::Propose, validator },
            block: Some(block.header.id()),
            valid_round: None,
        };
        Some((To::One(validator), Message::Proposal(vote.signed(context.keys), Box::new(block))))
    }

    /// Converts a vote for the honest block into a vote for the block that was proposed instead.
    fn for_swapped(&self, vote: Vote) -> Option<Vote> {
        let (_, other) = self.swapped.filter(|(honest, _)| vote.block == Some(*honest))?;
        Some(Vote { block: Some(other), ..vote })
    }

    /// Returns a conflicting message: a proposal of another valid block, or a vote for another value.
    fn conflicting(&mut self, message: &Message, context: ValidationContext<'_>) -> Message {
        match message {
            Message::Proposal(signed, block) if signed.slot().validator == self.me => {
                let mut block = (**block).clone();
                block.header.time_ms += 1;
                self.proposal_of(*signed, block, context)
            }
            Message::Vote(SignedVote { vote, .. }) => {
                let other = Vote { block: vote.block.xor(Some([7; 32])), ..*vote };
                Message::Vote(self.for_swapped(*vote).unwrap_or(other).signed(context.keys))
            }
            other => other.clone(),
        }
    }

    /// Builds a bundle in the name of `author`, signed with the Byzantine node's key.
    fn bundle(author: NodeId, number: u64, time_ms: u64, commands: &[Bytes], context: ValidationContext<'_>) -> Bundle {
        let body = Body::of(commands.iter().map(|command| &command[..]));
        let commands = u32::try_from(commands.len()).expect("the command count fits in u32");
        let head = BundleHead {
            author,
            number,
            from_ms: time_ms,
            until_ms: time_ms.saturating_add(2_000),
            commands,
            body: body.hash(),
        };
        Bundle { signed: head.signed(context.keys), body }
    }

    /// Returns commands that open a session for `node` and write in it.
    fn write_as(node: NodeId, idempotency: Option<IdempotencyKey>, txn: Txn) -> Vec<Bytes> {
        let session = RandomId::generate().owned_by(node);
        let origin = SessionRef { session, sequence: 1, low_water: 1 };
        let commands = [Command::OpenSession { session, node }, Command::Write { origin, epoch: 1, idempotency, txn }];
        commands.iter().map(encode_command).collect()
    }

    /// Returns the identities of the observed writes, starting with the newest bundle.
    fn writes(&self) -> impl Iterator<Item = (SessionRef, Option<IdempotencyKey>)> {
        let commands = self.observed.iter().rev().flat_map(|bundle| bundle.body.commands().flatten());
        commands.filter_map(|command| match decode_record(&command) {
            Ok(Command::Write { origin, idempotency, .. }) => Some((origin, idempotency)),
            _ => None,
        })
    }

    /// Applies the misbehaviour to this node's own block.
    fn corrupt_block(&self, mut block: Block, context: ValidationContext<'_>) -> Block {
        let (me, time_ms) = (self.me, block.header.time_ms);
        let victim = context.config.validators().find(|node| *node != me).unwrap_or(me);
        let (author, commands) = match self.misbehaviour {
            Misbehaviour::Future => {
                let mut header = Header { bundles: Vec::new(), ..block.header };
                match context.tip.monotonic_ms.filter(|_| header.height.is_multiple_of(2)) {
                    Some(parent_ms) => header.monotonic_ms = Some(parent_ms + crate::bft_types::tip::ELAPSED_MS_MAX),
                    None => header.time_ms += 3_600_000,
                }
                return Block { header, bodies: Vec::new() };
            }
            Misbehaviour::Replay => {
                for old in self
                    .old
                    .iter()
                    .filter(|old| old.signed.head.number <= context.tip.last_bundle_number(old.signed.head.author))
                    .take(2)
                {
                    block.header.bundles.push(old.signed);
                    block.bodies.push(old.body.clone());
                }
                return block;
            }
            Misbehaviour::Forge => (victim, ByzantineNode::write_as(victim, None, put(FORGED_KEY))),
            Misbehaviour::Garbage => (me, vec![Bytes::from_static(b"\x01 no command")]),
            Misbehaviour::Hijack => {
                let next = |(origin, _): (SessionRef, _)| SessionRef { sequence: origin.sequence + 1, ..origin };
                let write = |origin| {
                    encode_command(&Command::Write { origin, epoch: 1, idempotency: None, txn: put(FORGED_KEY) })
                };
                (me, self.writes().map(next).map(write).take(4).collect())
            }
            Misbehaviour::Squat => {
                let keys = self.writes().filter_map(|(_, key)| key).take(4);
                (me, keys.flat_map(|key| ByzantineNode::write_as(me, Some(key), put(SQUATTED_KEY))).collect())
            }
            _ => (me, Vec::new()),
        };
        if commands.is_empty() {
            return block;
        }
        let bundle =
            ByzantineNode::bundle(author, context.tip.last_bundle_number(author) + 1, time_ms, &commands, context);
        let others = block.bundles().filter(|(signed, _)| signed.head.author != author);
        let all =
            [(bundle.signed, bundle.body)].into_iter().chain(others.map(|(signed, body)| (*signed, body.clone())));
        let (bundles, bodies): (Vec<SignedBundleHead>, Vec<Body>) = all.unzip();
        Block { header: Header { bundles, ..block.header }, bodies }
    }

    /// Replaces `blocks` with a forgery of the first one. Its certificate has this node's precommit and fake precommits
    /// of the other validators.
    fn forge_blocks(
        &self,
        mut blocks: Vec<(Block, Certificate)>,
        context: ValidationContext<'_>,
    ) -> Vec<(Block, Certificate)> {
        blocks.truncate(1);
        for (block, certificate) in &mut blocks {
            *block = self.corrupt_block(block.clone(), context);
            let slot = Slot {
                height: block.header.height,
                round: certificate.round,
                step: Step::Precommit,
                validator: self.me,
            };
            let own = Vote { slot, block: Some(block.header.id()), valid_round: None }.signed(context.keys);
            let signature = |node| (node, if node == self.me { own.signature } else { Signature::default() });
            certificate.precommits = Signatures(context.config.validators().map(signature).collect());
        }
        blocks
    }

    /// Returns messages that are correctly signed but useless.
    fn flood(&self, context: ValidationContext<'_>) -> impl Iterator<Item = Message> {
        let (me, tip) = (self.me, context.tip);
        (1..=FLOOD).flat_map(move |offset| {
            let vote = |height, round| {
                let slot = Slot { height, round, step: Step::Prevote, validator: me };
                Message::Vote(Vote { slot, block: None, valid_round: None }.signed(context.keys))
            };
            // The bundle expires before any proposer can include it.
            let open = encode_command(&Command::OpenSession { session: RandomId(0).owned_by(me), node: me });
            let mut bundle =
                ByzantineNode::bundle(me, tip.last_bundle_number(me) + 1_000 + offset, tip.time_ms, &[open], context);
            bundle.signed = BundleHead { from_ms: tip.time_ms + 1, until_ms: tip.time_ms, ..bundle.signed.head }
                .signed(context.keys);
            let far_round = u32::try_from(1_000 * offset).unwrap_or(u32::MAX);
            let requests = (offset == 1).then(|| {
                [
                    Message::Fetch(tip.entries.saturating_sub(1)),
                    Message::HeightRequest(offset),
                    Message::SnapshotRequest(tip.height),
                ]
            });
            [vote(tip.height + 1, far_round), vote(tip.height + 1_000 * offset, 0), Message::Bundle(Box::new(bundle))]
                .into_iter()
                .chain(requests.into_iter().flatten())
        })
    }
}

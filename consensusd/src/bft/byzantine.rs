//! Liars, for the simulation and for tests of real nodes. The server has none of this.
//!
//! A liar is an honest validator with this between it and its links: it gets each message that would leave, and the node's key, and returns what
//! is sent instead. What its commands write begins with [`INVENTED`], so that a test can look for it.

use super::io::To;
use super::validation::Judge;
use crate::bft_types::block::{Block, Body, Bundle, BundleHead, Header, SignedBundleHead};
use crate::bft_types::keys::Signature;
use crate::bft_types::messages::{Message, Offered, Status};
use crate::bft_types::tip::Tip;
use crate::bft_types::vote::{Certificate, Signatures, SignedVote, Slot, Step, Vote};
use crate::messages::tamperlock::ChainResponse;
use bytes::Bytes;
use mareedb_ipc::wire::lasting::command::{Command, IdempotencyKey, Op, SessionRef, Txn, encode_command};
use mareedb_ipc::wire::lasting::log::SnapshotChunk;
use mareedb_ipc::wire::{NodeId, RandomId, decode_record};
use mareedb_trust::hash::Hash;
use std::collections::VecDeque;

/// The key that a liar writes in the name of others. It must never be there.
pub const INVENTED: &str = "invented";
/// The key that it writes in its own name, as any client could.
const SQUATTED: &str = "squatted";
/// Bundles of others that it remembers.
const OVERHEARD_MAX: usize = 16;
/// Messages of each kind that a flood adds to a status.
const FLOOD: u64 = 40;

/// A way to lie.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// It says that it is well, and nothing else.
    Silent,
    /// It proposes and votes one thing to some, and another one to the others.
    Twice,
    /// It shows its blocks and votes to a few only.
    Withhold,
    /// It forges bundles and proposals of others, certificates and snapshots.
    Forge,
    /// Its blocks are from the far future.
    Future,
    /// Its blocks have commands that cannot be decoded.
    Garbage,
    /// It uses the next numbers of others' sessions.
    Hijack,
    /// It uses others' idempotency keys first, for other requests.
    Squat,
    /// It puts old bundles into its blocks, and sends old votes again.
    Replay,
    /// It floods the others with votes of far rounds and heights, bundles and requests.
    Flood,
    /// It tells readers that nothing is decided.
    Behind,
    /// It claims heights that nobody has.
    Ahead,
}

impl Lie {
    /// All ways.
    pub const ALL: [Lie; 12] = [
        Lie::Silent,
        Lie::Twice,
        Lie::Withhold,
        Lie::Forge,
        Lie::Future,
        Lie::Garbage,
        Lie::Hijack,
        Lie::Squat,
        Lie::Replay,
        Lie::Flood,
        Lie::Behind,
        Lie::Ahead,
    ];

    /// The way of this name, in small letters.
    pub fn named(name: &str) -> Option<Lie> {
        Lie::ALL.into_iter().find(|lie| format!("{lie:?}").to_lowercase() == name)
    }
}

/// The memory of a liar.
pub(super) struct Liar {
    pub(super) lie: Lie,
    me: NodeId,
    overheard: VecDeque<Bundle>,
    /// The first bundles that it has overheard.
    old: Vec<Bundle>,
    old_votes: VecDeque<SignedVote>,
    /// Its last honest block, and the one that it has proposed in its place.
    swapped: Option<(Hash, Hash)>,
    has_lied: bool,
}

fn put(key: &'static str) -> Txn {
    let put = Op::Put { key: key.into(), value: "by a liar".into() };
    Txn { success: vec![put], ..Txn::default() }
}

/// What a node that lies in this way responds to a request: a forger adds a pair to a part of a snapshot.
pub fn respond(lie: Option<Lie>, mut response: ChainResponse) -> ChainResponse {
    if let (Some(Lie::Forge), ChainResponse::Part(chunk)) = (lie, &mut response) {
        forge_part(chunk);
    }
    response
}

fn forge_part(chunk: &mut SnapshotChunk) {
    // The expiry of an idempotency key is sealed and in no digest, so that only the root shows it.
    let forged = Bytes::from([&b"e"[..], &[0xff; 8], INVENTED.as_bytes()].concat());
    let at = chunk.entries.partition_point(|(key, _)| *key < forged);
    if at > 0 && at < chunk.entries.len() {
        chunk.entries.insert(at, (forged, Bytes::new()));
    }
}

impl Liar {
    pub(super) fn new(lie: Lie, me: NodeId) -> Liar {
        Liar {
            lie,
            me,
            overheard: VecDeque::new(),
            old: Vec::new(),
            old_votes: VecDeque::new(),
            swapped: None,
            has_lied: false,
        }
    }

    /// Notes what another node has sent.
    pub(super) fn overhear(&mut self, message: &Message) {
        let Message::Bundle(bundle) = message else {
            return;
        };
        if self.old.len() < OVERHEARD_MAX {
            self.old.push((**bundle).clone());
        }
        self.overheard.push_back((**bundle).clone());
        if self.overheard.len() > OVERHEARD_MAX {
            self.overheard.pop_front();
        }
    }

    /// What is sent in the place of a message. Its first lie is logged, so that a test knows that there was one.
    pub(super) fn instead_of(&mut self, to: To, message: Message, judge: Judge<'_>) -> Vec<(To, Message)> {
        let honest = (!self.has_lied).then(|| (to, message.clone()));
        let sent = self.lies_for(to, message, judge);
        let is_withheld = sent.len() + 1 < judge.config.members().count() && sent.iter().all(|(to, _)| *to != To::All);
        if honest.is_some_and(|(to, honest)| {
            sent.is_empty() || to == To::All && is_withheld || sent.iter().any(|(_, sent)| *sent != honest)
        }) {
            self.has_lied = true;
            tracing::warn!(lie = ?self.lie, "this node has sent its first lie");
        }
        sent
    }

    fn lies_for(&mut self, to: To, message: Message, judge: Judge<'_>) -> Vec<(To, Message)> {
        let me = self.me;
        let others = judge.config.members().filter(|node| *node != me && (to == To::All || to == To::One(*node)));
        let tip = judge.tip;
        match (self.lie, message) {
            (Lie::Silent, message @ Message::Status(_)) => vec![(to, message)],
            (Lie::Silent, _) | (Lie::Withhold, Message::Blocks(..)) => Vec::new(),
            (Lie::Twice, message @ (Message::Vote(_) | Message::Proposal(..))) => {
                let other = self.contrary(&message, judge);
                let is_deceived = |node: NodeId| (node.0 + tip.height).is_multiple_of(2);
                others
                    .map(|node| (To::One(node), if is_deceived(node) { other.clone() } else { message.clone() }))
                    .collect()
            }
            (Lie::Withhold, message @ (Message::Vote(_) | Message::Proposal(..) | Message::Bundle(_))) => {
                let mut few: Vec<NodeId> = others.collect();
                let count = few.len();
                few.rotate_left(usize::try_from(tip.height % count.max(1) as u64).unwrap_or(0));
                few.truncate(judge.config.quorum() - 1 - usize::from(tip.height.is_multiple_of(3)));
                few.into_iter().map(|node| (To::One(node), message.clone())).collect()
            }
            (Lie::Forge, Message::Vote(signed))
                if signed.slot().step == Step::Precommit && self.for_swapped(signed.vote).is_none() =>
            {
                let forged = (0..2).flat_map(|more| Liar::in_the_name_of_the_next(signed, more, judge));
                [(to, Message::Vote(signed))].into_iter().chain(forged).collect()
            }
            (Lie::Forge, Message::Status(status)) => {
                vec![(to, Message::Status(Status { height: status.height + 1, ..status }))]
            }
            (Lie::Forge, Message::Blocks(from, Some(blocks))) => {
                vec![(to, Message::Blocks(from, Some(self.forged(blocks, judge))))]
            }
            (Lie::Behind, Message::Height(number, _)) => vec![(to, Message::Height(number, 0))],
            (Lie::Behind, Message::Blocks(from, _)) => vec![(to, Message::Blocks(from, None))],
            (Lie::Behind, Message::LastVote(number, _)) => {
                vec![(to, Message::LastVote(number, None))]
            }
            (Lie::Behind, Message::Snapshot(height, _)) => {
                vec![(to, Message::Snapshot(height, Offered::Hashing))]
            }
            (Lie::Ahead, Message::Height(number, _)) => {
                vec![(to, Message::Height(number, u64::MAX))]
            }
            (Lie::Ahead, Message::Status(status)) => {
                vec![(to, Message::Status(Status { height: u64::MAX, entries: u64::MAX, ..status }))]
            }
            (Lie::Ahead, Message::Snapshot(height, Offered::Ready(handle, mut offer))) => {
                offer.tip.time_ms = u64::MAX;
                vec![(to, Message::Snapshot(height, Offered::Ready(handle, offer)))]
            }
            (Lie::Flood, message @ Message::Status(_)) => {
                self.flood(judge).chain([message]).map(|it| (to, it)).collect()
            }
            (Lie::Replay, Message::Vote(signed)) => {
                self.old_votes.push_back(signed);
                let old = (self.old_votes.len() > OVERHEARD_MAX).then(|| self.old_votes.pop_front()).flatten();
                [signed].into_iter().chain(old).map(|it| (to, Message::Vote(it))).collect()
            }
            (_, Message::Proposal(signed, block))
                if signed.slot().validator == self.me && signed.vote.valid_round.is_none() =>
            {
                let block = self.spoiled(*block, judge);
                vec![(to, self.proposal_of(signed, block, judge))]
            }
            (_, Message::Vote(signed)) => {
                vec![(to, Message::Vote(self.for_swapped(signed.vote).map_or(signed, |vote| vote.signed(judge.keys))))]
            }
            (_, message) => vec![(to, message)],
        }
    }

    fn proposal_of(&mut self, honest: SignedVote, block: Block, judge: Judge<'_>) -> Message {
        let id = block.header.id();
        self.swapped = honest.vote.block.zip(Some(id));
        Message::Proposal(Vote { block: Some(id), ..honest.vote }.signed(judge.keys), Box::new(block))
    }

    /// A proposal for the height after this vote, sent to who proposes there in that one's own name.
    fn in_the_name_of_the_next(signed: SignedVote, time_ms: u64, judge: Judge<'_>) -> Option<(To, Message)> {
        let height = signed.slot().height + 1;
        let validator = *Tip { height: height - 1, ..judge.tip.clone() }.proposers(judge.config).first()?;
        let block = Block { header: Header { height, time_ms, ..Header::default() }, bodies: Vec::new() };
        let vote = Vote {
            slot: Slot { height, round: 0, step: Step::Propose, validator },
            block: Some(block.header.id()),
            valid_round: None,
        };
        Some((To::One(validator), Message::Proposal(vote.signed(judge.keys), Box::new(block))))
    }

    /// The same vote for the block that it has proposed in the place of the honest one.
    fn for_swapped(&self, vote: Vote) -> Option<Vote> {
        let (_, other) = self.swapped.filter(|(honest, _)| vote.block == Some(*honest))?;
        Some(Vote { block: Some(other), ..vote })
    }

    /// A proposal of another valid block, or a vote for something else.
    fn contrary(&mut self, message: &Message, judge: Judge<'_>) -> Message {
        match message {
            Message::Proposal(signed, block) if signed.slot().validator == self.me => {
                let mut block = (**block).clone();
                block.header.time_ms += 1;
                self.proposal_of(*signed, block, judge)
            }
            Message::Vote(SignedVote { vote, .. }) => {
                let other = Vote { block: vote.block.xor(Some([7; 32])), ..*vote };
                Message::Vote(self.for_swapped(*vote).unwrap_or(other).signed(judge.keys))
            }
            other => other.clone(),
        }
    }

    /// A bundle in the name of an author, signed with the liar's key.
    fn bundle(author: NodeId, number: u64, time_ms: u64, commands: &[Bytes], judge: Judge<'_>) -> Bundle {
        let body = Body::of(commands.iter().map(|command| &command[..]));
        let commands = u32::try_from(commands.len()).expect("a few");
        let head = BundleHead {
            author,
            number,
            from_ms: time_ms,
            until_ms: time_ms.saturating_add(2_000),
            commands,
            body: body.hash(),
        };
        Bundle { signed: head.signed(judge.keys), body }
    }

    /// Commands that open a session of a node, and write in it.
    fn write_as(node: NodeId, idempotency: Option<IdempotencyKey>, txn: Txn) -> Vec<Bytes> {
        let session = RandomId::draw().owned_by(node);
        let origin = SessionRef { session, sequence: 1, low_water: 1 };
        let commands = [Command::OpenSession { session, node }, Command::Write { origin, epoch: 1, idempotency, txn }];
        commands.iter().map(encode_command).collect()
    }

    /// The identities of the writes that it has overheard, the last one first.
    fn writes(&self) -> impl Iterator<Item = (SessionRef, Option<IdempotencyKey>)> {
        let commands = self.overheard.iter().rev().flat_map(|bundle| bundle.body.commands().flatten());
        commands.filter_map(|command| match decode_record(&command) {
            Ok(Command::Write { origin, idempotency, .. }) => Some((origin, idempotency)),
            _ => None,
        })
    }

    /// Its own block with the lie in it.
    fn spoiled(&self, mut block: Block, judge: Judge<'_>) -> Block {
        let (me, time_ms) = (self.me, block.header.time_ms);
        let victim = judge.config.validators().find(|node| *node != me).unwrap_or(me);
        let (author, commands) = match self.lie {
            Lie::Future => {
                let mut header = Header { bundles: Vec::new(), ..block.header };
                match judge.tip.monotonic_ms.filter(|_| header.height.is_multiple_of(2)) {
                    Some(parent_ms) => header.monotonic_ms = Some(parent_ms + crate::bft_types::tip::ELAPSED_MS_MAX),
                    None => header.time_ms += 3_600_000,
                }
                return Block { header, bodies: Vec::new() };
            }
            Lie::Replay => {
                for old in self
                    .old
                    .iter()
                    .filter(|old| old.signed.head.number <= judge.tip.number_of(old.signed.head.author))
                    .take(2)
                {
                    block.header.bundles.push(old.signed);
                    block.bodies.push(old.body.clone());
                }
                return block;
            }
            Lie::Forge => (victim, Liar::write_as(victim, None, put(INVENTED))),
            Lie::Garbage => (me, vec![Bytes::from_static(b"\x01 no command")]),
            Lie::Hijack => {
                let next = |(origin, _): (SessionRef, _)| SessionRef { sequence: origin.sequence + 1, ..origin };
                let write = |origin| {
                    encode_command(&Command::Write { origin, epoch: 1, idempotency: None, txn: put(INVENTED) })
                };
                (me, self.writes().map(next).map(write).take(4).collect())
            }
            Lie::Squat => {
                let keys = self.writes().filter_map(|(_, key)| key).take(4);
                (me, keys.flat_map(|key| Liar::write_as(me, Some(key), put(SQUATTED))).collect())
            }
            _ => (me, Vec::new()),
        };
        if commands.is_empty() {
            return block;
        }
        let bundle = Liar::bundle(author, judge.tip.number_of(author) + 1, time_ms, &commands, judge);
        let others = block.bundles().filter(|(signed, _)| signed.head.author != author);
        let all =
            [(bundle.signed, bundle.body)].into_iter().chain(others.map(|(signed, body)| (*signed, body.clone())));
        let (bundles, bodies): (Vec<SignedBundleHead>, Vec<Body>) = all.unzip();
        Block { header: Header { bundles, ..block.header }, bodies }
    }

    /// In the place of the first of these blocks one that it has made up, with its own precommit and invented ones of others.
    fn forged(&self, mut blocks: Vec<(Block, Certificate)>, judge: Judge<'_>) -> Vec<(Block, Certificate)> {
        blocks.truncate(1);
        for (block, certificate) in &mut blocks {
            *block = self.spoiled(block.clone(), judge);
            let slot = Slot {
                height: block.header.height,
                round: certificate.round,
                step: Step::Precommit,
                validator: self.me,
            };
            let own = Vote { slot, block: Some(block.header.id()), valid_round: None }.signed(judge.keys);
            let signature = |node| (node, if node == self.me { own.signature } else { Signature::default() });
            certificate.precommits = Signatures(judge.config.validators().map(signature).collect());
        }
        blocks
    }

    /// Messages that are all signed rightly, and of no use.
    fn flood(&self, judge: Judge<'_>) -> impl Iterator<Item = Message> {
        let (me, tip) = (self.me, judge.tip);
        (1..=FLOOD).flat_map(move |more| {
            let vote = |height, round| {
                let slot = Slot { height, round, step: Step::Prevote, validator: me };
                Message::Vote(Vote { slot, block: None, valid_round: None }.signed(judge.keys))
            };
            // Its time is over before any proposer takes it.
            let open = encode_command(&Command::OpenSession { session: RandomId(0).owned_by(me), node: me });
            let mut bundle = Liar::bundle(me, tip.number_of(me) + 1_000 + more, tip.time_ms, &[open], judge);
            bundle.signed =
                BundleHead { from_ms: tip.time_ms + 1, until_ms: tip.time_ms, ..bundle.signed.head }.signed(judge.keys);
            let far_round = u32::try_from(1_000 * more).unwrap_or(u32::MAX);
            let seldom = (more == 1).then(|| {
                [
                    Message::Fetch(tip.entries.saturating_sub(1)),
                    Message::AskHeight(more),
                    Message::WantSnapshot(tip.height),
                ]
            });
            [vote(tip.height + 1, far_round), vote(tip.height + 1_000 * more, 0), Message::Bundle(Box::new(bundle))]
                .into_iter()
                .chain(seldom.into_iter().flatten())
        })
    }
}

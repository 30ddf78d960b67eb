//! This node's validator. It handles messages, calls and timers without blocking. Work that must wait runs in a task,
//! which reports back with an event.
//!
//! `dispatch.rs` routes messages, `bundles.rs` gathers commands, `abstain.rs` determines whether this node may vote,
//! `height.rs` decides the next block, `commit.rs` logs it, `catch_up.rs` fetches missed blocks, and `view.rs` reports
//! the status.

mod abstain;
mod bundles;
mod catch_up;
mod commit;
mod config_changes;
mod dispatch;
mod height;
#[cfg(test)]
mod tests;
mod time;
mod view;

use super::approvals::Approvals;
use super::attest::Attester;
use super::core::Input;
use super::future_messages::FutureMessages;
use super::io::{GROUP, Io, To};
use super::last_vote_check::LastVoteCheck;
use super::mempool::author::Author;
use super::mempool::pool::Pool;
use super::monotonic_time::MonotonicClock;
use super::peers::Peers;
use super::read_index::{Reader, Reads};
use super::stats::VoteStats;
use super::storage::Storage;
use super::storage::journal::{Entry, Journal};
use super::storage::recovery::Restored;
use super::sync::block_fetch::BlockFetcher;
use super::sync::snapshot_offers::{Offers, Prepared};
use super::sync::snapshot_transfer::Transfer;
use super::validation::ValidationContext;
use super::vote_history::VoteHistory;
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::keys::Keys;
use crate::bft_types::link_keys::LinkKeys;
use crate::bft_types::messages::Message;
use crate::bft_types::tip::Tip;
use crate::bft_types::vote::{SignedVote, Step};
use crate::gateway_replies::Call;
use crate::group::{Backlog, Group, GroupMember, Proposal};
use crate::tasks::Tasks;
use commit::Retention;
use ed25519_dalek::SigningKey;
use height::Height;
use mareedb_ipc::wire::stable::bft::Abstention;
use mareedb_ipc::wire::stable::command::{Command, encode_command};
use mareedb_ipc::wire::stable::forwarded::ConsensusError;
use mareedb_ipc::wire::stable::log::LogEntry;
use mareedb_ipc::wire::stable::stage::Stage;
use mareedb_ipc::wire::{LogPosition, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Interval at which timers are checked.
const TICK_MS: u64 = 10;
/// Maximum time that commands wait for the precommit with which their bundle is sent.
const BUNDLE_WAIT_MS: u64 = 25;
/// Maximum number of calls that wait for a seal.
const SEAL_CALLS_MAX: usize = 64;

/// The node state that the main loop provides to the validator.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostState {
    /// Whether storaged is computing a seal.
    pub is_sealing: bool,
    /// Whether a joining member is computing a seal, which it needs in order to become a validator.
    pub is_joiner_sealing: bool,
    /// Whether the replica is quarantined.
    pub is_quarantined: bool,
    /// Whether the replica should be rebuilt from a snapshot now.
    pub needs_rebuild: bool,
    /// Whether the log is too large to retain entries for lagging members.
    pub is_log_full: bool,
    /// The fraction of its entries that the log may retain under its size limit, in thousandths.
    pub log_share: u64,
    /// The median round-trip time to the other members. Byzantine nodes cannot push it beyond that of an honest member.
    pub round_trip_ms: u64,
    /// Whether this node's clock is far behind the majority's.
    pub is_clock_behind: bool,
    /// The highest format level supported by all members that have reported theirs.
    pub common_level: u32,
}

/// The result of a task.
enum Event {
    /// Log entries read for a lagging member, starting at the given index.
    Read(NodeId, u64, Vec<LogEntry>),
    Prepared(NodeId, Prepared),
    Received(Result<(), String>),
    /// The result of installing a snapshot, and whether the snapshot is ahead of the log.
    Installed(Result<(), String>, bool),
    /// The last entry that may be purged.
    Purgeable(Option<LogPosition>),
}

/// The state of this node in BFT mode. Times are milliseconds of the main loop's clock.
pub struct Validator {
    me: NodeId,
    io: Io,
    /// The base propose timeout of round 0, excluding network delays.
    propose_ms: u64,
    now: u64,
    host_state: HostState,
    config: ClusterConfig,
    keys: Keys,
    tip: Tip,
    /// When the tip was reached.
    tip_at: u64,
    /// The height after the tip, while this node is deciding it.
    height: Option<Box<Height>>,
    /// The journal entries found at startup for the height after the tip, until they are replayed.
    restored: Vec<Entry>,
    /// The highest height at which this node has precommitted a block.
    precommitted: u64,
    /// The first height at which this process has voted.
    first_voted: Option<u64>,
    /// BFT-4: whether another process has signed with this node's key.
    is_cloned: bool,
    /// Whether a snapshot is about to replace the log, which accepts no blocks in the meantime.
    is_installing: bool,
    /// Whether f + 1 validators have reported this node's removal. Until then, they may need its last votes and blocks.
    is_removed: bool,
    /// Whether a member has requested a seal.
    is_seal_requested: bool,
    seal_calls: Vec<Call>,
    /// Members for whom entries are being read.
    serving: BTreeSet<NodeId>,
    /// Validators that have reported this node's removal.
    removed_by: BTreeSet<NodeId>,
    tick_at: u64,
    status_at: u64,
    report_limit_at: u64,
    monotonic: MonotonicClock,
    storage: Storage,
    journal: Journal,
    tasks: Tasks<Event>,
    history: VoteHistory,
    last_vote_check: LastVoteCheck,
    future_messages: FutureMessages,
    pool: Pool,
    author: Author,
    reads: Reads,
    peers: Peers,
    fetch: BlockFetcher,
    offers: Offers,
    transfer: Transfer,
    approvals: Approvals,
    retention: Retention,
    stats: VoteStats,
    #[cfg(any(feature = "faults", feature = "simulation"))]
    byzantine: Option<super::byzantine::ByzantineNode>,
}

impl Validator {
    /// Creates a validator from its restored state. It votes once the last-vote check has completed (BFT-3).
    pub fn new(restored: Restored, secret: Arc<SigningKey>, io: Io, propose_ms: u64, now: u64) -> Validator {
        let Restored { me, config, tip, .. } = restored;
        let mut validator = Validator {
            me,
            propose_ms,
            now,
            host_state: HostState::default(),
            keys: Keys::new(&config, secret),
            tip_at: now,
            height: None,
            restored: Vec::new(),
            precommitted: 0,
            first_voted: None,
            is_cloned: false,
            is_installing: false,
            is_removed: false,
            is_seal_requested: false,
            seal_calls: Vec::new(),
            serving: BTreeSet::new(),
            removed_by: BTreeSet::new(),
            tick_at: 0,
            status_at: 0,
            report_limit_at: 0,
            monotonic: MonotonicClock::new(&tip, crate::rt::now()),
            storage: Storage::start(&io),
            journal: Journal::new(restored.journal_last, io.link.message_max() / 2),
            tasks: Tasks::new(io.wake.clone()),
            history: VoteHistory::default(),
            last_vote_check: LastVoteCheck::new(me, restored.abstains_until),
            future_messages: FutureMessages::default(),
            pool: Pool::default(),
            author: Author::new(me, io.replies.clone()),
            reads: Reads::new(),
            peers: Peers::default(),
            fetch: BlockFetcher::default(),
            offers: Offers::new(io.link.clone()),
            transfer: Transfer::default(),
            approvals: Approvals::default(),
            retention: Retention::new(restored.first),
            stats: VoteStats::default(),
            #[cfg(any(feature = "faults", feature = "simulation"))]
            byzantine: None,
            config,
            tip,
            io,
        };
        // Load the votes before responding to any peer, because last-vote checks and reads depend on them.
        for entry in &restored.journal {
            match entry {
                Entry::Input(Input::Vote(signed)) => validator.record_vote(*signed),
                Entry::Input(Input::Proof(proof)) => {
                    proof.votes.iter().for_each(|signed| validator.record_vote(*signed))
                }
                // The others may be locked on this block, which was within the limit before the restart.
                Entry::Block(_, block) => validator.monotonic.raise_to(block.header.clock_ms(), crate::rt::now()),
                Entry::Input(_) => {}
            }
        }
        validator.restored = restored.journal;
        validator.io.rpc.set_link_keys(LinkKeys::new(me, &validator.keys));
        validator.apply_again();
        validator
    }

    /// Records a verified vote that is in the journal or is being added to it.
    fn record_vote(&mut self, signed: SignedVote) {
        let slot = signed.slot();
        self.history.insert_verified(signed, &self.keys);
        self.stats.record_vote(slot.validator, slot.height, self.tip.height);
        if slot.validator != self.me {
            self.peers.entry(slot.validator).record_vote(signed);
        } else if slot.step == Step::Precommit && signed.vote.block.is_some() {
            self.precommitted = slot.height;
        }
    }

    /// Returns the configuration for the next block.
    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// Returns the consensus state after the last block.
    pub fn tip(&self) -> &Tip {
        &self.tip
    }

    /// Returns whether this node was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        self.is_removed
    }

    /// Returns the highest buffer usage of any one node, as a percentage of the per-node limit (BFT-14).
    pub fn buffer_usage_percent(&self) -> usize {
        let bundles = |node| self.pool.bundles().filter(|it| it.signed.head.author == node).count();
        let bundles = self.config.members().map(bundles).max().unwrap_or(0);
        (100 * bundles / super::mempool::pool::AUTHOR_BUNDLES_MAX)
            .max(100 * self.future_messages.longest() / super::future_messages::MESSAGES_MAX)
    }

    /// Returns the injected Byzantine behaviour, if any.
    #[cfg(any(feature = "faults", feature = "simulation"))]
    pub fn misbehaviour(&self) -> Option<super::byzantine::Misbehaviour> {
        self.byzantine.as_ref().map(|byzantine| byzantine.misbehaviour)
    }

    /// Sets or clears the injected Byzantine behaviour.
    #[cfg(any(feature = "faults", feature = "simulation"))]
    pub fn set_misbehaviour(&mut self, misbehaviour: Option<super::byzantine::Misbehaviour>) {
        if self.misbehaviour() != misbehaviour {
            tracing::warn!(?misbehaviour, "changed the Byzantine behaviour injected for testing");
            self.byzantine =
                misbehaviour.map(|misbehaviour| super::byzantine::ByzantineNode::new(misbehaviour, self.me));
        }
    }

    fn validation_context(&self) -> ValidationContext<'_> {
        ValidationContext { cluster: self.io.cluster, config: &self.config, keys: &self.keys, tip: &self.tip }
    }

    /// Requests a block with a seal from all members.
    pub fn request_seal(&mut self) {
        self.is_seal_requested = true;
        self.send(To::All, Message::SealRequest);
    }

    /// Returns a handle for attested reads.
    pub fn attester(&self) -> Attester {
        Attester {
            me: self.me,
            keys: self.keys.clone(),
            validators: self.config.validators().collect(),
            io: self.io.clone(),
        }
    }

    /// Updates the node state that the main loop provides.
    pub fn set_host_state(&mut self, host_state: HostState) {
        self.host_state = host_state;
    }

    /// Returns a read index that covers all writes acknowledged before this call (LIN-1).
    pub fn confirmed_index(&mut self) -> impl Future<Output = Result<u64, ConsensusError>> + use<> {
        let (reply, index) = oneshot::channel();
        self.read(Box::new(|index| drop(reply.send(index))));
        async move { index.await.unwrap_or(Err(ConsensusError::NotReady)) }
    }

    fn read(&mut self, reader: Reader) {
        if self.is_removed || !self.has_quorum() {
            return reader(Err(ConsensusError::NoQuorum));
        }
        self.reads.add(reader);
    }

    /// Performs all pending work. Must be called in every iteration of the main loop, after the messages are handled.
    pub fn turn(&mut self, now: u64) {
        self.now = now;
        while let Some(event) = self.tasks.next() {
            self.handle_event(event);
        }
        if self.is_removed {
            return self.author.abandon_pending();
        }
        while let Some((to, message)) = self.journal.release(&self.storage) {
            // A bundle sent with the precommit reaches the next proposer just in time, and includes every command
            // received so far.
            if matches!(message, Message::Vote(signed) if signed.slot().step == Step::Precommit) {
                self.send_bundle();
            }
            self.send(to, message);
        }
        if now >= self.tick_at {
            self.tick_at = now + TICK_MS;
            self.tick();
        }
        if self.author.waiting_since().is_some_and(|since| self.height.is_none() || now >= since + BUNDLE_WAIT_MS) {
            self.send_bundle();
        }
        self.drive_height();
        self.journal.flush(&mut self.storage);
        while let Some(number) = self.reads.next_query(&self.config, now) {
            if let Some(height) = self.read_height() {
                self.reads.on_response(self.me, number, height);
            }
            self.send(To::All, Message::HeightRequest(number));
        }
        self.reads.serve(&self.config, &self.tip, now);
        if now >= self.status_at {
            self.send_status();
        }
    }

    fn tick(&mut self) {
        self.pool.advance(&self.tip, self.now);
        for bundle in self.author.tick(self.now) {
            // The configuration may have changed since the bundle was built. Proposing an invalid bundle would mark the
            // proposer as faulty.
            if self.validation_context().check_bundle(&bundle.signed, &bundle.body).is_ok() {
                self.offer_bundle(bundle);
            }
        }
        if !self.seal_calls.is_empty() && self.now >= self.status_at {
            self.request_seal();
        }
        self.send_approvals();
        self.report_limit();
        self.tick_height();
        self.catch_up();
        self.purge_log();
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Read(node, from, entries) => self.blocks_read(node, from, &entries),
            Event::Prepared(node, prepared) => {
                if let Some((height, status)) = self.offers.on_prepared(node, prepared, self.now) {
                    self.send(To::One(node), Message::Snapshot(height, status));
                }
            }
            Event::Received(result) => self.snapshot_received(result),
            Event::Installed(result, is_ahead) => self.snapshot_installed(result, is_ahead),
            Event::Purgeable(upto) => self.purge_upto(upto),
        }
    }
}

impl Group for Validator {
    fn propose(&mut self, proposals: Vec<Proposal>) {
        let rejection = if self.abstention() == Some(Abstention::Joining) || self.is_far_behind() || self.is_removed {
            Some(ConsensusError::NotReady)
        } else {
            (!self.has_quorum()).then_some(ConsensusError::NoQuorum)
        };
        let seal = encode_command(&Command::Seal);
        for proposal in proposals {
            if let Some(reason) = &rejection {
                self.io.replies.proposed(proposal.call, Err(reason.clone()));
            } else if proposal.command != seal {
                self.author.add(proposal, self.now);
            } else if self.seal_calls.len() < SEAL_CALLS_MAX {
                self.seal_calls.push(proposal.call);
                self.request_seal();
            } else {
                self.io.replies.proposed(proposal.call, Err(ConsensusError::Overloaded));
            }
        }
    }

    fn read_index(&mut self, call: Call) {
        let replies = self.io.replies.clone();

        self.read(Box::new(move |index| replies.read_index(call, index)));
    }

    fn members(&self) -> Vec<GroupMember> {
        let member =
            |node| GroupMember { node, name: self.config.name(node), is_voter: self.config.is_validator(node) };
        self.config.members().map(member).collect()
    }

    fn backlogs(&self) -> Vec<Backlog> {
        // A height without commands may have been started by a Byzantine node, and keeps no client waiting.
        let is_deciding = self.height.is_some() && !self.pool.is_empty();
        let undecided = is_deciding.then_some(Backlog { group: GROUP, stage: Stage::Commit, done: self.tip.height });
        let [applied, decided] = [self.storage.applied(), self.tip.last()].map(|at| at.map(|at| at.index));
        undecided.into_iter().chain(Backlog::in_log(GROUP, Stage::Apply, applied, decided)).collect()
    }

    fn apply_again(&self) {
        if let Some(last) = self.tip.last() {
            self.storage.apply(last, Vec::new());
        }
    }
}

//! Reports the validator's status: quorum, participation, faults and evidence.

use super::Validator;
use crate::bft::core::{Wait, timeout_ms};
use crate::bft::io::GROUP;
use crate::bft_types::config::Change;
use crate::bft_types::vote::Step;
use crate::members::InitialCluster;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use mareedb_ipc::wire::bft::{BftView, EvidenceView, PendingChange, ValidatorView, ValidatorVotes, Votes};
use mareedb_ipc::wire::stable::bft::Abstention;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::view::{GroupView, LocalReplica};
use mareedb_ipc::wire::{NodeId, encode};

/// A round is stalled once it has lasted twice its propose timeout plus this time.
const STALL_MS: u64 = 1_000;
/// Number of consecutive missed heights after which a validator is shown as not voting, regardless of its own status.
const MISSED_IN_A_ROW: usize = 3;
/// A validator that misses heights but has voted within this time is only slow, and still counts as voting.
const SLOW_MS: u64 = 1_000;

impl Validator {
    /// Returns whether the current round has waited too long for votes.
    fn is_stalled(&self) -> bool {
        self.height.as_ref().is_some_and(|height| {
            let (round, since) = height.round;
            self.now > since + 2 * timeout_ms(self.propose_ms(), round, Wait::For(Step::Propose)) + STALL_MS
        })
    }

    /// Returns the reason why this node does not vote, or does not vote in time.
    pub(super) fn reported_abstention(&self) -> Option<Abstention> {
        self.abstention()
            .or((self.missing_ring_bytes() > 0).then_some(Abstention::SmallRings))
            .or(self.is_far_behind().then_some(Abstention::Behind))
            .or(self.host_state.is_clock_behind.then_some(Abstention::ClockBehind))
    }

    /// Returns a validator's self-reported abstention, or `Err` if it is muted or has no fresh status.
    fn abstention_of(&self, node: NodeId) -> Result<Option<Abstention>, ()> {
        if node == self.me {
            return Ok(self.reported_abstention());
        }
        let peer = self.peers.get(node).filter(|peer| !peer.is_muted(self.now));
        peer.and_then(|peer| peer.status(self.now)).map(|status| status.abstains).ok_or(())
    }

    /// BFT-17: returns whether blocks can be decided, as far as this node knows. If not, the node rejects requests and
    /// reports the missing validators.
    pub(super) fn has_quorum(&self) -> bool {
        let voting = self.config.validators().filter(|node| self.abstention_of(*node) == Ok(None));
        voting.count() >= self.config.quorum() && (!self.is_stalled() || self.is_far_behind())
    }

    /// Returns whether this node can serve clients.
    pub fn is_ready(&self) -> bool {
        self.has_quorum() && self.has_data() && !self.is_far_behind()
    }

    /// Returns whether this node is a validator and has applied its log.
    pub fn has_data(&self) -> bool {
        self.config.is_validator(self.me) && self.storage.applied().is_some()
    }

    /// Returns whether `node` has voted in `step` of the current round.
    fn has_voted(&self, node: NodeId, step: Step) -> bool {
        let round = self.height.as_ref().map(|height| height.round.0);
        let mut votes = round.into_iter().flat_map(|round| self.history.of_round(self.tip.height + 1, round));
        votes.any(|signed| (signed.slot().validator, signed.slot().step) == (node, step))
    }

    fn is_voting(&self, node: NodeId) -> bool {
        let has_voted_lately =
            self.peers.get(node).and_then(|peer| peer.voted_at).is_some_and(|at| self.now < at + SLOW_MS);
        let has_missed = self.stats.participation(node).take_while(|voted| !voted).count() >= MISSED_IN_A_ROW;
        let step = if self.has_voted(self.me, Step::Precommit) { Step::Precommit } else { Step::Prevote };
        let is_missing = if self.is_stalled() { !self.has_voted(node, step) } else { has_missed && !has_voted_lately };
        self.abstention_of(node) == Ok(None) && (node == self.me || !is_missing)
    }

    /// Returns the approximate replication lag of a member, or `None` if it is unknown.
    pub fn lag_ms(&self, node: NodeId) -> Option<u64> {
        let height = if node == self.me {
            self.tip.height
        } else {
            self.peers.get(node).filter(|it| it.status(self.now).is_some())?.height
        };
        Some(self.stats.reached_at(height.saturating_add(1)).map_or(0, |at| self.now - at))
    }

    fn validator_view(&self, node: NodeId) -> ValidatorView {
        let peer = self.peers.get(node);
        let evidence = self.tip.offences.get(&node).map(|offence| {
            let slot = offence.last.slot();
            let step = match slot.step {
                Step::Propose => "proposal",
                Step::Prevote => "prevote",
                Step::Precommit => "precommit",
            };
            EvidenceView {
                height: slot.height,
                round: slot.round,
                step: step.into(),
                count: offence.count,
                votes: encode(&offence.last).into(),
            }
        });
        ValidatorView {
            node,
            public_key: self.config.nodes.get(&node).map(|record| record.public_key.clone()).unwrap_or_default(),
            is_voting: self.is_voting(node),
            abstains: self.abstention_of(node).unwrap_or_default(),
            fault: peer.and_then(|peer| peer.fault(self.now)).map(str::to_owned),
            has_equivocated: evidence.is_some(),
            votes: ValidatorVotes {
                height: if node == self.me { self.tip.height } else { peer.map_or(0, |peer| peer.height) },
                has_prevoted: self.has_voted(node, Step::Prevote),
                has_precommitted: self.has_voted(node, Step::Precommit),
                last_heights: self.stats.participation(node).collect(),
                missed: self.stats.missed.get(&node).copied().unwrap_or(0),
                faults: peer.map_or(0, |peer| peer.faults),
                is_skipped_as_proposer: self.tip.is_skipped(node),
                evidence,
            },
        }
    }

    /// Returns a human-readable description of a change.
    pub fn describe(&self, change: &Change) -> String {
        match change {
            Change::Add { facts, replaces: Some(old), .. } => {
                format!("add {} at {}, replacing {}", facts.name, facts.addr, self.config.name(*old))
            }
            Change::Add { facts, .. } => format!("add {} at {}", facts.name, facts.addr),
            Change::Promote(node) => format!("promote {} to validator", self.config.name(*node)),
            Change::Remove(node) => format!("remove {}", self.config.name(*node)),
            Change::Guard { prefix, keys } if keys.is_empty() => {
                format!("remove the guard on '{}'", prefix.escape_ascii())
            }
            Change::Guard { prefix, keys } => {
                let keys: Vec<String> = keys.iter().map(|key| STANDARD.encode(key)).collect();
                format!("guard '{}' with key {}", prefix.escape_ascii(), keys.join(" or "))
            }
            Change::Raise(level) => format!("finish the upgrade (format level {level})"),
            Change::Settings(settings) => {
                let pairs = settings.named().into_iter().zip(self.config.settings.named());
                let changed = pairs
                    .filter(|(new, old)| new != old)
                    .map(|((name, new), (_, old))| format!("{name} from {old} to {new}"));
                format!("change {} to match their configuration files", changed.collect::<Vec<_>>().join(", "))
            }
        }
    }

    /// Returns the voting status and the configuration, for gatewayd.
    pub fn view(&self) -> BftView {
        let (round, proposers) = (self.height.as_ref().map(|height| height.round.0), self.tip.proposers(&self.config));
        let pending = self.pending().into_iter().map(|approved| PendingChange {
            text: self.describe(&approved.change),
            approved_by: approved.approvals.0.iter().map(|(node, _)| *node).collect(),
        });
        BftView {
            genesis: self.config.genesis,
            quorum: self.config.quorum(),
            tolerance: self.config.tolerance(),
            has_quorum: self.has_quorum(),
            page_items: self.config.settings.page_items,
            validators: self.config.validators().map(|node| self.validator_view(node)).collect(),
            guards: self.config.guards.clone().into_iter().collect(),
            pending: pending.collect(),
            votes: Votes {
                height: self.tip.height,
                block: self.tip.block,
                time_ms: self.tip.time_ms,
                last_round: self.stats.last_round,
                round,
                proposer: proposers.iter().cycle().nth(round.unwrap_or(0) as usize % proposers.len().max(1)).copied(),
                rounds_failed: self.stats.rounds_failed,
                blocks: self.stats.blocks,
                commands: self.stats.commands,
                decisions: self.stats.decisions.snapshot(),
            },
        }
    }

    /// Returns the view of the group that gatewayd uses for routing. It has no leader, because each node serves its own
    /// clients.
    pub fn group_view(&self) -> GroupView {
        let replica = |node| InitialCluster::replica(GROUP, node);
        let has_quorum = self.has_quorum();
        GroupView {
            partition: None,
            id: GROUP,
            range: KeyRange::full(),
            replicas: self.config.members().map(|node| (replica(node), node, self.config.is_validator(node))).collect(),
            leader: None,
            quorum_ok: has_quorum,
            term: 0,
            local: Some(LocalReplica {
                replica: replica(self.me),
                role: if self.config.is_validator(self.me) { "validator" } else { "learner" }.into(),
                durable: self.storage.applied(),
                committed: self.tip.last(),
                applied: self.storage.applied(),
                shard: 0,
            }),
        }
    }
}

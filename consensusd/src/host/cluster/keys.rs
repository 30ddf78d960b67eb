//! Decides which nodes this one trusts. gatewayd checks that a peer has the key of the incarnation that it presents.

use super::Cluster;
use crate::bootstrap::{Bootstrap, ROSTER};
use crate::members::{Endorsement, Roster};
use crate::rpc::frame::Frame;
use mareedb_ipc::wire::keyring::{Keyring, Phase};
use mareedb_ipc::wire::stable::command::KEYS_LEVEL;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{decode, encode};
use mareedb_planted::planted;

/// The most endorsements that are read from one frame, because each has to be compared with all nodes.
const ENDORSEMENTS_MAX: usize = 1_024;
/// The number of endorsements that fit into the rejection of a hello.
const INTRODUCED_MAX: usize = 256;

#[derive(Default)]
pub(super) struct Keys {
    /// The nodes in the metadata, as last read by this or an earlier run.
    recorded: Option<Roster>,
    /// The roster including the endorsed nodes, if any endorsements have arrived since it changed.
    extended: Option<Roster>,
    /// The roster of the cluster as it was formed or joined.
    initial: Roster,
}

impl Keys {
    pub(super) fn load(&mut self, records: &[NodeRecord]) {
        let stored = records.iter().find(|record| record.name == ROSTER);
        self.recorded = self.recorded.take().or_else(|| decode(&stored?.value).ok());
    }

    fn roster(&self) -> &Roster {
        self.extended.as_ref().or(self.recorded.as_ref()).unwrap_or(&self.initial)
    }
}

impl Cluster {
    /// Whether all members can prove their keys, so that no other node is trusted (SEC-21).
    pub(crate) fn has_keys(&self) -> bool {
        let Some(bootstrap) = self.bootstrap().filter(|it| it.formed().is_some()) else { return false };
        // The metadata may be replayed from before the upgrade, whereas the saved level never goes back.
        bootstrap.saved_level() >= KEYS_LEVEL || bootstrap.was_formed_with_keys()
    }

    /// Whether gatewayd may reject nodes for their keys or certificates.
    pub(crate) fn authenticates_peers(&self) -> bool {
        self.has_keys() || self.io.has_certificate()
    }

    /// Whether a node is a member, or has been endorsed by one (SEC-22).
    pub(super) fn is_trusted(&self, node: &NodeIdentity) -> bool {
        planted!(AddedMembersUnknown if self.metadata.is_none() => {
            return node.id.is_some_and(|id| self.keys.initial.contains(id, node.incarnation));
        });
        node.id.is_some_and(|id| self.keys.roster().contains(id, node.incarnation))
    }

    /// Updates the roster after the cluster has formed or its metadata has changed.
    pub(super) fn update_roster(&mut self) {
        self.keys.initial = self.formed().map(Roster::initial).unwrap_or_default();
        let Some(roster) = self.metadata().map(Roster::of).filter(|it| Some(it) != self.keys.recorded.as_ref()) else {
            return;
        };
        let is_needed = roster != self.keys.initial || !self.bootstrap().is_some_and(Bootstrap::is_initial_member);
        // MIG-1: a waiting node saves nothing. In BFT mode, the configuration is always readable.
        if is_needed && !self.awaits_migration() && !self.io.config.cluster.bft_mode {
            self.io.save_record(NodeRecord { name: ROSTER.into(), value: encode(&roster).into() });
        }
        // An endorser may have been removed.
        (self.keys.recorded, self.keys.extended) = (Some(roster), None);
    }

    /// Returns what gatewayd needs to authenticate peers.
    pub(crate) fn keyring(&self) -> Keyring {
        let (bootstrap, roster) = (self.bootstrap(), self.keys.roster());
        let knows_all_keys = self.keys.recorded.is_some() || bootstrap.is_some_and(Bootstrap::was_formed_with_keys);
        let phase = match (self.formed(), self.has_keys()) {
            (Some(_), false) => Phase::Upgrading,
            (Some(_), true) if knows_all_keys => Phase::Enforced,
            _ => Phase::FirstUse,
        };
        let introduction =
            self.metadata().filter(|metadata| !metadata.predecessors.is_empty()).map_or_default(|metadata| {
                encode(&Frame::Endorsements(metadata.endorsements.values().take(INTRODUCED_MAX).cloned().collect()))
            });
        let (members, pins) = (roster.members(), roster.pins());
        Keyring { own: bootstrap.map(Bootstrap::link_key), phase, members, pins, introduction }
    }

    /// Returns the endorsements for the member at `addr`, if it may have missed this node's addition.
    pub(crate) fn endorsements_for(&self, addr: &str) -> Option<Frame> {
        let (me, metadata, peer) = (self.my_id()?, self.metadata()?, self.peers.get(addr)?);
        let knows_me = peer.report.as_ref().is_some_and(|report| report.newest_node >= Some(me));
        let is_needed = peer.up && !knows_me && self.has_keys() && metadata.endorsements.contains_key(&me);
        is_needed.then(|| Frame::Endorsements(metadata.endorsements.values().cloned().collect()))
    }

    pub(crate) fn endorsements_received(&mut self, mut endorsements: Vec<Endorsement>) {
        if self.formed().is_some() {
            endorsements.drain(..endorsements.len().saturating_sub(ENDORSEMENTS_MAX));
            let mut roster = self.keys.roster().clone();
            roster.extend(endorsements);
            self.keys.extended = Some(roster);
        }
    }
}

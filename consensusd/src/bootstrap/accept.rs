//! Decides which proposed cluster a node accepts, and when it may accept a different one (FORM-1).
//!
//! A cluster is formed once all of its members have accepted it. If one member never accepts it, the cluster cannot
//! form, and the nodes that accepted it are free to accept another. A member that prefers another cluster therefore
//! persists its rejection and then reports it. ADR 27 shows why this is safe under every ordering of messages and
//! crashes.

use super::{ACCEPTED, Action, Bootstrap, IDENTITY, Message, Pending, REJECTED};
use crate::members::{InitialCluster, Member, NodeInfo};
use crate::migrate::cluster_too_old;
use bytes::Bytes;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::{RandomId, encode};
use mareedb_ipc::world::min_level;
use mareedb_planted::planted;

/// Maximum number of remembered rejections. A limit is needed because any node can send proposals.
const REJECTED_MAX: usize = 256;

impl Bootstrap {
    /// Returns the accepted cluster if it can still be formed.
    pub(super) fn viable_cluster(&self) -> Option<&InitialCluster> {
        let accepted = self.accepted.as_ref();
        accepted.filter(|accepted| !self.rejected.contains(&accepted.cluster))
    }

    /// Whether this node is free to accept a cluster.
    pub fn may_accept(&self) -> bool {
        let is_writing = |name: &str| self.pending.contains_key(name);
        let is_free = self.viable_cluster().is_none();
        planted!(SecondClusterAccepted => let is_free = true);
        is_free && self.identity.formed.is_none() && !is_writing(ACCEPTED) && !is_writing(IDENTITY)
    }

    /// Accepts a proposal. Returns the action that saves the acceptance, which must be durable before `respond_to` gets
    /// a response.
    ///
    /// # Panics
    /// Panics if [`Bootstrap::may_accept`] is false.
    pub fn accept(&mut self, proposal: InitialCluster, respond_to: Option<String>) -> Action {
        assert!(self.may_accept(), "FORM-1: a node must not accept a second cluster");
        let record = NodeRecord { name: ACCEPTED.into(), value: Bytes::from(encode(&proposal)) };
        self.accepted = Some(proposal);
        self.acceptances.clear();
        self.pending.insert(ACCEPTED.into(), Pending::Acceptance { respond_to });
        Action::Save(record)
    }

    pub(super) fn form(&mut self, proposal: InitialCluster) -> Action {
        self.rejection = None;
        // MIG-1: the other members may have run this cluster with an earlier release.
        if !self.predates_minimum_level() {
            self.level = self.level.max(min_level());
        }
        self.identity.formed = Some(proposal);
        self.pending.insert(IDENTITY.into(), Pending::Formed);
        self.save_identity()
    }

    /// Joins a cluster that has added this node, unless the node has accepted another cluster that can still form
    /// (FORM-1).
    pub(super) fn join(&mut self, cluster: InitialCluster, level: u32, now: u64) -> Vec<Action> {
        let is_last = |member: &Member| member.info.incarnation == self.me.incarnation;
        if !self.may_accept() || self.is_single_node || !cluster.members.last().is_some_and(is_last) {
            return Vec::new();
        }
        // MIG-1: as a member, this node would migrate a cluster that can still be rolled back.
        if level < min_level() {
            self.set_rejection(cluster_too_old(level), now);
            return Vec::new();
        }
        tracing::info!(cluster = %cluster.cluster, "this node was added to a cluster");
        self.level = level;
        vec![self.form(cluster)]
    }

    /// Proposes the accepted cluster to the members that have not responded, and forms it once all have accepted. Every
    /// member does this, so that formation does not depend on a member that is lost after accepting.
    pub(super) fn continue_forming(&mut self) -> Vec<Action> {
        let is_writing = |name: &str| self.pending.contains_key(name);
        if is_writing(ACCEPTED) || is_writing(IDENTITY) {
            return Vec::new();
        }
        let Some(accepted) = self.viable_cluster().cloned() else {
            return Vec::new();
        };
        // The founder accepted the cluster before it proposed it.
        let founder = accepted.members[0].info.incarnation;
        self.acceptances.extend([self.me.incarnation, founder]);
        let proposals: Vec<Action> = accepted
            .members
            .iter()
            .filter(|member| !self.acceptances.contains(&member.info.incarnation))
            .map(|member| {
                let propose = Message::Propose(accepted.clone());
                Action::Send(self.current_addr(&member.info).to_owned(), propose)
            })
            .collect();
        if proposals.is_empty() {
            return vec![self.form(accepted)];
        }
        proposals
    }

    /// Whether a member's address or name has changed since the cluster was proposed.
    fn has_changed(&self, member: &NodeInfo) -> bool {
        let others = self.hellos.values().map(|hello| &hello.info);
        let mut known = others.chain([&self.me]);
        known.any(|info| info.incarnation == member.incarnation && info != member)
    }

    fn current_addr<'a>(&'a self, member: &'a NodeInfo) -> &'a str {
        let mut known = self.hellos.values().map(|hello| &hello.info);
        let now = known.find(|info| info.incarnation == member.incarnation);
        &now.unwrap_or(member).addr
    }

    pub(super) fn proposal_received(
        &mut self,
        addr: &str,
        incarnation: RandomId,
        proposal: InitialCluster,
    ) -> Vec<Action> {
        let cluster = proposal.cluster;
        if proposal.member(self.me.incarnation).is_none() || self.pending.contains_key(IDENTITY) {
            return Vec::new();
        }
        let respond = |message| vec![Action::Send(addr.to_owned(), message)];
        if self.rejected.contains(&cluster) {
            // FORM-1: this rejection may not be durable yet.
            return if self.pending.contains_key(REJECTED) { Vec::new() } else { respond(Message::Rejected(cluster)) };
        }
        if let Some(accepted) = &self.accepted
            && accepted.cluster == cluster
        {
            if self.pending.contains_key(ACCEPTED) {
                return Vec::new();
            }
            self.accepted_by(incarnation, cluster);
            return respond(Message::Accepted(cluster));
        }
        if self.identity.formed.is_some() {
            return respond(Message::Rejected(cluster));
        }
        let sender = proposal.member(incarnation);
        let has_moved = sender.is_some_and(|sender| sender.info.addr != addr);
        let mut members = proposal.members.iter().map(|member| &member.info);
        if has_moved || members.any(|member| self.has_changed(member)) {
            // The other members could not reach the node at its old address.
            return self.reject(cluster, addr);
        }
        if self.may_accept() && self.existing_cluster().is_some() {
            return self.reject(cluster, addr);
        }
        if !self.admits(&proposal) {
            return Vec::new();
        }
        if self.may_accept() {
            return vec![self.accept(proposal, Some(addr.to_owned()))];
        }
        match self.viable_cluster() {
            Some(accepted) if accepted.outranks(&proposal) => self.reject(cluster, addr),
            // The sender retries the proposal until the accepted cluster has formed or can no longer form.
            _ => Vec::new(),
        }
    }

    /// FORM-5, FORM-6: whether the members of a proposal match this node's `cluster.peers`.
    fn admits(&self, proposal: &InitialCluster) -> bool {
        let (mut members, is_listed) = (proposal.members.iter().map(|member| &member.info), self.is_listed());
        self.peers_mismatch(members.clone()).is_none()
            && members.all(|info| info.incarnation == self.me.incarnation || is_listed(info))
    }

    /// Starts persisting this node's permanent rejection of a cluster.
    fn reject(&mut self, cluster: RandomId, addr: &str) -> Vec<Action> {
        if self.pending.contains_key(REJECTED) || self.rejected.len() >= REJECTED_MAX {
            return Vec::new();
        }
        self.rejected.insert(cluster);
        let respond_to = addr.to_owned();
        let pending = Pending::Rejection { cluster, respond_to };
        self.pending.insert(REJECTED.into(), pending);
        vec![Action::Save(NodeRecord { name: REJECTED.into(), value: Bytes::from(encode(&self.rejected)) })]
    }

    /// Whether a response concerns the cluster that this node accepted and comes from one of its members.
    fn is_member_response(&self, incarnation: RandomId, cluster: RandomId) -> bool {
        self.accepted
            .as_ref()
            .is_some_and(|accepted| accepted.cluster == cluster && accepted.member(incarnation).is_some())
    }

    pub(super) fn accepted_by(&mut self, incarnation: RandomId, cluster: RandomId) {
        if self.is_member_response(incarnation, cluster) {
            self.acceptances.insert(incarnation);
        }
    }

    /// Records that a node has permanently rejected a cluster, which therefore cannot form.
    pub(super) fn rejected_by(&mut self, incarnation: RandomId, cluster: RandomId) {
        if self.identity.formed.is_none()
            && self.is_member_response(incarnation, cluster)
            && self.rejected.insert(cluster)
        {
            tracing::info!(%cluster, "the proposed cluster cannot form: a member has accepted another cluster");
        }
    }

    /// Records that a node belongs to a formed cluster and will therefore never accept another.
    pub(super) fn set_cluster_of(&mut self, incarnation: RandomId, cluster: RandomId) {
        let accepted = self.accepted.as_ref().map(|accepted| accepted.cluster);
        if let Some(accepted) = accepted.filter(|accepted| *accepted != cluster) {
            self.rejected_by(incarnation, accepted);
        }
    }
}

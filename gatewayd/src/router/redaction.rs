//! Removes from a status what its caller may not see. Findings and events never contain keys or users, so this covers
//! only the fields that are made for them.
//!
//! **Invariant.** ACCESS-15: the `status` privilege reveals no key, hash of data, user or client address.

use super::Router;
use crate::auth::{Caller, ReadConsistency, Requirement, Transport};
use mareedb_api::v1;
use mareedb_api::values::Power;
use mareedb_planted::planted;

/// How much of a status a caller may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Visibility {
    /// The caller has only the `status` privilege.
    Public,
    /// The caller may use some keys, and needs to know the guards.
    Client,
    /// The caller has a further privilege.
    Privileged,
    /// The caller has the `monitor` privilege.
    Everything,
}

/// A document that describes the cluster.
pub(crate) trait Redact {
    fn redact(&mut self, visibility: Visibility);
}

impl Router {
    pub(crate) async fn visibility(&self, caller: &Caller) -> Visibility {
        planted!(StatusUnredacted => return Visibility::Everything);
        let grant = match self.access.policy(ReadConsistency::Local) {
            _ if caller.client.transport == Transport::Socket => return Visibility::Everything,
            Some(policy) => self.grant_of(caller, &policy, false).await.ok(),
            None => Some(crate::auth::Policy::initial().without_credentials(caller).clone()),
        };
        let needs = [
            (Requirement::Privilege(Power::Monitor), Visibility::Everything),
            (Requirement::AnyPrivilege, Visibility::Privileged),
            (Requirement::AnyPermission, Visibility::Client),
        ];
        let met = needs.into_iter().find(|(need, _)| grant.as_ref().is_some_and(|it| it.allows(*need)));
        met.map_or(Visibility::Public, |(_, visibility)| visibility)
    }

    /// Returns a document as its caller may see it.
    pub(crate) async fn redacted<T: Redact>(&self, caller: &Caller, mut document: T) -> T {
        document.redact(self.visibility(caller).await);
        document
    }
}

impl Redact for v1::ClusterStatusResponse {
    fn redact(&mut self, visibility: Visibility) {
        self.is_status_only = visibility == Visibility::Public;
        self.bft.iter_mut().for_each(|bft| bft.redact(visibility));
        if visibility < Visibility::Privileged && self.groups.iter().any(|group| !group.start.is_empty()) {
            // Report an empty range so that clients do not route to any leader.
            for group in self.groups.iter_mut().filter(|group| group.id != 0) {
                (group.start, group.end) = ("?".into(), "?".into());
            }
        }
    }
}

impl Redact for v1::BftStatus {
    fn redact(&mut self, visibility: Visibility) {
        if visibility == Visibility::Public {
            self.guards.clear();
            self.block.clear();
            for change in self.pending.iter_mut().filter(|change| change.text.contains("guard")) {
                change.text = "change a guard".into();
            }
        }
    }
}

impl Redact for v1::Overview {
    fn redact(&mut self, visibility: Visibility) {
        self.votes.iter_mut().for_each(|bft| bft.redact(visibility));
        self.chains.iter_mut().for_each(|chain| chain.redact(visibility));
        let partitions = self.partitions.iter_mut().flat_map(|all| &mut all.items);
        let boundaries = partitions.flat_map(|it| [&mut it.start, &mut it.end]);
        for boundary in boundaries.filter(|boundary| visibility < Visibility::Everything && !boundary.is_empty()) {
            *boundary = "…".into();
        }
    }
}

/// A short value can be guessed from the hashes before and after its write.
impl Redact for v1::Chain {
    fn redact(&mut self, visibility: Visibility) {
        if visibility == Visibility::Public {
            self.root.clear();
            self.seal.iter_mut().for_each(|seal| seal.root.clear());
            for copy in &mut self.nodes {
                (copy.root, copy.signed_head, copy.signed_seal) = Default::default();
            }
        }
    }
}

impl Redact for v1::TrustStatus {
    fn redact(&mut self, visibility: Visibility) {
        self.groups.iter_mut().for_each(|chain| chain.redact(visibility));
    }
}

impl Redact for v1::History {
    fn redact(&mut self, visibility: Visibility) {
        if let Some(slow) = self.slow.as_mut().filter(|_| visibility < Visibility::Everything) {
            slow.items.iter_mut().for_each(|request| request.key.clear());
        }
    }
}

impl Redact for v1::NodeStatusResponse {
    fn redact(&mut self, visibility: Visibility) {
        if let Some(security) = self.security.as_mut().filter(|_| visibility < Visibility::Everything) {
            security.plain_callers.clear();
        }
        if visibility == Visibility::Public {
            self.groups.iter_mut().for_each(|replica| replica.digest.clear());
        }
    }
}

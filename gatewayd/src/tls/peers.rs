//! Decides whether a peer is the node that its hello names (ADR 85).
//!
//! **Invariant.** SEC-21: once all members have keys, a peer must prove the key of the incarnation that it presents, and
//! only members receive data.

use super::{Certificate, Kind, State, Tls};
use crate::text::hex;
use mareedb_config::TlsMode;
use mareedb_ipc::wire::keyring::{Keyring, Phase};
use mareedb_ipc::wire::stable::hello::{NodeIdentity, PublicKey, incarnation_of};
use mareedb_ipc::wire::{RandomId, encode};
use mareedb_planted::planted;
use mareedb_trust::hash::sha256;

/// A way to connect to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    /// TLS with certificates from the operator's CA.
    Certificate,
    /// TLS in which the nodes only prove their keys.
    Key,
    /// Plaintext, for a node of release 0.4.
    Plain,
}

/// What the other end of a connection has proved.
#[derive(Clone, Default)]
pub(crate) struct Proven {
    pub(crate) certificate: Option<Certificate>,
    /// The key of a node.
    pub(crate) key: Option<PublicKey>,
}

impl State {
    fn certificate_reason(&self) -> Option<&'static str> {
        match self {
            State { mode: TlsMode::Required, .. } => Some("tls.mode is required"),
            // ACCESS-3
            State { has_users: true, keyring: Keyring { phase: Phase::Upgrading, .. }, .. } => {
                Some("the cluster has users, and its upgrade is not finalized")
            }
            _ => None,
        }
    }

    fn certificate_problem(&self, certificate: &Certificate, name: &str) -> Option<String> {
        // SEC-7
        if self.denies(certificate) {
            return Some(format!(
                "the certificate of {name} is on the cluster's revocation list (see maree-db-cli auth show)"
            ));
        }
        // SEC-4
        let named = certificate.name_of(Kind::Node, &self.cluster);
        (named != Some(name))
            .then(|| format!("{name} presented a certificate that belongs to {}", named.unwrap_or("no node")))
    }

    fn key_problem(&self, node: &NodeIdentity, key: Option<&PublicKey>) -> Option<String> {
        let NodeIdentity { name, incarnation, cluster, .. } = node;
        planted!(AnyKey if key.is_some() => return None);
        let is_contradicted = || self.dialled.values().any(|(it, known)| it == incarnation && Some(known) != key);
        match (self.keyring.phase, key) {
            (Phase::Upgrading, _) => None,
            (_, Some(key)) if self.keyring.is_key_of(*incarnation, key) => None,
            // The members of an upgraded cluster have random incarnations, and a new node does not know their keys.
            (Phase::FirstUse, _) if (cluster.is_some() || key.is_some()) && !is_contradicted() => None,
            (_, None) => Some(format!("{name} proves no key, so it may run an earlier release: upgrade that node")),
            (_, Some(_)) => Some(format!("{name} does not have the key of the data directory that it claims")),
        }
    }

    fn peer_problem(&self, node: &NodeIdentity, proven: &Proven) -> Option<String> {
        let certificate_problem = match &proven.certificate {
            Some(certificate) => self.certificate_problem(certificate, &node.name),
            None => self.certificate_reason().map(|reason| format!("{} needs a certificate: {reason}", node.name)),
        };
        certificate_problem.or_else(|| self.key_problem(node, proven.key.as_ref()))
    }
}

impl Tls {
    /// Installs the keys that consensusd has reported.
    pub fn set_keyring(&self, keyring: Keyring) {
        self.state.send_if_modified(|state| {
            if keyring.phase != Phase::FirstUse {
                state.dialled.clear();
            }
            std::mem::replace(&mut state.keyring, keyring) != state.keyring
        });
    }

    /// Makes this node use plaintext, which is all that the mocks of peers speak.
    #[cfg(test)]
    pub(crate) fn use_plaintext(&self) {
        self.state.send_modify(|state| (state.for_keys, state.keyring.phase) = (None, Phase::Upgrading));
    }

    /// Whether some members may not authenticate themselves, because they run release 0.4 or may be rolled back to it.
    pub(crate) fn is_upgrading(&self) -> bool {
        self.state.borrow().keyring.phase == Phase::Upgrading
    }

    /// Waits until [`Tls::is_upgrading`] is false.
    pub(crate) async fn upgraded(&self) {
        // The sender lives in `self`.
        let _ = self.state.subscribe().wait_for(|state| state.keyring.phase != Phase::Upgrading).await;
    }

    /// Returns [`Keyring::introduction`].
    pub(crate) fn introduction(&self) -> Vec<u8> {
        self.state.borrow().keyring.introduction.clone()
    }

    /// Returns the fingerprints of this node's key, and of all members' keys if those are enforced.
    pub(crate) fn fingerprints(&self) -> [String; 2] {
        let Keyring { own, phase, members, pins, .. } = &self.state.borrow().keyring;
        let keys = Vec::from_iter(members.keys().map(|it| pins.get(it).map_or(*it, incarnation_of)));
        let all = (*phase == Phase::Enforced).then(|| hex(&sha256(&[&encode(&keys)])[..16]));
        [own.as_ref().map_or_default(|own| hex(&sha256(&[&own.node_key])[..16])), all.unwrap_or_default()]
    }

    /// Returns the ways in which this node may connect to a peer, the best one first. The last resort is included even
    /// if the peer must be rejected, so that the reason is known.
    pub(crate) fn methods(&self) -> Vec<Method> {
        let state = self.state.borrow();
        let has_own = state.node.as_ref().is_some_and(|node| node.own.is_some());
        match (has_own, state.certificate_reason()) {
            (true, Some(_)) => vec![Method::Certificate],
            (true, None) => vec![Method::Certificate, Method::Key, Method::Plain],
            (false, _) if state.for_keys.is_none() => vec![Method::Plain],
            (false, _) => vec![Method::Key, Method::Plain],
        }
    }

    /// Returns a reason if a verified certificate is not valid for the named node.
    pub(crate) fn node_certificate_problem(&self, certificate: &Certificate, name: &str) -> Option<String> {
        self.state.borrow().certificate_problem(certificate, name)
    }

    /// Returns a reason if a peer has not proved that it is this node.
    pub(crate) fn peer_problem(&self, node: &NodeIdentity, proven: &Proven) -> Option<String> {
        self.state.borrow().peer_problem(node, proven)
    }

    /// Waits until there is a [problem](Tls::peer_problem) with a peer that was accepted.
    pub(crate) async fn distrusted(&self, node: &NodeIdentity, proven: &Proven) {
        // The sender lives in `self`.
        let _ = self.state.subscribe().wait_for(|state| state.peer_problem(node, proven).is_some()).await;
    }

    /// Records the key of the node that responds at an address, or forgets the previous one.
    pub(crate) fn set_dialled(&self, addr: &str, node: Option<(RandomId, PublicKey)>) {
        self.state.send_if_modified(|state| match node.filter(|_| state.keyring.phase == Phase::FirstUse) {
            Some(node) => state.dialled.insert(addr.to_owned(), node) != Some(node),
            None => state.dialled.remove(addr).is_some(),
        });
    }

    /// Whether a peer that was accepted may receive data and forward calls.
    pub(crate) fn is_trusted(&self, node: &NodeIdentity) -> bool {
        let keyring = &self.state.borrow().keyring;
        planted!(StrangerGetsData => return true);
        keyring.phase == Phase::Upgrading
            || node.id.is_some_and(|id| keyring.members.get(&node.incarnation) == Some(&id))
    }

    /// Whether a connection is known to come from a member, whose names are given, although it has sent no hello.
    pub(crate) fn is_member<'a>(&self, proven: &Proven, mut names: impl Iterator<Item = &'a String>) -> bool {
        let state = self.state.borrow();
        let has_key = proven.key.is_some_and(|key| state.keyring.is_member_key(&key));
        match &proven.certificate {
            Some(certificate) => {
                names.any(|name| state.certificate_problem(certificate, name).is_none())
                    && (has_key || state.keyring.phase == Phase::Upgrading)
            }
            None => has_key && state.certificate_reason().is_none(),
        }
    }
}

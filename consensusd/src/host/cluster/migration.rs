//! Holds this node back until its data may be migrated, and excludes the peers that are too old ([`crate::migrate`]).

use super::Cluster;
use crate::bootstrap::Bootstrap;
use crate::members::Member;
use crate::migrate::{self, Attendee, Electorate, Presence, Roll};
use crate::rpc::peers::Peer;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::stable::hello::{PeerHello, Reason};
use mareedb_ipc::world::min_level;

impl Cluster {
    /// Whether this node's data is below the minimum format level, so that nothing may be changed yet.
    pub(crate) fn awaits_migration(&self) -> bool {
        self.bootstrap().is_some_and(Bootstrap::awaits_migration)
    }

    /// Returns what the migration is waiting for.
    pub(crate) fn migration_reason(&self) -> Option<&Reason> {
        self.migration_reason.as_ref().filter(|_| self.awaits_migration())
    }

    /// Whether this node exchanges frames with a peer.
    pub(crate) fn accepts(&self, peer: &PeerHello) -> bool {
        // Release 0.4 would not continue a migration if it led. It does raise the level of a cluster that it has formed.
        let is_old = self.bootstrap().is_some_and(Bootstrap::predates_minimum_level);
        let is_unraised = self.metadata().is_some_and(|metadata| metadata.cluster.next_level < min_level());
        migrate::accepts(peer, self.awaits_migration() || is_old && is_unraised)
    }

    /// MIG-2: stops all frames to the peers that this node does not accept.
    pub(crate) fn exclude_older_peers(&mut self, now: u64) {
        let older = self.peers.all().filter_map(|(addr, peer)| Some((addr, peer.hello.as_ref()?, peer.up)));
        let older: Vec<_> = older.filter(|(_, hello, _)| !self.accepts(hello)).collect();
        let expected = older.iter().find(|(addr, _, is_up)| *is_up && self.expects_member_at(addr));
        let reason = expected.map(|(_, hello, _)| migrate::peer_too_old(hello));
        self.io.rpc.set_excluded(older.into_iter().map(|(addr, ..)| addr.to_owned()).collect());
        if let (Some(bootstrap), Some(reason)) = (&mut self.bootstrap, reason) {
            bootstrap.set_rejection(reason, now);
        }
    }

    /// MIG-1: saves the minimum level once that is allowed. `electorate` is `None` if nothing has been committed.
    pub(crate) fn try_migration(&mut self, electorate: Option<Electorate>, now: u64) {
        let Some(bootstrap) = self.bootstrap() else { return };
        let level = bootstrap.saved_level();
        let electorate = electorate.unwrap_or_else(|| Electorate::of_initial(self.members()));
        // The survivor of a lost majority is a quorum by the operator's decision.
        let decision = match bootstrap.is_recovering() {
            true => Ok(()),
            false => Roll { level, electorate, attendees: self.attendees(now) }.decide(),
        };
        match decision {
            Ok(()) => self.save_in_bootstrap(|bootstrap| {
                let save = bootstrap.save_level(min_level())?;
                tracing::info!(from = level, to = min_level(), "migrating the data; there is no rollback from now on");
                Some(save)
            }),
            Err(reason) => {
                if self.migration_reason.as_ref() != Some(&reason) {
                    tracing::warn!(code = reason.code, "{}", reason.message);
                }
                self.migration_reason = Some(reason);
            }
        }
    }

    /// Returns the members that this node knows, and those that were added while it was offline and have made contact.
    fn attendees(&self, now: u64) -> Vec<Attendee> {
        let known = |Member { id, info }: &Member| {
            let addr = self.io.rpc.addresses().get(*id).unwrap_or_else(|| info.addr.clone());
            let presence = match self.peers.get(&addr) {
                _ if Some(*id) == self.my_id() => Presence::Upgraded,
                Some(peer) if self.peers.is_connected_to(&addr, info.incarnation) => presence_of(peer),
                Some(peer) if peer.down_reason == Some(DownReason::Tls) => Presence::Unidentified,
                _ if self.reachability.is_lost(*id, now) => Presence::Unreachable,
                _ => Presence::Unknown,
            };
            Attendee { id: *id, name: info.name.clone(), presence }
        };
        let mut attendees: Vec<Attendee> = self.members().iter().map(known).collect();
        for (_, peer) in self.peers.all().filter(|(_, peer)| peer.up) {
            let Some(node) = peer.hello.as_ref().map(|hello| &hello.identity).filter(|it| self.is_member(it)) else {
                continue;
            };
            // A member may also respond at another address than its recorded one.
            attendees.retain(|it| {
                Some(it.id) != node.id || !matches!(it.presence, Presence::Unknown | Presence::Unreachable)
            });
            if let Some(id) = node.id.filter(|id| attendees.iter().all(|it| it.id != *id)) {
                attendees.push(Attendee { id, name: node.name.clone(), presence: presence_of(peer) });
            }
        }
        attendees
    }
}

/// Returns the presence of a connected member.
fn presence_of(peer: &Peer) -> Presence {
    match (&peer.hello, &peer.report) {
        (Some(hello), _) if !migrate::accepts(hello, true) => Presence::Older(hello.identity.version.clone()),
        (_, Some(report)) if report.saved_level >= min_level() => Presence::Migrated,
        _ => Presence::Upgraded,
    }
}

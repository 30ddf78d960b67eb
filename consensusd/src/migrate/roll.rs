//! Decides whether a node may start its migration, from the releases that the other members run.

use crate::bft_types::config::ClusterConfig;
use crate::members::Member;
use crate::messages::raft::Membership;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::hello::{MIGRATION_WAITING, Reason};
use mareedb_planted::planted;
use std::collections::BTreeSet;

/// What a waiting node knows about a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The member is not connected, but may only be restarting a daemon.
    Unknown,
    /// The member has not responded for several seconds.
    Unreachable,
    /// A node runs at the member's address, but TLS fails before it has named its release.
    Unidentified,
    /// The member runs this earlier release.
    Older(String),
    /// The member runs a release that migrates.
    Upgraded,
    /// The member also reports that it has started its migration.
    Migrated,
}

/// A member with its presence.
#[derive(Clone, Debug)]
pub struct Attendee {
    /// The member's id.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// What is known about it.
    pub presence: Presence,
}

/// The sets of voters, each with the size of its quorum. Raft has two sets while its voters change.
#[derive(Clone, Debug)]
pub struct Electorate(Vec<(BTreeSet<NodeId>, usize)>);

impl Electorate {
    /// Returns the voters of a Raft group.
    pub fn of_group(members: &Membership) -> Electorate {
        let nodes =
            |voters: &BTreeSet<_>| voters.iter().filter_map(|it| Some(members.locations.get(it)?.node)).collect();
        Electorate(members.voters.iter().map(|voters| (nodes(voters), voters.len() / 2 + 1)).collect())
    }

    /// Returns the validators of a cluster in BFT mode.
    pub fn of_validators(config: &ClusterConfig) -> Electorate {
        Electorate(vec![(config.validators().collect(), config.quorum())])
    }

    /// Returns the voters of a cluster that has committed nothing yet.
    pub fn of_initial(members: &[Member]) -> Electorate {
        Electorate(vec![(members.iter().map(|member| member.id).collect(), members.len() / 2 + 1)])
    }

    /// Returns how many more voters a quorum needs.
    fn shortfall(&self, present: &BTreeSet<NodeId>) -> usize {
        let missing = self.0.iter().map(|(voters, quorum)| quorum.saturating_sub(voters.intersection(present).count()));
        missing.max().unwrap_or(0)
    }

    fn contains(&self, node: NodeId) -> bool {
        self.0.iter().any(|(voters, _)| voters.contains(&node))
    }
}

/// What a waiting node knows about its cluster.
pub struct Roll {
    /// The format level of this node's data.
    pub level: u32,
    /// The voters according to this node's data, which may be outdated.
    pub electorate: Electorate,
    /// The members, including this node.
    pub attendees: Vec<Attendee>,
}

impl Roll {
    /// MIG-1: the migration starts once a quorum runs this release and no reachable member runs an older one.
    ///
    /// A member that has started proves that there was such a quorum. A node that has missed changes of the voters
    /// could not find one otherwise.
    ///
    /// # Errors
    /// Returns what the node is waiting for, and what the operator must do.
    pub fn decide(&self) -> Result<(), Reason> {
        let having = |wanted: fn(&Presence) -> bool| self.attendees.iter().filter(move |it| wanted(&it.presence));
        let older = self.attendees.iter().filter_map(|it| match &it.presence {
            Presence::Older(version) => Some(format!("{} ({version})", it.name)),
            _ => None,
        });
        let older: Vec<String> = older.collect();
        planted!(MigratesBesideOlder => let older = Vec::<String>::new());
        if !older.is_empty() {
            return Err(self.waiting(&format!("Upgrade or stop {}", older.join(", "))));
        }
        if let Some(names) = names(having(|it| *it == Presence::Unidentified)) {
            return Err(self.waiting(&format!("Correct the TLS settings, or stop {names}, whose release is unknown")));
        }
        let present = having(|it| matches!(it, Presence::Upgraded | Presence::Migrated)).map(|it| it.id).collect();
        let shortfall = self.electorate.shortfall(&present);
        planted!(MigratesWithoutQuorum => let shortfall = 0);
        if shortfall > 0 && !self.has_started() {
            let absent = having(|it| matches!(it, Presence::Unknown | Presence::Unreachable));
            let absent = names(absent.filter(|it| self.electorate.contains(it.id))).unwrap_or_default();
            return Err(self.waiting(&format!("Start at least {shortfall} of these with this release: {absent}")));
        }
        match names(having(|it| *it == Presence::Unknown)) {
            Some(names) => Err(self.waiting(&format!("It waits a few seconds for a response from {names}"))),
            None => Ok(()),
        }
    }

    fn has_started(&self) -> bool {
        self.attendees.iter().any(|it| it.presence == Presence::Migrated)
    }

    fn waiting(&self, action: &str) -> Reason {
        let alternative = match self.has_started() {
            true => "Other members have migrated already",
            false => {
                "Nodes that wait do not count towards the old cluster's quorum. Nothing has been changed yet: to avoid \
                 downtime, return this node to its earlier release, and finalize the cluster with release 0.4.0 first"
            }
        };
        Reason {
            code: MIGRATION_WAITING.into(),
            message: format!(
                "this node's data has format level {}, and is migrated once a quorum runs this release and no \
                 reachable member runs an older one. {action}. {alternative}",
                self.level
            ),
        }
    }
}

/// Lists the names, or returns `None` if there are none.
fn names<'a>(attendees: impl Iterator<Item = &'a Attendee>) -> Option<String> {
    let names: Vec<&str> = attendees.map(|it| it.name.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use Presence::{Migrated, Unknown, Unreachable, Upgraded};

    fn decide(sets: &[(&[u64], usize)], presences: &[Presence]) -> Result<(), String> {
        let sets = sets.iter().map(|(nodes, quorum)| (nodes.iter().copied().map(NodeId).collect(), *quorum));
        let attendee = |(id, presence): (u64, &Presence)| Attendee {
            id: NodeId(id),
            name: format!("node{id}"),
            presence: presence.clone(),
        };
        let attendees = (1..).zip(presences).map(attendee).collect();
        Roll { level: 3, electorate: Electorate(sets.collect()), attendees }.decide().map_err(|reason| reason.message)
    }

    const THREE: [(&[u64], usize); 1] = [(&[1, 2, 3], 2)];

    #[test]
    fn mig_1_a_quorum_of_each_set_of_voters_is_needed() {
        let alone = decide(&THREE, &[Upgraded, Unreachable, Unreachable, Unreachable]).expect_err("MIG-1");
        assert!(alone.contains("at least 1 of these with this release: node2, node3."), "{alone}");
        assert!(decide(&THREE, &[Upgraded, Unreachable, Unreachable, Upgraded]).is_err(), "node4 has no vote");
        assert_eq!(decide(&THREE, &[Upgraded, Unreachable, Upgraded]), Ok(()));
        let joint: [(&[u64], usize); 2] = [THREE[0], (&[1, 3, 4], 2)];
        assert!(decide(&joint, &[Upgraded, Upgraded, Unreachable, Unreachable]).is_err());
        assert_eq!(decide(&joint, &[Upgraded, Upgraded, Unreachable, Upgraded]), Ok(()));
    }

    #[test]
    fn mig_1_any_reachable_older_member_prevents_the_migration() {
        let older = || Presence::Older("0.3.0".into());
        for (other, can_return) in [(Upgraded, true), (Migrated, false)] {
            let reason = decide(&THREE, &[Upgraded, other, Upgraded, older()]).expect_err("MIG-1");
            assert!(reason.contains("Upgrade or stop node4 (0.3.0)."), "{reason}");
            assert_eq!(reason.contains("return this node"), can_return, "{reason}");
        }
        for unclear in [Unknown, Presence::Unidentified] {
            assert!(decide(&THREE, &[Upgraded, Upgraded, unclear]).is_err(), "node3 may turn out to be older");
        }
    }

    #[test]
    fn a_node_with_outdated_voters_follows_a_member_that_has_started() {
        assert_eq!(decide(&THREE, &[Upgraded, Unreachable, Unreachable, Migrated]), Ok(()));
    }
}

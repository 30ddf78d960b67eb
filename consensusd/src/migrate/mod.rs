//! Migrates a cluster whose data is below [`MIN_LEVEL`](mareedb_ipc::wire::stable::command::MIN_LEVEL) (ADR 76).
//!
//! 1. A node with such data waits, and runs no replica or validator, until [`Roll::decide`] lets it start.
//! 2. It saves the new level, after which the releases before 0.4 refuse its data directory.
//! 3. Consensus runs as usual, and storaged applies the remaining entries by the rules of their level.
//! 4. The coordinator writes [`raised`] metadata, and each group's leader then logs `Raise`. In BFT mode, each validator
//!    approves the new level. No group executes a client's request before that (MIG-3).

mod roll;

pub use roll::{Attendee, Electorate, Presence, Roll};

use crate::members::Metadata;
use mareedb_ipc::wire::stable::hello::{OLDEST_PEER, PeerHello, RELEASE_TOO_OLD, Reason};
use mareedb_ipc::world::min_level;
use mareedb_planted::planted;

/// The first release that migrates.
const FIRST_MIGRATING: (u64, u64) = (0, 5);

/// MIG-2: returns whether this node exchanges frames with a peer. Until its cluster's level is raised, a migrating node
/// accepts no earlier release, which would go on at the old level.
pub fn accepts(peer: &PeerHello, is_migrating: bool) -> bool {
    planted!(OlderPeersAccepted => return true);
    // The minimum level is 0 only on a simulated node that stands for an old release.
    peer.has_release(if is_migrating { FIRST_MIGRATING } else { OLDEST_PEER }) || min_level() == 0
}

/// Returns the metadata at the minimum level, or `None` if it has that level already.
///
/// Unlike a later level, this one does not wait until all members have saved it. A member that has not is excluded
/// until it runs a release that supports the level (MIG-2).
pub fn raised(metadata: &Metadata) -> Option<Metadata> {
    (metadata.cluster.level < min_level()).then(|| {
        let mut next = metadata.clone();
        next.cluster.level = min_level();
        next.cluster.next_level = metadata.cluster.next_level.max(min_level());
        next
    })
}

/// Returns the reason why a node does not form a cluster with `peer`, or add it.
pub fn peer_too_old(peer: &PeerHello) -> Reason {
    let (node, (major, minor)) = (&peer.identity, OLDEST_PEER);
    Reason {
        code: RELEASE_TOO_OLD.into(),
        message: format!(
            "{} at {} runs release {}, but this release works only with {major}.{minor} and later: upgrade that node",
            node.name, node.addr, node.version
        ),
    }
}

/// Returns the reason why a new node does not join a cluster whose format level is too low.
pub fn cluster_too_old(level: u32) -> Reason {
    Reason {
        code: RELEASE_TOO_OLD.into(),
        message: format!(
            "this node was added to a cluster at format level {level}, but needs level {}. On that cluster, run \
             maree-db-cli cluster add-node --cancel with this node's name, and then cluster finalize. Afterwards, \
             restart this node with an empty data directory, and add it again",
            min_level()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{formed, hello};
    use mareedb_ipc::wire::stable::command::MIN_LEVEL;

    #[test]
    fn mig_2_a_peer_needs_the_minimum_level_and_this_release_during_a_migration() {
        let accepted = |is_migrating| {
            ["0.1.0", "0.3.0", "0.4.0", "0.5.0", "1.0.0"].map(|version| accepts(&hello("a", version), is_migrating))
        };
        assert_eq!(accepted(false), [false, false, true, true, true], "MIG-2");
        assert_eq!(accepted(true), [false, false, false, true, true], "MIG-2");
    }

    #[test]
    fn the_metadata_is_raised_once_and_keeps_a_higher_target() {
        let mut metadata = Metadata::initial(&formed());
        assert_eq!(raised(&metadata), None, "a new cluster starts at the minimum level");
        for (before, target) in [((0, 0), MIN_LEVEL), ((4, MIN_LEVEL), MIN_LEVEL), ((4, 9), 9)] {
            (metadata.cluster.level, metadata.cluster.next_level) = before;
            let next = raised(&metadata).unwrap();
            assert_eq!((next.cluster.level, next.cluster.next_level), (MIN_LEVEL, target));
            assert_eq!(raised(&next), None);
        }
    }
}

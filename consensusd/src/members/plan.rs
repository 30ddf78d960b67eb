//! Computes the next version of the metadata from the observed state of the nodes.

use super::{AllSeen, NodeRow, NodeState, Rows, Seen, is_known_to_all};
use mareedb_config::is_loopback;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::hello::NodeIdentity;
use mareedb_ipc::world::{Failpoint, failpoint};

/// How long a joining node may be offline before its addition is abandoned.
const JOIN_MS: u64 = 600_000;

/// Updates a member record with the node's observed addresses and public key.
fn update(row: &mut NodeRow, seen: &Seen) {
    let leads_elsewhere = |identity: &&NodeIdentity| {
        let is_here = |addr: &str| addr.rsplit_once(':').is_some_and(|(host, _)| is_loopback(host));
        // Every other node would reach itself at a loopback address.
        is_here(&identity.addr) && !is_here(&row.facts.addr)
    };
    if let Some(identity) = seen.identity.as_ref().filter(|one| !leads_elsewhere(one)) {
        row.facts.addr.clone_from(&identity.addr);
        row.facts.rest_addr.clone_from(&identity.rest_addr);
    }
    // The first reported key is permanent. A different key would belong to another node.
    if let Some(report) = seen.report.as_ref().filter(|_| row.public_key.is_empty()) {
        row.public_key.clone_from(&report.public_key);
    }
}

/// Marks a node as permanently removed and frees its name for reuse.
pub fn remove(row: &mut NodeRow) {
    row.state = NodeState::Removed;
    row.facts.name.clear();
}

/// Returns the updated metadata, or `None` if no change is needed. `me` is the coordinator.
pub fn next(rows: &Rows, seen: &AllSeen, me: NodeId) -> Option<Rows> {
    let mut next = rows.clone();
    let mut replaced = Vec::new();
    for (id, row) in &mut next.nodes {
        let Some(seen_node) = seen.get(id).filter(|_| row.state != NodeState::Removed) else {
            continue;
        };
        update(row, seen_node);
        match row.state {
            NodeState::Joining if seen_node.could_vote() && is_known_to_all(*id, rows, seen) => {
                row.state = NodeState::Member;
                replaced.extend(row.replaces);
            }
            NodeState::Joining if seen_node.away_ms > JOIN_MS => row.state = NodeState::Leaving,
            NodeState::Leaving if !seen_node.has_replicas => remove(row),
            // A member that is in no group was lost with the majority, and the cluster was recovered without it.
            NodeState::Member if !seen_node.has_replicas => remove(row),
            _ => {}
        }
    }
    for id in replaced {
        if let Some(row) = next.nodes.get_mut(&id)
            && row.state != NodeState::Removed
        {
            row.state = NodeState::Leaving;
            // A replaced node that is online keeps voting until its replacement does.
            row.is_lost = !seen.get(&id).is_some_and(Seen::is_heard);
        }
    }
    // The survivor of a recovery may be a read-only or leaving node. Make it a voter so that others can join.
    if !next.nodes.values().any(NodeRow::may_vote)
        && let Some(row) = next.nodes.get_mut(&me)
        && row.state != NodeState::Removed
    {
        row.state = NodeState::Member;
        (row.reads_only, row.is_lost) = (false, false);
        // The survivor is no longer being replaced.
        for row in next.nodes.values_mut() {
            row.replaces = row.replaces.filter(|old| *old != me);
        }
    }
    next.cluster.next_level = next_level(rows, seen);
    if is_saved(rows, seen) {
        next.cluster.level = rows.cluster.next_level;
    }
    (next != *rows).then_some(next)
}

/// MEM-6: whether all nodes have saved the next format level, after which none can start with a release that does not
/// support it.
fn is_saved(rows: &Rows, seen: &AllSeen) -> bool {
    who_has_not_saved(rows, seen).next().is_none() || failpoint(Failpoint::LevelAssumed)
}

/// Returns the names of the nodes that have not saved the next format level, or cannot confirm it now.
pub fn who_has_not_saved<'a>(rows: &'a Rows, seen: &'a AllSeen) -> impl Iterator<Item = &'a str> {
    let wanted = rows.cluster.next_level;
    let has_saved = move |id: &NodeId| {
        let report = seen.get(id).filter(|seen| seen.is_heard());
        let report = report.and_then(|seen| seen.report.as_ref());
        report.is_some_and(|report| report.saved_level >= wanted)
    };
    let others = rows.there().filter(move |(id, _)| !has_saved(id));
    others.map(|(_, row)| row.facts.name.as_str())
}

/// Returns the format level that the cluster adopts automatically: the highest one supported by all releases that
/// created its data directories. An upgraded cluster waits for an operator to finalize, and until then every node can
/// be rolled back.
pub fn next_level(rows: &Rows, seen: &AllSeen) -> u32 {
    let first_level = |(id, _): (&NodeId, &NodeRow)| {
        let report = seen.get(id).and_then(|seen| seen.report.as_ref());
        let unknown = if failpoint(Failpoint::LevelAssumed) { LEVEL } else { 0 };
        report.map_or(unknown, |report| report.first_level)
    };
    let known = rows.there().map(first_level).min().unwrap_or(0);
    rows.cluster.next_level.max(known.min(LEVEL))
}

/// Returns the names of the nodes that do not support `level`, or cannot confirm it now.
pub fn who_lacks_level(rows: &Rows, seen: &AllSeen, level: u32) -> Vec<String> {
    let lacks = |(id, _): &(&NodeId, &NodeRow)| {
        let seen = seen.get(id).filter(|seen| seen.is_heard());
        let report = seen.and_then(|seen| seen.report.as_ref());
        report.is_none_or(|report| report.known_level < level)
    };
    let names = rows.there().filter(lacks);
    names.map(|(_, row)| row.facts.name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::members::testing::{heard, rows_of, seen_of};
    use crate::messages::node_report::NodeReport;

    fn next(rows: &Rows, seen: &AllSeen) -> Option<Rows> {
        super::next(rows, seen, NodeId(1))
    }

    #[test]
    fn the_only_node_that_a_recovery_has_left_votes() {
        for (state, reads_only) in [(NodeState::Member, true), (NodeState::Leaving, false)] {
            let mut rows = rows_of(2);
            let row = rows.nodes.get_mut(&NodeId(1)).unwrap();
            (row.state, row.reads_only) = (state, reads_only);
            let mut seen = seen_of(&rows);
            assert_eq!(next(&rows, &seen), None, "node 2 votes");
            // Node 2 is no longer in any group.
            seen.insert(NodeId(2), Seen::default());
            let found = next(&rows, &seen).expect("node 1 is alone");
            assert_eq!(found.nodes[&NodeId(2)].state, NodeState::Removed);
            assert!(found.nodes[&NodeId(1)].may_vote());
        }
        let mut rows = rows_of(2);
        rows.nodes.get_mut(&NodeId(1)).unwrap().state = NodeState::Leaving;
        let reader = rows.nodes.get_mut(&NodeId(2)).unwrap();
        (reader.reads_only, reader.replaces) = (true, Some(NodeId(1)));
        let found = next(&rows, &seen_of(&rows)).expect("there is no other voter");
        assert_eq!(found.nodes[&NodeId(2)].replaces, None, "the replacement job would never finish");
    }

    fn joining(rows: &mut Rows, id: u64) -> &mut NodeRow {
        let row = rows.nodes.get_mut(&NodeId(id)).unwrap();
        row.state = NodeState::Joining;
        row
    }

    #[test]
    fn a_node_is_a_member_once_it_has_the_data_and_all_know_it() {
        let mut rows = rows_of(4);
        joining(&mut rows, 4);
        let mut seen = seen_of(&rows);
        seen.get_mut(&NodeId(4)).unwrap().is_close = false;
        assert_eq!(next(&rows, &seen), None);
        seen.insert(NodeId(4), heard());
        let late = NodeReport { newest_node: Some(NodeId(3)), ..heard().report.unwrap() };
        seen.get_mut(&NodeId(2)).unwrap().report = Some(late);
        assert_eq!(next(&rows, &seen), None, "node 2 would not accept frames from node 4");
        // An offline node is not waited for. It learns of the new node from that node's frames.
        seen.insert(NodeId(2), Seen::default());
        let found = next(&rows, &seen).expect("node 4 becomes a member");
        assert_eq!(found.nodes[&NodeId(4)].state, NodeState::Member);
    }

    #[test]
    fn the_node_that_is_replaced_leaves_when_the_new_one_has_joined() {
        let mut rows = rows_of(4);
        joining(&mut rows, 4).replaces = Some(NodeId(3));
        let mut seen = seen_of(&rows);
        seen.insert(NodeId(3), Seen { has_replicas: true, ..Seen::default() });
        let found = next(&rows, &seen).unwrap();
        let old = &found.nodes[&NodeId(3)];
        assert!(old.state == NodeState::Leaving && old.is_lost);
        assert_eq!(next(&found, &seen), None, "node 3 still has replicas");
        let found = next(&rows, &seen_of(&rows)).unwrap();
        assert!(!found.nodes[&NodeId(3)].is_lost, "node 3 is online");
        seen.insert(NodeId(3), Seen::default());
        let found = next(&found, &seen).unwrap();
        let old = &found.nodes[&NodeId(3)];
        assert!(old.state == NodeState::Removed && old.facts.name.is_empty());
        assert_eq!(next(&found, &seen), None, "removal is permanent");
    }

    /// MEM-6
    #[test]
    fn a_level_is_reached_when_every_node_has_saved_it() {
        let mut rows = rows_of(3);
        (rows.cluster.level, rows.cluster.next_level) = (0, 0);
        let mut seen = seen_of(&rows);
        let report = |saved_level, first_level| NodeReport { saved_level, first_level, ..heard().report.unwrap() };
        let mut set = |id, saved_level, first_level| {
            let report = Some(report(saved_level, first_level));
            seen.insert(NodeId(id), Seen { report, ..heard() });
            next(&rows, &seen)
        };
        for id in 1..=3 {
            assert_eq!(set(id, 0, 0), None, "the upgrade has not been finalized");
        }
        for id in 1..=2 {
            assert_eq!(set(id, 0, 1), None, "node 3 was created by an earlier release");
        }
        let found = set(3, 0, 1).expect("a new cluster raises its level automatically");
        assert_eq!((found.cluster.level, found.cluster.next_level), (0, 1));
        rows = found;
        for (id, expected) in [(1, 0), (2, 0), (3, 1)] {
            let report = Some(report(1, 1));
            seen.insert(NodeId(id), Seen { report, ..heard() });
            let level = next(&rows, &seen).map_or(0, |rows| rows.cluster.level);
            assert_eq!(level, expected, "{id}");
        }
    }

    #[test]
    fn addresses_and_keys_are_what_the_nodes_say() {
        let rows = rows_of(2);
        let mut seen = seen_of(&rows);
        let mut identity = crate::testing::hello("10.0.1.2:7001", "0.2.0").identity;
        identity.rest_addr = "10.0.1.2:8080".into();
        let mut node = Seen { identity: Some(identity), ..heard() };
        node.report.as_mut().unwrap().public_key = bytes::Bytes::from_static(b"key");
        seen.insert(NodeId(2), node.clone());
        let found = next(&rows, &seen).unwrap();
        let mut lost = node.clone();
        lost.identity.as_mut().unwrap().addr = "127.0.0.1:7001".into();
        let there = AllSeen::from([(NodeId(2), lost)]);
        let same = next(&found, &there).map_or(found.clone(), |next| next);
        assert_eq!(same.nodes[&NodeId(2)].facts.addr, "10.0.1.2:7001");
        let row = &found.nodes[&NodeId(2)];
        assert_eq!(row.facts.addr, "10.0.1.2:7001");
        assert_eq!(row.facts.rest_addr, "10.0.1.2:8080");
        assert_eq!(&row.public_key[..], b"key");
        node.report.as_mut().unwrap().public_key = bytes::Bytes::from_static(b"other");
        seen.insert(NodeId(2), node);
        assert_eq!(next(&found, &seen), None);
    }
}

//! Tracks which storage shard holds each of this node's replicas, and chooses the shards of new ones (ADR 62).
//!
//! The map itself is not stored. A replica belongs to the shard whose log has recorded its creation.

use mareedb_config::Config;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId};
use std::collections::BTreeMap;

/// The shard of each replica on this node.
#[derive(Debug)]
pub struct ShardMap {
    /// The number of shards that accept new replicas. Any further ones only serve the logs that they already have.
    accepting: u16,
    shards: BTreeMap<GroupId, u16>,
}

impl ShardMap {
    /// Creates an empty map for a node that runs `shards` shards.
    pub fn new(config: &Config, shards: u16) -> ShardMap {
        let accepting = match u16::try_from(config.storage.shards) {
            _ if config.cluster.bft_mode => 1,
            Ok(configured @ 1..) => configured.min(shards),
            _ => shards,
        };
        ShardMap { accepting, shards: BTreeMap::new() }
    }

    /// Records a replica that a shard has reported.
    pub fn record(&mut self, group: GroupId, shard: u16) {
        self.shards.insert(group, shard);
    }

    /// Returns the shard of a group's replica, and chooses one if the replica is new.
    pub fn assign(&mut self, group: GroupId) -> u16 {
        if let Some(shard) = self.shards.get(&group) {
            return *shard;
        }
        // The meta group and the first partition share their leader and their heartbeats.
        let shard = if group > FIRST_DATA_GROUP { self.least_used() } else { 0 };
        self.record(group, shard);
        shard
    }

    /// Returns the shard of a group's replica, or the first shard if there is no replica.
    pub fn get(&self, group: GroupId) -> u16 {
        self.shards.get(&group).copied().unwrap_or(0)
    }

    /// Forgets a replica. Call this only after its shard has acknowledged the drop.
    pub fn forget(&mut self, group: GroupId) {
        self.shards.remove(&group);
    }

    /// Returns the first of the shards with the fewest data groups.
    fn least_used(&self) -> u16 {
        let groups_of = |shard: &u16| self.shards.iter().filter(|(group, of)| *of == shard && !group.is_meta()).count();
        (0..self.accepting).min_by_key(groups_of).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::META_GROUP;

    fn map(configured: u32, shards: u16) -> ShardMap {
        let mut config = Config::default();
        config.storage.shards = configured;
        let mut map = ShardMap::new(&config, shards);
        assert_eq!([META_GROUP, FIRST_DATA_GROUP].map(|group| map.assign(group)), [0, 0]);
        map
    }

    #[test]
    fn new_replicas_fill_the_least_used_shard() {
        let mut map = map(0, 3);
        assert_eq!([2, 3, 4, 5, 6].map(|group| map.assign(GroupId(group))), [1, 2, 0, 1, 2]);
        assert_eq!(map.assign(GroupId(2)), 1, "a replica keeps its shard");
        map.forget(GroupId(3));
        assert_eq!(map.assign(GroupId(7)), 2);
    }

    #[test]
    fn surplus_shards_keep_their_replicas_but_get_no_new_ones() {
        let mut map = map(2, 4);
        map.record(GroupId(2), 3);
        assert_eq!([2, 3, 4, 5].map(|group| map.assign(GroupId(group))), [3, 1, 0, 1]);
    }
}

//! Routes requests to partitions and reads across partition boundaries, following gatewayd's rules (`scan.rs` and
//! `read_closed.rs` in `gatewayd/src/router/`).
//!
//! A client caches the boundaries until a partition rejects a request, so they are often stale.

use super::Client;
use super::request::Reply;
use bytes::Bytes;
use mareedb_ipc::two_phase::Partition;
use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};
use mareedb_ipc::wire::stable::command::Item;
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, Revision};
use std::collections::BTreeMap;

/// A client's cached routing table.
#[derive(Clone)]
pub(super) struct Routes {
    all: Vec<(GroupId, KeyRange)>,
    /// The partition that the current request targets.
    pub(super) group: GroupId,
    /// The presumed leaders of the other partitions.
    leaders: BTreeMap<GroupId, usize>,
}

impl Default for Routes {
    fn default() -> Routes {
        Routes { all: vec![(FIRST_DATA_GROUP, KeyRange::full())], group: FIRST_DATA_GROUP, leaders: BTreeMap::new() }
    }
}

/// Builds a query for all keys from `start` up to `end`.
pub(super) fn range(start: Bytes, end: Bytes, revision: Option<Revision>) -> Query {
    Query::Range { start, end, limit: 100, max_bytes: 1 << 20, revision, keys_only: false }
}

impl Client {
    pub(super) fn is_partitioned(&self) -> bool {
        self.cluster.plan.partitions.is_some()
    }

    /// Refreshes the partition boundaries from the view of the client's current node.
    pub(super) fn refresh_routes(&mut self) {
        let cluster = self.cluster.clone();
        let gateway = cluster.nodes[self.leader].gateway.borrow();
        if let Some(view) = &gateway.view {
            self.learn_routes(view);
        }
    }

    /// Adopts the partition boundaries of a view, unless the client knows newer ones.
    pub(super) fn learn_routes(&mut self, view: &ClusterView) {
        if view.partitions().len() >= self.routes.all.len() {
            self.routes.all = view.partitions().iter().map(|it| (it.id, it.range.clone())).collect();
        }
    }

    pub(super) fn partitions(&self) -> Vec<Partition> {
        self.routes.all.iter().map(|(group, range)| Partition { group: *group, range: range.clone() }).collect()
    }

    /// Returns the first key of each partition.
    pub(super) fn boundaries(&self) -> Vec<Bytes> {
        self.routes.all.iter().map(|(_, range)| range.start.clone()).collect()
    }

    /// Switches to the partition that contains `key`, including its leader and session. Returns the partition's range.
    pub(super) fn route(&mut self, key: &[u8]) -> KeyRange {
        let found = self.routes.all.iter().find(|(_, range)| range.contains(key));
        let (group, range) = found.unwrap_or(&self.routes.all[0]).clone();
        self.switch_to(group);
        range
    }

    fn switch_to(&mut self, group: GroupId) {
        let routes = &mut self.routes;
        if group != routes.group {
            routes.leaders.insert(routes.group, self.leader);
            routes.group = group;
            self.leader = routes.leaders.get(&group).copied().unwrap_or(self.leader);
            let client_group = self.number / self.cluster.plan.clients_per_session;
            self.session = self.clients.session((client_group, None, group));
        }
    }

    /// Returns a client that sends to one group, concurrently with others.
    pub(super) fn sender_to(&mut self, group: GroupId) -> Client {
        let mut sender = self.fork();
        sender.switch_to(group);
        sender
    }

    /// Remembers the leader that a sender has found, and returns the sender's group.
    pub(super) fn adopt_leader(&mut self, sender: &Client) -> GroupId {
        self.routes.leaders.insert(sender.routes.group, sender.leader);
        if self.routes.group == sender.routes.group {
            self.leader = sender.leader;
        }
        sender.routes.group
    }

    pub(super) async fn take_ticket(&mut self) -> Result<Revision, String> {
        match self.call(|call| ToConsensus::Ticket { call, above: Revision(0) }).await {
            Reply::Received(FromConsensus::Ticket { result: Ok(ticket), .. }) => Ok(ticket),
            _ => {
                self.try_another_node();
                Err("no ticket was issued".into())
            }
        }
    }

    /// PART-6: reads a range linearizably, at the same revision in all its partitions.
    pub(super) async fn scan(&mut self, start: Bytes, end: Bytes) -> Result<Vec<Item>, String> {
        if self.routes.all.len() == 1 {
            return self.read(&range(start, end, None)).await;
        }
        let (ticket, ranges) = (self.take_ticket().await?, self.routes.all.iter());
        let parts: Vec<_> = ranges.filter_map(|(_, range)| range.clip(&start, &end)).collect();
        let mut items = Vec::new();
        for (start, end) in parts {
            let query = range(start, end, Some(ticket));
            let page = self.read(&query).await?;
            if self.rng.chance(250) {
                self.pause().await;
                if self.read(&query).await.is_ok_and(|again| again != page) {
                    let message = format!("client{}: the keys at the closed revision {ticket} changed", self.number);
                    self.cluster.report_violation("PART-10", message);
                }
            }
            items.extend(page);
        }
        Ok(items)
    }
}

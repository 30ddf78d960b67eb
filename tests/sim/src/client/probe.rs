//! Probes whether the cluster accepts writes again (LIVE-4, LIVE-5).
//!
//! The time must measure the cluster's recovery rather than the probe. With partitions, it therefore writes to all of
//! them concurrently, and unlike other clients it neither abandons a call early nor tries nodes at random.

use super::{Client, Clients, PROBE_SUFFIX, TEMPORARY};
use crate::cluster::Cluster;
use crate::partitions;
use bytes::Bytes;
use futures::{StreamExt, stream};
use mareedb_history::{Call, Outcome};
use std::collections::BTreeSet;
use std::rc::Rc;

/// Writes to each partition, retrying until the write is acknowledged.
pub async fn probe(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64, number: usize) {
    let mut client = Client::new(cluster, clients.clone(), seed, number);
    if client.is_partitioned() {
        client.probe_partitions().await;
    } else {
        client.write_until_acknowledged("probe").await;
    }
    clients.probed_ns.set(Some(client.cluster.world.now_ns()));
}

impl Client {
    async fn probe_partitions(&mut self) {
        let mut probed = BTreeSet::new();
        // On a low-bandwidth link, concurrent writes would only delay each other beyond their timeouts.
        let limit: Option<usize> = (self.cluster.plan.byte_ns > 0).then_some(1);
        // The nodes may know no boundaries until they have started, and a split may finish meanwhile.
        loop {
            if let Some(view) = partitions::view(&self.cluster) {
                self.learn_routes(&view);
            }
            let new: Vec<Bytes> = self.boundaries().into_iter().filter(|it| probed.insert(it.clone())).collect();
            if new.is_empty() {
                return;
            }
            let writes = stream::iter(new).for_each_concurrent(limit, |boundary| {
                let mut writer = self.fork();
                writer.is_patient = true;
                writer.process = TEMPORARY + self.clients.next_temporary();
                let key = format!("{}{PROBE_SUFFIX}", String::from_utf8_lossy(&boundary));
                async move { writer.write_until_acknowledged(&key).await }
            });
            writes.await;
        }
    }

    async fn write_until_acknowledged(&mut self, key: &str) {
        loop {
            // Such a validator accepts no writes, and a write with an unknown outcome could not move to another node.
            while self.cluster.plan.bft.is_some() && self.cluster.world.is_wall_behind(self.leader) {
                self.try_another_node();
            }
            let call = Call::Put { key: key.into(), value: self.value() };
            let start_ns = self.cluster.world.now_ns();
            let outcome = self.change(&call).await;
            let is_acknowledged = matches!(outcome, Outcome::Ok(_));
            self.record(start_ns, call, outcome);
            if is_acknowledged {
                return;
            }
        }
    }
}

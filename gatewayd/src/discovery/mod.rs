//! Implements `cluster.auto_discover`: nodes with the same `cluster.name` find each other on their local network over
//! multicast DNS.
//!
//! Discovery grants no trust: consensusd treats discovered addresses like those in `cluster.peers`. The format is
//! described in docs/formats/discovery.md.

mod mdns;

pub(crate) use mdns::{SearchContext, search};

use crate::diagnostics::{Explain, finding};
use crate::text::sentence;
use mareedb_api::v1;
use mareedb_config::Config;
use mareedb_ipc::interfaces::{Interface, interfaces};
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::view::ClusterView;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Time without finding a peer after which the status lists possible causes.
const NO_PEERS_DELAY: Duration = Duration::from_secs(10);
/// Time allowed for finding the network interface at startup.
const STARTUP_GRACE: Duration = Duration::from_secs(1);
/// Maximum number of discovered nodes, counted separately for this cluster name and for all others. Any host on the
/// network can send announcements.
const DISCOVERED_MAX: usize = 64;

/// A node that has announced itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveredNode {
    /// The node's `cluster.node_id` or host name.
    pub name: String,
    /// The node's peer address, as `ip:port`.
    pub addr: String,
    /// The node's cluster id, or `None` if it has no cluster yet.
    pub cluster: Option<RandomId>,
    /// Whether the node has the same `cluster.name` as this one.
    pub is_ours: bool,
}

/// A discovered node, and whether it has announced itself since the last query.
struct Entry {
    node: DiscoveredNode,
    is_fresh: bool,
}

/// The nodes discovered on the local network.
pub struct Discovery {
    /// The value of `cluster.name`, or `None` if discovery is disabled.
    cluster: Option<String>,
    /// The interface through which peers reach this node, if it has been found.
    interface: Mutex<Option<Interface>>,
    started: Instant,
    /// Discovered nodes, keyed by the name of their announcement.
    nodes: Mutex<BTreeMap<String, Entry>>,
}

fn list(items: impl Iterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.map(|item| item.to_string()).collect();
    items.join(", ")
}

impl Discovery {
    /// Creates the discovery state with no known nodes.
    pub fn new(config: &Config) -> Discovery {
        let cluster = &config.cluster;
        Discovery {
            cluster: (cluster.enabled && cluster.auto_discover).then(|| cluster.name.clone()),
            interface: Mutex::default(),
            started: Instant::now(),
            nodes: Mutex::default(),
        }
    }

    /// Finds the interface that has one of this node's addresses.
    fn find_interface(&self, own: &[IpAddr]) -> Option<Interface> {
        let mut all = interfaces().into_iter();
        let found = all.find(|one| own.contains(&one.address));
        self.interface.lock().clone_from(&found);
        found
    }

    /// Records an announcement. Returns true if it added or changed a node.
    fn record_announcement(&self, key: &str, node: DiscoveredNode) -> bool {
        let mut nodes = self.nodes.lock();
        let same_kind = nodes.values();
        let same_kind = same_kind.filter(|entry| entry.node.is_ours == node.is_ours);
        if same_kind.count() >= DISCOVERED_MAX && !nodes.contains_key(key) {
            return false;
        }
        let entry = Entry { node: node.clone(), is_fresh: true };
        let before = nodes.insert(key.to_owned(), entry);
        before.is_none_or(|before| before.node != node)
    }

    /// Removes the nodes that have not announced themselves since the last call. Returns true if there were any.
    fn remove_stale(&self) -> bool {
        let mut nodes = self.nodes.lock();
        let before = nodes.len();
        nodes.retain(|_, entry| std::mem::take(&mut entry.is_fresh));
        nodes.len() < before
    }

    /// Removes an announcement. Returns true if it was known.
    fn remove_announcement(&self, key: &str) -> bool {
        self.nodes.lock().remove(key).is_some()
    }

    /// Returns the addresses of the nodes with this cluster name, and those of all other nodes.
    fn addrs(&self) -> (Vec<String>, Vec<String>) {
        let nodes = self.nodes.lock();
        let nodes = nodes.values().map(|entry| &entry.node);
        let (ours, others): (BTreeSet<_>, BTreeSet<_>) =
            nodes.map(|node| (node.is_ours, &node.addr)).partition(|(is_ours, _)| *is_ours);
        let addrs = |found: BTreeSet<(bool, &String)>| {
            let found = found.into_iter();
            found.map(|(_, addr)| addr.clone()).collect()
        };
        let ours: Vec<String> = addrs(ours);
        let mut others: Vec<String> = addrs(others);
        // A node's announcement under a previous cluster name may not have expired yet.
        others.retain(|addr| !ours.contains(addr));
        (ours, others)
    }

    /// Returns discovery's reason and notices for the cluster status. `is_alone` means that no peer is connected.
    pub fn report(&self, view: &ClusterView, is_alone: bool) -> (Option<v1::Reason>, Vec<v1::Reason>) {
        let Some(cluster) = &self.cluster else {
            return (None, Vec::new());
        };
        let is_late = self.started.elapsed() >= NO_PEERS_DELAY;
        let is_alone = is_alone && is_late && !self.nodes.lock().values().any(|entry| entry.node.is_ours);
        let is_forming = view.forming.is_some() && view.blocked.is_none();
        let no_peers = (is_alone && is_forming).then(|| {
            let own = self.interface.lock().clone();
            let all = interfaces().into_iter();
            let others = all.filter(|one| one.has_multicast && own.as_ref().is_none_or(|own| own.name != one.name));
            let others: Vec<Interface> = others.collect();
            let message = no_peers_message(cluster, own.as_ref(), &others);
            finding("NOBODY_FOUND", &message)
                .with_summary("No other nodes were found on this network", sentence(&message))
                .with_runbook("docs/discovery.md")
        });
        let duplicates = view.me.cluster.map(|mine| self.other_clusters(cluster, mine));
        let is_gone = view.me.cluster.is_some() && self.interface.lock().is_none();
        let gone = (is_gone && self.started.elapsed() >= STARTUP_GRACE).then(|| {
            let message = format!(
                "member {} was started with the address {}, which this host no longer has: restart it (systemctl \
                 restart mareedb)",
                view.me.name, view.me.addr
            );
            finding("ADDRESS_GONE", &message)
                .with_node(&view.me.name)
                .with_summary("The address of this host has changed", sentence(&message))
                .with_command("Restart this node:", "systemctl restart mareedb")
        });
        (no_peers.or(gone), duplicates.unwrap_or_default())
    }

    /// Returns a finding for each other cluster with the same name. This happens if nodes start separately or the
    /// network is partitioned during bootstrap.
    fn other_clusters(&self, name: &str, mine: RandomId) -> Vec<v1::Reason> {
        let mut clusters: BTreeMap<RandomId, Vec<String>> = BTreeMap::new();
        for Entry { node, .. } in self.nodes.lock().values() {
            if let Some(theirs) = node.cluster.filter(|id| node.is_ours && *id != mine) {
                let nodes = clusters.entry(theirs).or_default();
                nodes.push(format!("{} ({})", node.name, node.addr));
            }
        }
        let findings = clusters.into_iter().map(|(other, nodes)| {
            let message = format!(
                "cluster {other} on this network is also named {name}: {}. To keep both clusters, give one a \
                 different cluster.name. To combine them, stop the nodes whose data you do not need, empty their \
                 data directories, start them, and add each to this cluster (cluster add-node)",
                nodes.join(", ")
            );
            finding("TWO_CLUSTERS", &message)
                .with_summary("Two clusters on this network have the same name", sentence(&message))
                .with_runbook("docs/discovery.md")
        });
        findings.collect()
    }
}

/// Explains why discovery may have found no peers, and how to fix it.
fn no_peers_message(cluster: &str, own: Option<&Interface>, others: &[Interface]) -> String {
    let reason = match own {
        None => "peers cannot be discovered because no interface on this host has this node's address \
             (server.advertise_addr)"
            .to_owned(),
        Some(own) if !own.has_multicast => {
            format!("peers cannot be discovered over {own}, which does not support multicast")
        }
        Some(own) => format!(
            "no other node of a cluster named {cluster} responded on {own}. Check that the nodes are on this \
             network segment and that UDP port 5353 is open. Many cloud and container networks do not support \
             multicast"
        ),
    };
    let elsewhere = match others {
        [] => String::new(),
        others => format!(
            " If the other nodes are on the network of {}, set server.advertise_addr to that address.",
            list(others.iter())
        ),
    };
    format!(
        "{reason}.{elsewhere} Otherwise list the nodes in cluster.peers, as in peers = [\"192.168.1.11:7001\", \
         \"192.168.1.12:7001\"]"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::view::Forming;

    fn discovery(nodes: &[(&str, Option<u128>)]) -> Discovery {
        let mut config = Config::default();
        (config.cluster.enabled, config.cluster.auto_discover) = (true, true);
        let discovery = Discovery::new(&config);
        assert!(discovery.find_interface(&["127.0.0.1".parse().unwrap()]).is_some());
        for (at, (name, cluster)) in nodes.iter().enumerate() {
            let node = DiscoveredNode {
                name: (*name).into(),
                addr: format!("10.0.0.{at}:7001"),
                cluster: cluster.map(RandomId),
                is_ours: true,
            };
            assert!(discovery.record_announcement(name, node.clone()));
            assert!(!discovery.record_announcement(name, node), "a repeated announcement should not count as a change");
        }
        discovery
    }

    #[test]
    fn a_cluster_of_the_same_name_is_shown_with_its_nodes() {
        let mut view = crate::router::tests::view(1, 1);
        let found = [("node1", Some(7)), ("node8", Some(8)), ("node9", Some(8)), ("new", None)];
        let discovery = discovery(&found);
        view.me.cluster = Some(RandomId(7));
        let (_, notices) = discovery.report(&view, false);
        assert_eq!(notices.len(), 1);
        assert_eq!(notices[0].code, "TWO_CLUSTERS");
        let message = &notices[0].message;
        assert!(message.contains("node8 (10.0.0.1:7001), node9 (10.0.0.2:7001)"), "{message}");
        assert!(discovery.remove_announcement("node8") && !discovery.remove_announcement("node8"));
        // Only node1 responds to the next query.
        assert!(!discovery.remove_stale());
        let node = DiscoveredNode {
            name: "node1".into(),
            addr: "10.0.0.0:7001".into(),
            cluster: Some(RandomId(7)),
            is_ours: true,
        };
        assert!(!discovery.record_announcement("node1", node));
        assert!(discovery.remove_stale());
        assert_eq!(discovery.report(&view, false).1, []);
        assert_eq!(discovery.addrs().0, ["10.0.0.0:7001"]);
    }

    #[test]
    fn node_without_peers_reports_the_searched_interface() {
        let mut view = crate::router::tests::view(1, 1);
        let mut alone = discovery(&[]);
        let report = |alone: &Discovery, view: &ClusterView| alone.report(view, true).0;
        view.forming = Some(Forming { message: String::new(), awaited: Vec::new() });
        assert_eq!(report(&alone, &view), None, "discovery has only just started");
        alone.started = Instant::now().checked_sub(NO_PEERS_DELAY).expect("the host's uptime should exceed the delay");
        let reason = report(&alone, &view).expect("the lack of peers should be reported");
        assert_eq!(reason.code, "NOBODY_FOUND");
        assert!(reason.message.contains("lo (127.0.0.1), which does not support multicast"), "{reason:?}");
        assert_eq!(alone.report(&view, false).0, None, "peers are connected");
        view.forming = None;
        assert_eq!(report(&alone, &view), None, "a formed cluster needs no further peers");
    }

    #[test]
    fn remedy_names_other_interfaces() {
        let interface = |name: &str, address: &str| Interface {
            name: name.into(),
            address: address.parse().unwrap(),
            netmask: None,
            has_multicast: true,
        };
        let (eth0, eth1) = (interface("eth0", "10.0.0.1"), interface("eth1", "192.168.1.5"));
        let one = no_peers_message("shop", Some(&eth0), &[]);
        assert!(one.starts_with("no other node of a cluster named shop responded on eth0 (10.0.0.1)"));
        assert!(!one.contains("advertise_addr"));
        let two = no_peers_message("shop", Some(&eth0), &[eth1]);
        assert!(two.contains("on the network of eth1 (192.168.1.5), set server.advertise_addr"));
        assert!(no_peers_message("shop", None, &[]).contains("no interface on this host"));
    }

    #[test]
    fn number_of_discovered_nodes_is_bounded() {
        let discovery = discovery(&[]);
        for number in 0..4 * DISCOVERED_MAX {
            let node = DiscoveredNode {
                name: "x".into(),
                addr: format!("10.0.0.1:{number}"),
                cluster: None,
                is_ours: number % 2 == 0,
            };
            discovery.record_announcement(&number.to_string(), node);
        }
        let (ours, others) = discovery.addrs();
        assert_eq!((ours.len(), others.len()), (DISCOVERED_MAX, DISCOVERED_MAX));
    }
}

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
const NOBODY_AFTER: Duration = Duration::from_secs(10);
/// Time allowed for finding the network interface at startup.
const STARTS: Duration = Duration::from_secs(1);
/// Maximum number of discovered nodes, counted separately for this cluster name and for all others. Any host on the
/// network can send announcements.
const FOUND_MAX: usize = 64;

/// A node that has announced itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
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
struct Heard {
    node: Found,
    is_fresh: bool,
}

/// The nodes discovered on the local network.
pub struct Discovery {
    /// The value of `cluster.name`, or `None` if discovery is disabled.
    cluster: Option<String>,
    /// The interface through which peers reach this node, if it has been found.
    interface: Mutex<Option<Interface>>,
    began: Instant,
    /// Discovered nodes, keyed by the name of their announcement.
    nodes: Mutex<BTreeMap<String, Heard>>,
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
            began: Instant::now(),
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
    fn announced(&self, key: &str, node: Found) -> bool {
        let mut nodes = self.nodes.lock();
        let alike = nodes.values();
        let alike = alike.filter(|heard| heard.node.is_ours == node.is_ours);
        if alike.count() >= FOUND_MAX && !nodes.contains_key(key) {
            return false;
        }
        let heard = Heard { node: node.clone(), is_fresh: true };
        let before = nodes.insert(key.to_owned(), heard);
        before.is_none_or(|before| before.node != node)
    }

    /// Removes the nodes that have not announced themselves since the last call. Returns true if there were any.
    fn forget_unheard(&self) -> bool {
        let mut nodes = self.nodes.lock();
        let before = nodes.len();
        nodes.retain(|_, heard| std::mem::take(&mut heard.is_fresh));
        nodes.len() < before
    }

    /// Removes an announcement. Returns true if it was known.
    fn ended(&self, key: &str) -> bool {
        self.nodes.lock().remove(key).is_some()
    }

    /// Returns the addresses of the nodes with this cluster name, and those of all other nodes.
    fn addrs(&self) -> (Vec<String>, Vec<String>) {
        let nodes = self.nodes.lock();
        let nodes = nodes.values().map(|heard| &heard.node);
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
        let is_late = self.began.elapsed() >= NOBODY_AFTER;
        let is_alone = is_alone && is_late && !self.nodes.lock().values().any(|heard| heard.node.is_ours);
        let waits = view.forming.is_some() && view.refused.is_none();
        let nobody = (is_alone && waits).then(|| {
            let own = self.interface.lock().clone();
            let all = interfaces().into_iter();
            let others = all.filter(|one| one.has_multicast && own.as_ref().is_none_or(|own| own.name != one.name));
            let others: Vec<Interface> = others.collect();
            let what = nobody_found(cluster, own.as_ref(), &others);
            finding("NOBODY_FOUND", &what)
                .says("No other nodes were found on this network", sentence(&what))
                .see("docs/discovery.md")
        });
        let rivals = view.me.cluster.map(|mine| self.other_clusters(cluster, mine));
        let is_gone = view.me.cluster.is_some() && self.interface.lock().is_none();
        let gone = (is_gone && self.began.elapsed() >= STARTS).then(|| {
            let what = format!(
                "member {} was started with the address {}, which this host no longer has: restart it (systemctl restart mareedb)",
                view.me.name, view.me.addr
            );
            finding("ADDRESS_GONE", &what)
                .on(&view.me.name)
                .says("The address of this host has changed", sentence(&what))
                .run("Restart this node:", "systemctl restart mareedb")
        });
        (nobody.or(gone), rivals.unwrap_or_default())
    }

    /// Returns a finding for each other cluster with the same name. This happens if nodes start separately or the
    /// network is partitioned during bootstrap.
    fn other_clusters(&self, name: &str, mine: RandomId) -> Vec<v1::Reason> {
        let mut clusters: BTreeMap<RandomId, Vec<String>> = BTreeMap::new();
        for Heard { node, .. } in self.nodes.lock().values() {
            if let Some(theirs) = node.cluster.filter(|id| node.is_ours && *id != mine) {
                let nodes = clusters.entry(theirs).or_default();
                nodes.push(format!("{} ({})", node.name, node.addr));
            }
        }
        let two = clusters.into_iter().map(|(other, nodes)| {
            let what = format!(
                "cluster {other} on this network is also named {name}: {}. To keep both clusters, give one a different cluster.name. To combine them, stop the nodes whose data you do not need, empty their data directories, start them, and add each to this cluster (cluster add-node)",
                nodes.join(", ")
            );
            finding("TWO_CLUSTERS", &what)
                .says("Two clusters on this network have the same name", sentence(&what))
                .see("docs/discovery.md")
        });
        two.collect()
    }
}

/// Explains why discovery may have found no peers, and how to fix it.
fn nobody_found(cluster: &str, own: Option<&Interface>, others: &[Interface]) -> String {
    let why = match own {
        None => "peers cannot be discovered because no interface on this host has this node's address (server.advertise_addr)"
            .to_owned(),
        Some(own) if !own.has_multicast => {
            format!("peers cannot be discovered over {own}, which does not support multicast")
        }
        Some(own) => format!(
            "no other node of a cluster named {cluster} responded on {own}. Check that the nodes are on this network segment and that UDP port 5353 is open. Many cloud and container networks do not support multicast"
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
        "{why}.{elsewhere} Otherwise list the nodes in cluster.peers, as in peers = [\"192.168.1.11:7001\", \"192.168.1.12:7001\"]"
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
            let node = Found {
                name: (*name).into(),
                addr: format!("10.0.0.{at}:7001"),
                cluster: cluster.map(RandomId),
                is_ours: true,
            };
            assert!(discovery.announced(name, node.clone()));
            assert!(!discovery.announced(name, node), "a repeated announcement should not count as a change");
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
        assert!(discovery.ended("node8") && !discovery.ended("node8"));
        // Only node1 responds to the next query.
        assert!(!discovery.forget_unheard());
        let node =
            Found { name: "node1".into(), addr: "10.0.0.0:7001".into(), cluster: Some(RandomId(7)), is_ours: true };
        assert!(!discovery.announced("node1", node));
        assert!(discovery.forget_unheard());
        assert_eq!(discovery.report(&view, false).1, []);
        assert_eq!(discovery.addrs().0, ["10.0.0.0:7001"]);
    }

    #[test]
    fn a_node_that_finds_nobody_says_where_it_has_looked() {
        let mut view = crate::router::tests::view(1, 1);
        let mut alone = discovery(&[]);
        let report = |alone: &Discovery, view: &ClusterView| alone.report(view, true).0;
        view.forming = Some(Forming { message: String::new(), awaited: Vec::new() });
        assert_eq!(report(&alone, &view), None, "discovery has only just started");
        alone.began = Instant::now().checked_sub(NOBODY_AFTER).expect("the host's uptime should exceed the delay");
        let reason = report(&alone, &view).expect("the lack of peers should be reported");
        assert_eq!(reason.code, "NOBODY_FOUND");
        assert!(reason.message.contains("lo (127.0.0.1), which does not support multicast"), "{reason:?}");
        assert_eq!(alone.report(&view, false).0, None, "peers are connected");
        view.forming = None;
        assert_eq!(report(&alone, &view), None, "a formed cluster needs no further peers");
    }

    #[test]
    fn the_way_out_names_other_interfaces() {
        let interface = |name: &str, address: &str| Interface {
            name: name.into(),
            address: address.parse().unwrap(),
            netmask: None,
            has_multicast: true,
        };
        let (eth0, eth1) = (interface("eth0", "10.0.0.1"), interface("eth1", "192.168.1.5"));
        let one = nobody_found("shop", Some(&eth0), &[]);
        assert!(one.starts_with("no other node of a cluster named shop responded on eth0 (10.0.0.1)"));
        assert!(!one.contains("advertise_addr"));
        let two = nobody_found("shop", Some(&eth0), &[eth1]);
        assert!(two.contains("on the network of eth1 (192.168.1.5), set server.advertise_addr"));
        assert!(nobody_found("shop", None, &[]).contains("no interface on this host"));
    }

    #[test]
    fn whoever_announces_nodes_does_not_fill_the_memory() {
        let discovery = discovery(&[]);
        for number in 0..4 * FOUND_MAX {
            let node =
                Found { name: "x".into(), addr: format!("10.0.0.1:{number}"), cluster: None, is_ours: number % 2 == 0 };
            discovery.announced(&number.to_string(), node);
        }
        let (ours, others) = discovery.addrs();
        assert_eq!((ours.len(), others.len()), (FOUND_MAX, FOUND_MAX));
    }
}

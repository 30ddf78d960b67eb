//! Discovery, with `cluster.auto_discover`: nodes of one `cluster.name` find each other by multicast DNS on the network that they share.
//!
//! What is found gets a connection and no trust: consensusd treats the addresses like `cluster.peers`. Format: docs/formats/discovery.md.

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

/// Without another node for so long, the status says why that may be.
const NOBODY_AFTER: Duration = Duration::from_secs(10);
/// The interface is looked for at the start.
const STARTS: Duration = Duration::from_secs(1);
/// Bound on the nodes that are found, and on those of other clusters: anybody on the network may announce some.
const FOUND_MAX: usize = 64;

/// A node that has announced itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// Its `cluster.node_id`, or host name.
    pub name: String,
    /// `ip:port` for peers.
    pub addr: String,
    /// Its cluster; `None`: it has none yet.
    pub cluster: Option<RandomId>,
    /// Whether its `cluster.name` is that of this node.
    pub is_ours: bool,
}

/// An announcement, and whether it was heard since everybody was last asked.
struct Heard {
    node: Found,
    is_fresh: bool,
}

/// What is known of the nodes on this network.
pub struct Discovery {
    /// `cluster.name`; `None`: nobody is looked for.
    cluster: Option<String>,
    /// The interface by which others reach this node; `None`: none was found yet.
    interface: Mutex<Option<Interface>>,
    began: Instant,
    /// By the names of their announcements.
    nodes: Mutex<BTreeMap<String, Heard>>,
}

fn list(items: impl Iterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.map(|item| item.to_string()).collect();
    items.join(", ")
}

impl Discovery {
    /// Begins with nobody.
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

    /// Takes an announcement. `true`: it is news.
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

    /// Forgets who was not heard since the last call. `true`: there was somebody.
    fn forget_unheard(&self) -> bool {
        let mut nodes = self.nodes.lock();
        let before = nodes.len();
        nodes.retain(|_, heard| std::mem::take(&mut heard.is_fresh));
        nodes.len() < before
    }

    /// An announcement has ended. `true`: it was known.
    fn ended(&self, key: &str) -> bool {
        self.nodes.lock().remove(key).is_some()
    }

    /// Where nodes of this cluster are found, and those of others.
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
        // Its announcement under an earlier name may still be there.
        others.retain(|addr| !ours.contains(addr));
        (ours, others)
    }

    /// A reason and notices for the status of the cluster. `is_alone`: there is no connection to another node.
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
                .says("No other node is found on this network", sentence(&what))
                .see("docs/discovery.md")
        });
        let rivals = view.me.cluster.map(|mine| self.other_clusters(cluster, mine));
        let is_gone = view.me.cluster.is_some() && self.interface.lock().is_none();
        let gone = (is_gone && self.began.elapsed() >= STARTS).then(|| {
            let what = format!(
                "{} was started at {}, which no interface of this machine has any more: restart it (systemctl restart mareedb)",
                view.me.name, view.me.addr
            );
            finding("ADDRESS_GONE", &what)
                .on(&view.me.name)
                .says("This machine has another address now", sentence(&what))
                .run("Restart the node here:", "systemctl restart mareedb")
        });
        (nobody.or(gone), rivals.unwrap_or_default())
    }

    /// Other clusters of this name: nodes were started apart, or the network was cut while they formed.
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
                "cluster {other} on this network is called {name}, too: {}. If they are to be two, give one of them another cluster.name. If they are to be \
                 one: stop the nodes whose data is not needed, empty their data directories, start them, and add each here (cluster add-node)",
                nodes.join(", ")
            );
            finding("TWO_CLUSTERS", &what)
                .says("Two clusters on this network have one name", sentence(&what))
                .see("docs/discovery.md")
        });
        two.collect()
    }
}

/// Why nobody may have been found, with the way out.
fn nobody_found(cluster: &str, own: Option<&Interface>, others: &[Interface]) -> String {
    let why = match own {
        None => "this node's address (server.advertise_addr) is that of no interface of this machine, so that nobody can be discovered"
            .to_owned(),
        Some(own) if !own.has_multicast => {
            format!("nobody can be discovered over {own}, which has no multicast")
        }
        Some(own) => format!(
            "no other node of a cluster called {cluster} answers on {own}. Are they on this network segment, and is UDP port 5353 open? Many clouds and \
             container networks have no multicast"
        ),
    };
    let elsewhere = match others {
        [] => String::new(),
        others => format!(
            " If they are in the network of {}, set server.advertise_addr to this address.",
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
            assert!(!discovery.announced(name, node), "it says the same again");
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
        // Of those that were there when everybody was asked, only this one answers.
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
        assert_eq!(report(&alone, &view), None, "it has just begun");
        alone.began = Instant::now().checked_sub(NOBODY_AFTER).expect("this machine runs");
        let reason = report(&alone, &view).expect("it waits in vain");
        assert_eq!(reason.code, "NOBODY_FOUND");
        assert!(reason.message.contains("lo (127.0.0.1), which has no multicast"), "{reason:?}");
        assert_eq!(alone.report(&view, false).0, None, "it has met some");
        view.forming = None;
        assert_eq!(report(&alone, &view), None, "a cluster needs nobody else");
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
        assert!(one.starts_with("no other node of a cluster called shop answers on eth0 (10.0.0.1)"));
        assert!(!one.contains("advertise_addr"));
        let two = nobody_found("shop", Some(&eth0), &[eth1]);
        assert!(two.contains("in the network of eth1 (192.168.1.5), set server.advertise_addr"));
        assert!(nobody_found("shop", None, &[]).contains("no interface of this machine"));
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

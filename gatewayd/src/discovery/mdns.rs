//! Announces this node and discovers others over multicast DNS.

use super::{DiscoveredNode, Discovery};
use crate::daemons::Calls;
use crate::peer::Peers;
use mareedb_config::Config;
use mareedb_ipc::interfaces::Interface;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mdns_sd::{DaemonEvent, Error, IfKind, Receiver, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The service type that nodes announce and browse for.
const SERVICE: &str = "_mareedb._tcp.local.";
/// Delay before the first peer list is sent to consensusd. A restarted gatewayd needs time to rediscover its peers.
const FIRST_LIST_DELAY: Duration = Duration::from_secs(2);
/// Query interval while this node has no cluster. Queries are repeated because a network partition may have healed.
const QUERY_INTERVAL_FORMING: Duration = Duration::from_secs(15);
/// Query interval once this node belongs to a cluster.
const QUERY_INTERVAL_FORMED: Duration = Duration::from_secs(60);
/// TTL of an announcement in seconds. It limits how long a vanished node stays listed.
const TTL_S: u32 = 120;
/// Delay before retrying after a failure, such as an interface being down.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Timeout for sending the goodbye announcement at shutdown.
const GOODBYE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum displayed length of a node name.
const NAME_MAX: usize = 63;

/// The parts of the gateway that the search reads and updates.
pub(crate) struct SearchContext {
    pub(crate) discovery: Arc<Discovery>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) calls: Arc<Calls>,
    pub(crate) config: Config,
}

/// Discovers other nodes until shutdown. Returns immediately if discovery is disabled.
pub(crate) async fn search(context: Arc<SearchContext>, mut stop: watch::Receiver<bool>) {
    let Some(cluster) = context.discovery.cluster.clone() else {
        return;
    };
    let mut last_problem = String::new();
    loop {
        let problem = match own_interface(&context).await {
            Some(interface) => match Search::start(context.clone(), cluster.clone(), interface) {
                Ok(mut search) => match search.run(&mut stop).await {
                    Ok(()) => return search.shut_down().await,
                    Err(error) => error.to_string(),
                },
                Err(error) => error.to_string(),
            },
            None => "no network interface has this node's address (server.advertise_addr)".to_owned(),
        };
        if problem != last_problem {
            tracing::warn!("other nodes cannot be discovered: {problem}");
            last_problem = problem;
        }
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => return,
            () = sleep(RETRY_DELAY) => {}
        }
    }
}

/// Returns the interface that has this node's advertised address, which may be configured as a host name.
async fn own_interface(context: &SearchContext) -> Option<Interface> {
    let (server, port) = (&context.config.server, context.config.cluster.consensus_port);
    let host = server.advertise_addr.as_deref()?;
    let own = lookup_host((host, port)).await.ok()?;
    let own: Vec<IpAddr> = own.map(|addr| addr.ip()).collect();
    context.discovery.find_interface(&own)
}

/// Owns the mDNS library's thread, which must be shut down explicitly.
struct Daemon(ServiceDaemon);
impl Drop for Daemon {
    fn drop(&mut self) {
        // The thread may have exited already.
        let _ = self.0.shutdown();
    }
}

struct Search {
    context: Arc<SearchContext>,
    cluster: String,
    interface: Interface,
    daemon: Daemon,
    events: Receiver<ServiceEvent>,
    changes: Receiver<DaemonEvent>,
    query_at: Instant,
}

impl Search {
    fn start(context: Arc<SearchContext>, cluster: String, interface: Interface) -> Result<Search, Error> {
        let daemon = Daemon(ServiceDaemon::new()?);
        daemon.0.disable_interface(IfKind::All)?;
        daemon.0.enable_interface(interface.address)?;
        tracing::info!(cluster, %interface, "looking for other nodes");
        Ok(Search {
            events: daemon.0.browse(SERVICE)?,
            changes: daemon.0.monitor()?,
            query_at: Instant::now() + QUERY_INTERVAL_FORMING,
            context,
            cluster,
            interface,
            daemon,
        })
    }

    /// Announces this node and processes the announcements of others until shutdown.
    async fn run(&mut self, stop: &mut watch::Receiver<bool>) -> Result<(), Error> {
        let context = self.context.clone();
        let mut identities = context.peers.identities();
        self.announce()?;
        let first_list = Instant::now() + FIRST_LIST_DELAY;
        let (mut is_listed, mut has_changed) = (false, true);
        loop {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return Ok(()),
                Ok(()) = identities.changed() => self.announce()?,
                event = self.events.recv_async() => {
                    has_changed |= self.handle_event(event.map_err(|_| Error::DaemonShutdown)?);
                }
                change = self.changes.recv_async() => {
                    // Start over: the interface's announcements are lost, and it may return as a different interface.
                    if let DaemonEvent::IpDel(gone) = change.map_err(|_| Error::DaemonShutdown)?
                        && gone == self.interface.address
                    {
                        return Err(Error::Msg(format!("{} is down", self.interface)));
                    }
                }
                () = sleep_until(self.query_at) => has_changed |= self.query()?,
                () = sleep_until(first_list), if !is_listed => is_listed = true,
            }
            if is_listed && std::mem::take(&mut has_changed) {
                let (addrs, elsewhere) = context.discovery.addrs();
                context.calls.set_found(addrs, elsewhere);
            }
        }
    }

    /// Sends a goodbye announcement so that peers drop this node immediately.
    async fn shut_down(self) {
        if let Ok(stopped) = self.daemon.0.shutdown() {
            let _ = timeout(GOODBYE_TIMEOUT, stopped.recv_async()).await;
        }
    }

    fn own_addr(&self) -> SocketAddr {
        let port = self.context.config.cluster.consensus_port;
        SocketAddr::new(self.interface.address, port)
    }

    /// Announces this node's current identity. Does nothing until consensusd has provided it.
    fn announce(&self) -> Result<(), Error> {
        let Some(hello) = self.context.peers.hello(None) else {
            return Ok(());
        };
        let me = hello.identity;
        // A removed node has no incarnation.
        if me.incarnation == RandomId(0) {
            return Ok(());
        }
        self.daemon.0.register(announcement(&me, &self.cluster, self.own_addr())?)
    }

    /// Queries the network again. Returns true if a known node has disappeared.
    fn query(&mut self) -> Result<bool, Error> {
        let identity = self.context.peers.hello(None).map(|hello| hello.identity);
        let has_formed = identity.is_some_and(|me| me.cluster.is_some());
        self.query_at = Instant::now() + if has_formed { QUERY_INTERVAL_FORMED } else { QUERY_INTERVAL_FORMING };
        let has_lost = self.context.discovery.remove_stale();
        // Browsing again reports every node that is still present.
        self.events = self.daemon.0.browse(SERVICE)?;
        Ok(has_lost)
    }

    /// Handles an mDNS event. Returns true if the known nodes or their state changed.
    fn handle_event(&self, event: ServiceEvent) -> bool {
        let discovery = &self.context.discovery;
        match event {
            ServiceEvent::ServiceResolved(service) => {
                match parse_announcement(&service, &self.cluster, &self.interface, self.own_addr()) {
                    Some(node) => {
                        let logged = node.clone();
                        let has_changed = discovery.record_announcement(&service.fullname, node);
                        if has_changed {
                            tracing::info!(name = logged.name, addr = logged.addr, "found a node");
                        }
                        has_changed
                    }
                    None => discovery.remove_announcement(&service.fullname),
                }
            }
            ServiceEvent::ServiceRemoved(_, fullname) => discovery.remove_announcement(&fullname),
            _ => false,
        }
    }
}

/// Builds this node's announcement. The TXT keys are described in docs/formats/discovery.md.
fn announcement(me: &NodeIdentity, cluster: &str, own: SocketAddr) -> Result<ServiceInfo, Error> {
    let instance = me.incarnation.to_string();
    let mut keys = vec![("txtvers", "1".to_owned()), ("name", me.name.clone()), ("cluster", cluster.to_owned())];
    keys.extend(me.cluster.map(|id| ("id", id.to_string())));
    let host = format!("{instance}.local.");
    let mut info = ServiceInfo::new(SERVICE, &instance, &host, own.ip(), own.port(), &keys[..])?;
    info.set_host_ttl(TTL_S)?;
    info.set_other_ttl(TTL_S)?;
    Ok(info)
}

/// Parses an announcement. Returns `None` if it describes this node or one outside the local subnet.
fn parse_announcement(
    service: &ResolvedService,
    cluster: &str,
    interface: &Interface,
    own: SocketAddr,
) -> Option<DiscoveredNode> {
    let key = |key: &str| service.get_property_val_str(key);
    let addresses = service.addresses.iter();
    let addresses = addresses.map(|address| SocketAddr::new(address.to_ip_addr(), service.port));
    let mut neighbours = addresses.filter(|addr| interface.subnet_contains(addr.ip()) && *addr != own);
    Some(DiscoveredNode {
        addr: neighbours.next()?.to_string(),
        name: key("name").unwrap_or_default().chars().take(NAME_MAX).collect(),
        cluster: key("id").and_then(RandomId::parse),
        is_ours: key("cluster") == Some(cluster),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_round_trips() {
        let own: SocketAddr = "10.0.0.1:7001".parse().unwrap();
        let peer: SocketAddr = "10.0.0.2:7001".parse().unwrap();
        let interface = |netmask: &str| Interface {
            name: "eth0".into(),
            address: own.ip(),
            netmask: netmask.parse().ok(),
            has_multicast: true,
        };
        let eth0 = interface("255.255.255.0");
        let mut me = NodeIdentity {
            name: "node2".into(),
            id: None,
            incarnation: RandomId(2),
            cluster: None,
            addr: peer.to_string(),
            rest_addr: String::new(),
            version: String::new(),
        };
        let read = |me: &NodeIdentity, cluster: &str, interface: &Interface, own| {
            let service = announcement(me, "shop", peer).unwrap();
            parse_announcement(&service.as_resolved_service(), cluster, interface, own)
        };
        let expected = DiscoveredNode { name: "node2".into(), addr: peer.to_string(), cluster: None, is_ours: true };
        assert_eq!(read(&me, "shop", &eth0, own), Some(expected.clone()));
        me.cluster = Some(RandomId(7));
        let formed = DiscoveredNode { cluster: me.cluster, ..expected };
        assert_eq!(read(&me, "shop", &eth0, own), Some(formed));
        let elsewhere = read(&me, "mareedb", &eth0, own);
        assert!(elsewhere.is_some_and(|node| !node.is_ours));
        assert_eq!(read(&me, "shop", &eth0, peer), None, "itself");
        let narrow = interface("255.255.255.255");
        assert_eq!(read(&me, "shop", &narrow, own), None, "not on this network");
    }
}

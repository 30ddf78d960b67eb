//! Handles hello messages, which establish which nodes have met and whether they can form a cluster.

use super::mode::where_to_run;
use super::{Action, Bootstrap, LastHello, Message};
use crate::members::{Metadata, NodeInfo, NodeState};
use crate::rpc::peers::PEERS_MAX;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::hello::Reason;
use mareedb_ipc::wire::view::Forming;
use std::collections::{BTreeMap, BTreeSet};

/// Builds a waiting status that does not refer to a node at a known address.
fn waiting(message: String) -> Forming {
    Forming { message, awaited: Vec::new() }
}

fn not_a_member(cluster: RandomId, node: &NodeInfo, is_bft: bool) -> Reason {
    let (name, addr, where_to_run) = (&node.name, &node.addr, where_to_run(is_bft));
    Reason {
        code: "WAITING_FOR_ADD_NODE".into(),
        message: format!(
            "'{name}' is not a member of the existing cluster {cluster}. To add it, run on {where_to_run}: \
             maree-db-cli cluster add-node {addr}. If it should form a separate cluster, correct its cluster.peers, \
             or its cluster.name if discovery is enabled"
        ),
    }
}

/// Builds the reason for waiting on a cluster whose members are all unreachable. `by` is the node that remembers it.
fn absent_cluster(cluster: RandomId, by: &NodeInfo) -> Reason {
    Reason {
        code: "WAITING_FOR_ADD_NODE".into(),
        message: format!(
            "{} is waiting to be added to cluster {cluster}, but no member responds: start the members. If that \
             cluster is permanently lost, stop all waiting nodes, empty their data directories, and start them again",
            label(by)
        ),
    }
}

fn label(info: &NodeInfo) -> String {
    format!("{} ({})", info.name, info.addr)
}

impl Bootstrap {
    /// Whether this node has met the node at `addr`. The local node counts as met.
    pub(super) fn is_met(&self, addr: &str) -> bool {
        let by_dialling = self.dialled.get(addr).is_some_and(|node| {
            node.incarnation == self.me.incarnation
                || self.hellos.values().any(|hello| hello.info.incarnation == node.incarnation)
        });
        by_dialling || addr == self.me.addr || self.hellos.contains_key(addr)
    }

    pub(super) fn responds_at(&self, addr: &str, info: &NodeInfo) -> bool {
        let node = self.dialled.get(addr);
        node.is_some_and(|node| node.incarnation == info.incarnation)
    }

    /// Whether a node responds at its advertised address, which is the one that members dial.
    pub(super) fn is_reachable(&self, info: &NodeInfo) -> bool {
        info.incarnation == self.me.incarnation || self.responds_at(&info.addr, info)
    }

    /// Returns the cluster of a dialled node if it has already formed without this node.
    pub(super) fn visible_existing_cluster(&self) -> Option<RandomId> {
        let accepted = self.accepted.as_ref().map(|accepted| accepted.cluster);
        let clusters = self.dialled.values().filter_map(|node| node.cluster);
        let mut others = clusters.filter(|cluster| Some(*cluster) != accepted);
        others.next()
    }

    /// Returns the reason why `node` must wait to be added to an existing cluster that this node knows of. The members
    /// of that cluster dial only each other, so they cannot send the reason themselves.
    pub(super) fn existing_cluster_reason(&self, node: &NodeInfo) -> Option<Reason> {
        let current = self.visible_existing_cluster();
        let absent = || Some(absent_cluster(self.existing_cluster()?, &self.me));
        current.map(|cluster| not_a_member(cluster, node, self.is_bft)).or_else(absent)
    }

    /// Returns what bootstrap is waiting for, or `None` if the cluster is formed.
    pub fn forming(&self) -> Option<Forming> {
        if self.formed().is_some() {
            return None;
        }
        let Some(accepted) = self.viable_cluster() else {
            let met = "all nodes are connected; waiting for one of them to propose the cluster";
            let waits_for = self.agreed_members().err();
            return Some(waits_for.unwrap_or_else(|| waiting(met.into())));
        };
        let missing = accepted
            .members
            .iter()
            .map(|member| &member.info)
            .filter(|info| !self.acceptances.contains(&info.incarnation));
        let awaited: Vec<String> = missing.clone().map(|info| info.addr.clone()).collect();
        if awaited.is_empty() {
            return Some(waiting("all members have accepted the cluster".into()));
        }
        let is_silent = |info: &NodeInfo| {
            let mut present = self.hellos.values().map(|hello| &hello.info).chain([&self.me]);
            !present.any(|other| other.incarnation == info.incarnation)
        };
        // A silent member may have accepted the cluster without any other node knowing. Any other is about to respond.
        let remedy = if missing.clone().any(is_silent) {
            ". If one of these is permanently lost, stop all nodes, empty their data directories (which hold no data \
             yet), and start them again"
        } else {
            ""
        };
        let missing = Vec::from_iter(missing.map(label)).join(", ");
        let message = format!(
            "cluster {} is accepted by this node; waiting for acceptance by {missing}{remedy}",
            accepted.cluster
        );
        Some(Forming { message, awaited })
    }

    /// Builds this node's hello message.
    pub fn hello(&self) -> Message {
        // A node that is not at its advertised address would propose a cluster in which the others cannot reach it.
        let known = self.listed_hellos().into_iter().map(|hello| &hello.info);
        let reachable = known.filter(|info| self.is_reachable(info));
        let mut met: BTreeSet<RandomId> = reachable.map(|info| info.incarnation).collect();
        met.insert(self.me.incarnation);
        Message::Hello {
            info: self.me.clone(),
            met,
            peers: self.peers.clone(),
            cluster: self.formed().map(|formed| formed.cluster),
            min_members: self.min_members,
        }
    }

    /// Returns the configured addresses at which no node has been met, each with the names of the nodes that list it in
    /// `cluster.peers`.
    fn absent(&self) -> BTreeMap<&str, BTreeSet<&str>> {
        let own = (&self.peers, self.me.name.as_str());
        let theirs = self.listed_hellos().into_iter().map(|hello| (&hello.peers, hello.info.name.as_str()));
        let mut absent: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for (peers, name) in theirs.chain([own]) {
            let awaited = peers.iter();
            for peer in awaited.filter(|peer| !self.is_met(peer) && !self.is_foreign(peer)) {
                absent.entry(peer).or_default().insert(name);
            }
        }
        absent
    }

    /// Returns the members of the cluster to form, sorted by name, once they have all met each other.
    ///
    /// # Errors
    /// Returns what bootstrap is waiting for, and which node's configuration requires it.
    pub(super) fn agreed_members(&self) -> Result<Vec<NodeInfo>, Forming> {
        if let Some((conflict, _)) = &self.addr_conflict {
            return Err(waiting(conflict.clone()));
        }
        if self.existing_cluster().is_some()
            && let Some(reason) = self.existing_cluster_reason(&self.me)
        {
            return Err(waiting(reason.message));
        }
        let absent = self.absent();
        if !absent.is_empty() {
            let known = match self.discovery {
                Some(_) => "discovered by",
                None => "in cluster.peers of",
            };
            let nodes = absent.iter().map(|(addr, names)| {
                let names: Vec<&str> = names.iter().copied().collect();
                format!("{addr} ({known} {})", names.join(", "))
            });
            let nodes: Vec<String> = nodes.collect();
            let until = match self.discovery {
                Some(_) => ", for at most two minutes if it has gone offline",
                None => "",
            };
            return Err(Forming {
                message: format!("waiting for {}{until}", nodes.join(", ")),
                awaited: absent.into_keys().map(str::to_owned).collect(),
            });
        }
        let hellos = self.listed_hellos();
        let mut members: Vec<NodeInfo> = hellos.iter().map(|hello| hello.info.clone()).collect();
        members.push(self.me.clone());
        members.sort();
        for (at, one) in members.iter().enumerate() {
            let copy = |other: &&NodeInfo| other.incarnation == one.incarnation;
            if let Some(other) = members[at + 1..].iter().find(copy) {
                return Err(waiting(format!(
                    "{} and {} are running on copies of the same data directory: stop one of them and empty its \
                     directory",
                    label(one),
                    label(other)
                )));
            }
            if !self.is_reachable(one) {
                return Err(waiting(format!(
                    "{} cannot reach {} at its advertised address: correct server.advertise_addr on that node, or \
                     check the network",
                    self.me.name,
                    label(one)
                )));
            }
        }
        let others = hellos.iter().map(|hello| (hello.min_members, hello.info.name.as_str()));
        let own = (self.min_members, self.me.name.as_str());
        let (min_members, name) = others.fold(own, |most, one| if one.0 > most.0 { one } else { most });
        if members.len() < min_members as usize {
            let count = match members.len() {
                1 => "1 node is".to_owned(),
                count => format!("{count} nodes are"),
            };
            let setting = if self.is_bft { "bft_mode" } else { "replication_factor" };
            let mut message = format!("{count} present, but cluster.{setting} on {name} requires {min_members}");
            if let Some(unlisted) = self.hellos.values().find(|hello| !members.contains(&hello.info)) {
                message = format!("{message}. {} does not count until it is in cluster.peers", label(&unlisted.info));
            }
            return Err(waiting(message));
        }
        if let Some(mismatch) = self.peers_mismatch(members.iter()) {
            return Err(waiting(mismatch));
        }
        for hello in hellos {
            let sender = label(&hello.info);
            if let Some(cluster) = hello.cluster {
                let message = format!("{sender} already belongs to cluster {cluster}");
                return Err(waiting(message));
            }
            let unmet = members.iter().find(|info| !hello.met.contains(&info.incarnation));
            if let Some(unmet) = unmet {
                let mut message = format!("waiting for {sender} to connect to {}", label(unmet));
                if self.discovery.is_none() && !self.is_bft && !self.is_named_by(&hello.peers, unmet) {
                    message += ", which is not in its cluster.peers";
                }
                return Err(waiting(message));
            }
            if hello.met.len() > members.len() {
                let message = format!("{sender} is connected to a node that {} has not reached yet", self.me.name);
                return Err(waiting(message));
            }
        }
        match members.windows(2).find(|two| two[0].name == two[1].name) {
            Some(two) => Err(waiting(format!(
                "{} and {} have the same cluster.node_id: change it on one of them",
                label(&two[0]),
                label(&two[1])
            ))),
            None => match self.quiet_period_status(&members) {
                Some(status) => Err(status),
                None => Ok(members),
            },
        }
    }

    /// Records that two nodes advertise the same address, at which only one of them can be reached.
    fn set_addr_conflict(&mut self, one: &str, other: &str, addr: &str, now: u64) {
        let (one, other) = (one.min(other), one.max(other));
        let message = format!("{one} and {other} both advertise {addr}: correct server.advertise_addr on one of them");
        self.addr_conflict = Some((message, now));
    }

    pub(super) fn hello_received(&mut self, mut hello: LastHello, now: u64) -> Vec<Action> {
        let info = hello.info.clone();
        if info.incarnation == self.me.incarnation {
            // In BFT mode any node could make this claim. A real clone is detected by its votes (BFT-4).
            if info.addr != self.me.addr && !(self.is_bft && self.formed().is_some()) {
                self.rejection = Some((
                    Reason {
                        code: "DUPLICATE_INCARNATION".into(),
                        message: format!(
                            "the node at {} is running on a copy of this node's data directory: stop the node that \
                             uses the copy, and keep the original",
                            info.addr
                        ),
                    },
                    now,
                ));
            }
            // Otherwise the hello is from this node, which is listed among its own peers.
            return Vec::new();
        }
        let reject = |reason| vec![Action::Send(info.addr.clone(), Message::Refuse(reason))];
        if let Some(formed) = self.formed() {
            let metadata = self.metadata.clone().unwrap_or_else(|| Metadata::initial(formed));
            let is_ours = hello.cluster.is_none_or(|cluster| cluster == formed.cluster);
            let directory = metadata.by_incarnation(info.incarnation).filter(|_| is_ours);
            if let Some((id, record)) = directory {
                let response = match record.state {
                    NodeState::Removed => Message::Removed(formed.cluster),
                    _ if hello.cluster.is_some() => return Vec::new(),
                    NodeState::Joining => Message::Join {
                        cluster: metadata.invitation(formed.cluster, id),
                        level: metadata.cluster.level,
                    },
                    _ => Message::Formed(formed.clone()),
                };
                return vec![Action::Send(info.addr.clone(), response)];
            }
            let known = metadata.by_name(&info.name);
            return match (hello.cluster, known) {
                (Some(other), _) if other != formed.cluster => reject(Reason {
                    code: "FOREIGN_CLUSTER".into(),
                    message: format!(
                        "the data directory of '{}' belongs to cluster {other}, but the node at {} belongs to \
                         cluster {}: correct cluster.peers",
                        info.name, self.me.addr, formed.cluster
                    ),
                }),
                (_, Some(_)) => reject(Reason {
                    code: "EMPTY_DIRECTORY".into(),
                    message: format!(
                        "'{}' is a member of cluster {} with a different data directory: put the original directory \
                         back. If it is permanently lost, run on {}: maree-db-cli cluster add-node {} --replace {}. \
                         This requires a quorum; if most members have lost their directories, see \
                         docs/runbooks/lost-majority.md. If two nodes have the same name, change cluster.node_id on \
                         this one",
                        info.name,
                        formed.cluster,
                        where_to_run(self.is_bft),
                        info.addr,
                        info.name
                    ),
                }),
                (_, None) => reject(not_a_member(formed.cluster, &info, self.is_bft)),
            };
        }
        if self.is_foreign(&info.addr) {
            return Vec::new();
        }
        if self.existing_cluster().is_some() {
            // This lets a new node learn of the cluster even while all of its members are down.
            let reason = self.existing_cluster_reason(&info);
            let reason = reason.filter(|_| hello.cluster.is_none());
            return reason.map_or_else(Vec::new, reject);
        }
        if info.name == self.me.name
            || self
                .hellos
                .values()
                .any(|other| other.info.name == info.name && other.info.incarnation != info.incarnation)
        {
            self.rejection = Some((
                Reason {
                    code: "NAME_TAKEN".into(),
                    message: format!(
                        "two nodes are named '{}', one of them at {}: give each a unique cluster.node_id",
                        info.name, info.addr
                    ),
                },
                now,
            ));
        }
        if info.addr == self.me.addr {
            let own = self.me.name.clone();
            self.set_addr_conflict(&info.name, &own, &info.addr, now);
            return Vec::new();
        }
        let last = self.hellos.get(&info.addr);
        let last = last.map(|last| (last.info.clone(), last.previous));
        if let Some((last, previous)) = last {
            if last.incarnation == info.incarnation {
                hello.previous = previous;
            } else {
                // A node with a new data directory replaces the old one only once. If the two alternate, both are
                // running.
                if previous == Some(info.incarnation) {
                    self.set_addr_conflict(&info.name, &last.name, &info.addr, now);
                }
                hello.previous = Some(last.incarnation);
            }
        }
        if let Some(cluster) = hello.cluster {
            self.set_cluster_of(info.incarnation, cluster);
        }
        let is_within_limits = hello.peers.len() <= PEERS_MAX && hello.met.len() <= PEERS_MAX + 1;
        if is_within_limits && self.reserve_hello_slot(&info) {
            self.record_hello(info.incarnation, now);
            self.hellos.insert(info.addr.clone(), hello);
        } else if !std::mem::replace(&mut self.warned_of_hello_limit, true) {
            // Log only once, because any host can trigger this repeatedly.
            tracing::warn!(
                addr = info.addr,
                "ignoring some hellos: they come from or list more nodes than a cluster can have"
            );
        }
        Vec::new()
    }

    /// Returns whether a node's hello can be stored. If the table is full, a configured node evicts an unconfigured
    /// one.
    fn reserve_hello_slot(&mut self, info: &NodeInfo) -> bool {
        if self.hellos.len() < PEERS_MAX || self.hellos.contains_key(&info.addr) {
            return true;
        }
        let mut known = self.hellos.values().map(|hello| &hello.info);
        let unconfigured = known.find(|other| !self.is_named_by(&self.peers, other));
        match unconfigured.map(|info| info.addr.clone()) {
            Some(addr) if self.is_named_by(&self.peers, info) => self.hellos.remove(&addr).is_some(),
            _ => false,
        }
    }
}

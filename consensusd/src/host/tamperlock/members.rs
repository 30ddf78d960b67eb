//! Determines the members of a group's chain, with their addresses, keys and reports.

use super::TamperLock;
use crate::bft::{GROUP, Validator};
use crate::group::{Group as _, GroupMember};
use crate::host::cluster::Cluster;
use crate::host::groups::Groups;
use crate::members::Role;
use crate::replica::Replica;
use crate::tamperlock::{Group, Member, seals};
use bytes::Bytes;
use mareedb_ipc::wire::stable::hello::NodeIdentity;
use mareedb_ipc::wire::{GroupId, META_GROUP, NodeId};
use std::collections::BTreeMap;

/// Time after process start during which the peers' reports may still be missing.
const FIRST_REPORTS_MS: u64 = 3_000;

impl TamperLock {
    /// Returns this node's view of a Raft group, or `None` if the group is unknown or this node is not a member.
    pub(super) fn raft_group(&self, cluster: &Cluster, groups: &Groups, id: GroupId) -> Option<Group> {
        let mut group = self.group_of(cluster, id, groups.get(id).map(Replica::members).unwrap_or_default())?;
        let record = cluster.metadata().and_then(|metadata| metadata.partitions.get(&id));
        let listed = record.iter().flat_map(|record| &record.replicas).map(|it| (it.node, it.id));
        group.replicas = listed.chain(groups.registered(id).map(|own| (group.me, own))).collect();
        Some(group)
    }

    /// Returns this node's view of the validators' group, or `None` if this node is not a member.
    pub(super) fn bft_group(&self, cluster: &Cluster, validator: &Validator) -> Option<Group> {
        let group = self.group_of(cluster, GROUP, validator.members())?;
        Some(Group { byzantine_max: validator.config().tolerance(), ..group })
    }

    /// Returns a Raft group with the voters that its replicas report, instead of the local membership.
    pub(super) fn reported_group(&self, cluster: &Cluster, local: &Group) -> Option<Group> {
        Some(Group { replicas: local.replicas.clone(), ..self.group_of(cluster, local.id, Vec::new())? })
    }

    fn group_of(&self, cluster: &Cluster, id: GroupId, members: Vec<GroupMember>) -> Option<Group> {
        let bootstrap = cluster.bootstrap()?;
        let (monitor, me) = (&self.chains.get(&id)?.monitor, bootstrap.my_id()?);
        let mut nodes: BTreeMap<NodeId, (Option<String>, bool)> =
            members.into_iter().map(|it| (it.node, (Some(it.name), it.is_voter))).collect();
        // The group is restarting, or its tree cannot be opened.
        let lacks_non_voters = nodes.is_empty();
        if lacks_non_voters {
            nodes.extend(monitor.reported_voters().iter().map(|it| (*it, (None, true))));
            if !nodes.is_empty() {
                nodes.entry(me).or_default();
            }
        }
        let now = self.io.now();
        let member = |(node, (name, is_voter)): (NodeId, (Option<String>, bool))| Member {
            node,
            name: name.unwrap_or_else(|| cluster.name_of(node)),
            addr: self.addr_of(node).unwrap_or_default(),
            is_voter,
            public_key: self.public_key_of(cluster, node).unwrap_or_default(),
            report: monitor.report_of(node, now),
        };
        Some(Group {
            id,
            cluster: bootstrap.formed()?.cluster,
            me,
            key: bootstrap.signing_key()?,
            members: nodes.into_iter().map(member).collect(),
            lacks_non_voters,
            replicas: BTreeMap::new(),
            byzantine_max: 0,
            link: self.io.link.clone(),
            rpc: self.io.rpc.clone(),
        })
    }

    /// Builds a partition's group from the metadata, even if it has no local replica. All fields except the id and
    /// members are copied from `like`.
    pub(super) fn group_from_metadata(&self, cluster: &Cluster, id: GroupId, like: &Group) -> Option<Group> {
        let replicas = &cluster.metadata()?.partitions.get(&id)?.replicas;
        let members = replicas.iter().map(|replica| Member {
            node: replica.node,
            name: cluster.name_of(replica.node),
            addr: self.addr_of(replica.node).unwrap_or_default(),
            is_voter: replica.role == Role::Voter,
            public_key: self.public_key_of(cluster, replica.node).unwrap_or_default(),
            report: None,
        });
        Some(Group { id, members: members.collect(), ..like.clone() })
    }

    fn addr_of(&self, node: NodeId) -> Option<String> {
        let reported = || self.addrs.get(&node).cloned();
        self.io.rpc.addresses().get(node).or_else(reported)
    }

    /// Returns the public key in a node's member record. Until that is available, returns the key that the node
    /// reports.
    pub(super) fn public_key_of(&self, cluster: &Cluster, node: NodeId) -> Option<Bytes> {
        let record = cluster.metadata().and_then(|metadata| metadata.nodes.get(&node));
        if let Some(record) = record.filter(|record| !record.public_key.is_empty()) {
            return Some(record.public_key.clone());
        }
        if Some(node) == cluster.my_id() {
            return Some(cluster.report()?.public_key);
        }
        let peer = cluster.peers.get(&self.addr_of(node)?)?;
        Some(peer.report.as_ref()?.public_key.clone())
    }

    /// Whether a node's replica must be confirmed by a seal before it can become a voter.
    pub(crate) fn awaits_seal(&self, cluster: &Cluster, groups: &Groups, group: GroupId, node: NodeId) -> bool {
        let is_awaited =
            |group: Group| seals::needs_confirmation(&self.without_stalled_reports(cluster, &group.members), node);
        self.io.now() < FIRST_REPORTS_MS
            || self.has_chain(group) && self.raft_group(cluster, groups, group).is_some_and(is_awaited)
    }

    /// Returns the members, omitting the reports of those with a stalled disk, which cannot compute a seal.
    pub(super) fn without_stalled_reports(&self, cluster: &Cluster, members: &[Member]) -> Vec<Member> {
        let can_write = |member: &Member| !cluster.peers.is_disk_stalled(&member.addr, self.io.now());
        members.iter().map(|it| Member { report: it.report.clone().filter(|_| can_write(it)), ..it.clone() }).collect()
    }

    /// Whether the meta replica is quarantined and `sender` is a member of its group (MEM-2). Such a replica cannot
    /// read the metadata, yet its rebuild may need the members that only the metadata would have named.
    pub(crate) fn is_member_in_quarantine(&self, cluster: &Cluster, groups: &Groups, sender: &NodeIdentity) -> bool {
        let (Some(meta), Some(node)) = (groups.get(META_GROUP), sender.id) else {
            return false;
        };
        if self.quarantine(META_GROUP).is_none() {
            return false;
        }
        let members = meta.raft().members();
        if members.voters().is_empty() {
            // The tree cannot be opened, and the log has purged the membership.
            return self.is_reported_voter(META_GROUP, node);
        }
        // MEM-1: a copy of the member's data directory has the same id and name.
        let is_known_addr = cluster.known_addrs().any(|addr| *addr == sender.addr);
        members
            .all()
            .any(|(_, it)| it.node == node && it.name == sender.name && (is_known_addr || it.addr == sender.addr))
    }
}

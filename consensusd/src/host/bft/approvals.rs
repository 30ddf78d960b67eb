//! Handles administrative requests in BFT mode. An operator's request makes this node approve a change, which takes
//! effect once a quorum of validators has approved it (BFT-20).

use super::own_settings;
use super::upgrade::finalizing_change;
use crate::bft::{GROUP, Validator};
use crate::bft_types::config::{Change, ClusterConfig, PublicKey, Settings};
use crate::host::admin::{PendingRequest, not_ready};
use crate::host::cluster::Cluster;
use crate::host::groups::caught_up_joiners;
use crate::host::health::Health;
use crate::host::io::Io;
use crate::host::tamperlock::TamperLock;
use crate::host::timer::Timer;
use crate::members::requests::is_next_policy;
use crate::members::{NodeInfo, incarnation_of};
use bytes::Bytes;
use mareedb_config::MESSAGE_EXTRA_BYTES;
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::stable::members::{Job, JobKind, MembersAction, MembersError, MembersErrorKind};
use mareedb_ipc::wire::{NodeId, encode};
use std::collections::BTreeSet;

/// Name of the node record that stores the licence text.
pub(super) const LICENCE: &str = "licence";
/// Name of the node record that stores users and permissions.
pub(super) const POLICY: &str = "auth";

/// Interval at which the block size is recomputed. With a shorter one, a faulty member could exhaust a node's approvals
/// by changing its reports.
const BLOCK_SIZE_REFRESH_MS: u64 = 2_000;

fn rejected(reason: impl Into<String>) -> MembersError {
    MembersError::new(
        MembersErrorKind::Precondition,
        reason,
        "Run maree-db-cli cluster bft to list the validators and the changes that await approval.",
    )
}

/// Looks up a member by name. If a validator and its replacement share the name, returns the validator.
fn find_member(config: &ClusterConfig, name: &str) -> Result<NodeId, MembersError> {
    let member = config.members().find(|node| config.name(*node) == name);
    member.ok_or_else(|| {
        MembersError::new(
            MembersErrorKind::NotFound,
            format!("no member is called '{name}'"),
            "Run maree-db-cli cluster status to list the members.",
        )
    })
}

/// Returns the job that represents a change of the membership or the format level.
fn job_of(config: &ClusterConfig, change: &Change) -> Option<Job> {
    let (kind, node, facts) = match change {
        Change::Add { facts, .. } => (JobKind::Add, 0, Some(facts)),
        Change::Promote(node) => (JobKind::Add, node.0, Some(&config.nodes.get(node)?.info)),
        Change::Remove(node) => (JobKind::Remove, node.0, Some(&config.nodes.get(node)?.info)),
        Change::Raise(_) => (JobKind::Finalize, 0, None),
        Change::Guard { .. } | Change::Settings(_) => return None,
    };
    Some(Job {
        kind,
        node,
        name: facts.map(|it| it.name.clone()).unwrap_or_default(),
        addr: facts.map(|it| it.addr.clone()).unwrap_or_default(),
        waits_for: String::new(),
        done_bytes: 0,
        total_bytes: 0,
    })
}

/// Withdraws this node's approvals that concern the named node. If that node is already joining, approves its removal
/// instead.
fn cancel(validator: &mut Validator, name: &str) -> Result<(), MembersError> {
    let config = validator.config().clone();
    let joining = config.members().find(|node| !config.is_validator(*node) && config.name(*node) == name);
    if let Some(node) = joining {
        return validator.approve(Change::Remove(node)).map_err(rejected);
    }
    if validator.withdraw(|change| job_of(&config, change).is_some_and(|job| job.name == name)) {
        return Ok(());
    }
    Err(MembersError::new(
        MembersErrorKind::NotFound,
        format!("this node has no pending approval for '{name}'"),
        "Cancel the change on each node that approved it. Run maree-db-cli cluster bft to list them.",
    ))
}

/// The settings that each node stores for itself. The operators of other nodes cannot change them.
#[derive(Default)]
pub(super) struct LocalRecords {
    pub licence: String,
    /// The durable users and permissions, or `None` until they are loaded.
    pub policy: Option<Bytes>,
    /// The policy that is being saved.
    next_policy: Option<Bytes>,
}

impl LocalRecords {
    /// Saves a new policy. Returns `None` until it is durable.
    fn save_policy(&mut self, io: &Io, replaces: &[u8; 32], policy: &[u8]) -> Option<Result<(), MembersError>> {
        if self.next_policy.is_some() {
            return None;
        }
        match is_next_policy(self.policy.as_ref()?, replaces, policy) {
            Ok(true) => {}
            other => return Some(other.map(drop)),
        }
        let value = encode(self.next_policy.insert(policy.to_vec().into())).into();
        io.save_record(NodeRecord { name: POLICY.into(), value });
        None
    }

    pub(super) fn policy_saved(&mut self) {
        self.policy = self.next_policy.take();
    }
}

/// Turns operators' requests into this node's approvals.
pub(super) struct ApprovalHandler<'a> {
    pub io: &'a Io,
    pub cluster: &'a Cluster,
    pub health: &'a Health,
    pub records: &'a mut LocalRecords,
    pub validator: Option<&'a mut Validator>,
}

impl ApprovalHandler<'_> {
    /// Processes a request. Returns `None` while it waits for the new node or for the disk.
    pub(super) fn approve(&mut self, waiting: &PendingRequest, now: u64) -> Option<Result<(), MembersError>> {
        // Accept a policy even before this node has joined, so that it never has to serve without authentication.
        if let MembersAction::SetPolicy { replaces, policy, .. } = &waiting.request.action {
            return self.records.save_policy(self.io, replaces, policy);
        }
        let Some(validator) = self.validator.as_deref_mut() else {
            return Some(Err(not_ready("this node has no configuration yet")));
        };
        let config = validator.config();
        let change = match &waiting.request.action {
            MembersAction::Jobs => return Some(Ok(())),
            MembersAction::Finalize => match finalizing_change(self.io, self.cluster, self.health, validator) {
                Some(change) => change,
                None => return Some(Ok(())),
            },
            MembersAction::Partition(_) => {
                return Some(Err(crate::members::requests::precondition_failed(
                    "BFT mode has a single partition, which every validator stores",
                    "See docs/partitions.md.",
                )));
            }
            MembersAction::Expect { .. } | MembersAction::Admit { .. } | MembersAction::Relocate { .. } => {
                Err(rejected("BFT mode does not serve the etcd API"))
            }
            MembersAction::InstallLicence { text } => {
                self.io.save_record(NodeRecord { name: LICENCE.into(), value: encode(text).into() });
                self.records.licence.clone_from(text);
                return Some(Ok(()));
            }
            MembersAction::SetPolicy { .. } => unreachable!("SetPolicy is handled above"),
            MembersAction::Cancel { name } => return Some(cancel(validator, name)),
            MembersAction::Add { reads_only: true, .. } => {
                Err(rejected("BFT mode does not support read-only members: every member is a validator"))
            }
            MembersAction::Add { addr, replaces, .. } => {
                if config.members().any(|node| !config.is_validator(node) && config.nodes[&node].info.addr == *addr) {
                    return Some(Ok(()));
                }
                match waiting.new_node(self.io, self.cluster, addr, &config.rows()) {
                    Err(reason) if now < waiting.deadline && reason.kind != MembersErrorKind::IsMember => {
                        return None;
                    }
                    newcomer => newcomer.and_then(|newcomer| addition(config, &newcomer, replaces)),
                }
            }
            MembersAction::Remove { name, .. } => find_member(config, name).map(Change::Remove),
            MembersAction::Guard { prefix, keys } => {
                let mut keys = keys.clone();
                keys.sort_unstable();
                keys.dedup();
                Ok(Change::Guard { prefix: prefix.clone().into(), keys })
            }
        };
        Some(change.and_then(|change| {
            tracing::info!(change = validator.describe(&change), "an operator approved a change");
            validator.approve(change).map_err(rejected)
        }))
    }

    pub(super) fn jobs(&self) -> Vec<Job> {
        let Some(validator) = &self.validator else {
            return Vec::new();
        };
        let (config, total_bytes) = (validator.config(), self.io.storage_status_page.get(Gauge::DataBytes));
        let pending = validator.pending().into_iter().filter(|it| !matches!(it.change, Change::Promote(_)));
        let pending = pending.filter_map(|it| {
            let missing = config.quorum().saturating_sub(it.approvals.0.len());
            let waits_for = match missing {
                0 => String::new(),
                _ => format!("approvals: {} of {}", it.approvals.0.len(), config.quorum()),
            };
            Some(Job {
                waits_for,
                total_bytes: if matches!(it.change, Change::Add { .. }) { total_bytes } else { 0 },
                ..job_of(config, &it.change)?
            })
        });
        let joining = config.members().filter(|node| !config.is_validator(*node));
        let joining = joining.filter_map(|node| {
            let (done_bytes, waits_for) = match (validator.is_caught_up(node), validator.lag_ms(node)) {
                (true, _) => (total_bytes, "a seal to verify its replica"),
                (false, Some(_)) => (0, "its snapshot"),
                (false, None) => (0, "the node to respond"),
            };
            Some(Job {
                total_bytes,
                done_bytes,
                waits_for: waits_for.into(),
                ..job_of(config, &Change::Promote(node))?
            })
        });
        pending.chain(joining).collect()
    }
}

#[derive(Default)]
pub(super) struct AutoApprover {
    /// The block size that fits the members' rings.
    fitting_bytes: u64,
    refresh: Timer,
}

impl AutoApprover {
    /// Approves the changes that need no operator: the settings in this node's configuration file, and the promotion of
    /// a joining node whose state is verified.
    pub(super) fn auto_approve(&mut self, io: &Io, tamperlock: &TamperLock, validator: &mut Validator) {
        let (config, own) = (validator.config(), own_settings(io));
        let ready =
            caught_up_joiners(validator).filter(|node| tamperlock.has_matching_seal(GROUP, *node) == Some(true));
        let current = config.settings.block_bytes;
        if self.refresh.fires(io.now(), BLOCK_SIZE_REFRESH_MS) {
            let size = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
            let needed = io.config.limits.request_bytes_max + 2 * MESSAGE_EXTRA_BYTES;
            self.fitting_bytes = io.rpc.command_limit().block_bytes(size(current), size(needed)) as u64;
        }
        // A faulty member may report a different ring size to each node. That must not block changes to the other
        // settings.
        let sizes = BTreeSet::from([self.fitting_bytes, current.min(own.block_bytes)]);
        let settings = sizes.into_iter().map(|block_bytes| Settings { block_bytes, ..own.clone() });
        let settings = settings.filter(|settings| *settings != config.settings).map(Change::Settings);
        let changes: Vec<Change> = ready.map(Change::Promote).chain(settings).collect();
        changes.into_iter().for_each(|change| validator.keep_approving(change));
    }
}

fn addition(
    config: &ClusterConfig,
    newcomer: &crate::members::requests::NewNode,
    replaces: &str,
) -> Result<Change, MembersError> {
    let node = &newcomer.hello.identity;
    if let Some(member) = config.members().find(|id| config.nodes[id].info.incarnation == node.incarnation) {
        let message = format!("the node at {} is already a member: {}", node.addr, config.name(member));
        return Err(MembersError::new(MembersErrorKind::IsMember, message, "There is nothing to do."));
    }
    let key = newcomer.report.as_ref().and_then(|report| PublicKey::try_from(&report.public_key[..]).ok());
    let Some(public_key) = key.filter(|key| node.cluster.is_none() && incarnation_of(key) == node.incarnation) else {
        let message = format!("the node at {} has already been part of a cluster, or is not in BFT mode", node.addr);
        return Err(MembersError::new(
            MembersErrorKind::Precondition,
            message,
            "Stop that node, empty its data directory, start it with cluster.bft_mode = true, and add it again.",
        ));
    };
    if newcomer.report.as_ref().is_some_and(|report| report.known_level < config.level()) {
        let message = format!("the node at {} runs an older release, which cannot read this cluster's data", node.addr);
        return Err(MembersError::new(MembersErrorKind::Precondition, message, "Upgrade that node, and add it again."));
    }
    let facts = NodeInfo {
        name: node.name.clone(),
        incarnation: node.incarnation,
        addr: node.addr.clone(),
        rest_addr: node.rest_addr.clone(),
    };
    let replaces = (!replaces.is_empty()).then(|| find_member(config, replaces)).transpose()?;
    Ok(Change::Add { facts, public_key, replaces })
}

//! Integrates BFT mode into the main loop: builds the genesis, starts the validator ([`crate::bft`]), and connects it
//! to the rest of the node.

mod approvals;
pub(super) mod attest;
pub(super) mod frames;
mod genesis;
mod upgrade;

use super::cluster::Cluster;
use super::events::Event;
use super::groups::caught_up_joiners;
use super::io::Io;
use super::log_retention::is_log_too_large;
use super::node::Node;
use super::stored::StoredState;
use super::tamperlock::TamperLock;
use crate::bft::genesis::{GENESIS, GenesisBuilder};
use crate::bft::storage::recovery::{RECOVERY_RECORD, RecoveryInput, RecoveryRecord, Restored};
use crate::bft::{GROUP, HostState, JOURNAL, Validator};
use crate::bft_types::config::{ClusterConfig, Settings, median};
use crate::bft_types::genesis::{GenesisParams, SignedGenesisMessage};
use crate::bootstrap::{KEY, NodeKey};
use crate::migrate::Electorate;
use approvals::{ApprovalHandler, AutoApprover, LICENCE, LocalRecords, POLICY};
use genesis::{FirstConfig, welcome_joiners};
use mareedb_ipc::Gauge;
use mareedb_ipc::wire::decode;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::stable::members::INITIAL_POLICY;
use mareedb_ipc::wire::view::{ClusterView, Forming};
use mareedb_ipc::world::min_level;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use tokio::sync::Notify;
use upgrade::{common_level, maintain_level};

/// The lifecycle stage of the validator.
#[derive(Default)]
enum Stage {
    /// This node has no configuration yet.
    #[default]
    Waiting,
    Restoring,
    Running(Box<Validator>),
    /// This node was removed.
    Stopped,
}

impl Stage {
    fn running(&mut self) -> Option<&mut Validator> {
        match self {
            Stage::Running(validator) => Some(validator),
            _ => None,
        }
    }
}

/// The main loop's parts in BFT mode.
#[derive(Default)]
pub(super) struct BftMode {
    wake: Arc<Notify>,
    stage: Stage,
    /// The record read at startup, until the validator is restored from it.
    recovery_record: Option<RecoveryRecord>,
    /// The number of the configuration that the metadata records reflect.
    published: Option<u64>,
    first_config: FirstConfig,
    records: LocalRecords,
    auto_approver: AutoApprover,
}

/// Decodes the node record called `name`. Returns the name as the error if the record is malformed.
fn read_record<T: DeserializeOwned>(records: &[NodeRecord], name: &'static str) -> Result<Option<T>, &'static str> {
    let record = records.iter().find(|record| record.name == name);
    record.map(|record| decode(&record.value).map_err(|_| name)).transpose()
}

/// Returns the settings from this node's configuration file.
fn own_settings(io: &Io) -> Settings {
    Settings::of(&io.config, io.rules(), io.rpc.command_limit().own())
}

impl BftMode {
    pub(super) fn new(wake: Arc<Notify>) -> BftMode {
        BftMode { wake, ..BftMode::default() }
    }

    pub(super) fn is_restoring(&self) -> bool {
        matches!(self.stage, Stage::Restoring)
    }

    /// Returns this node's validator if it is running.
    pub(super) fn validator(&self) -> Option<&Validator> {
        match &self.stage {
            Stage::Running(validator) => Some(validator),
            _ => None,
        }
    }

    pub(super) fn validator_mut(&mut self) -> Option<&mut Validator> {
        self.stage.running()
    }

    /// Loads the node records. Returns the name of a malformed record as the error.
    pub(super) fn read_records(&mut self, io: &Io, records: &[NodeRecord]) -> Result<(), &'static str> {
        self.records.licence = read_record(records, LICENCE).unwrap_or_default().unwrap_or_default();
        self.first_config.saved = read_record(records, GENESIS)?;
        self.recovery_record = read_record(records, RECOVERY_RECORD)?;
        let is_new = read_record::<NodeKey>(records, KEY)?.is_none_or(|key| key.is_secure_by_default());
        let initial = if is_new && !io.config.security.open { INITIAL_POLICY } else { &[] };
        self.records.policy = Some(read_record(records, POLICY)?.unwrap_or(initial.into()));
        Ok(())
    }

    pub(super) fn record_saved(&mut self, name: &str) {
        match name {
            POLICY => self.records.policy_saved(),
            GENESIS => self.first_config.genesis_saved(),
            _ => {}
        }
    }

    /// Advances the validator's startup, or performs periodic maintenance once it is running.
    pub(super) fn maintain(&mut self, node: &mut Node) {
        if matches!(self.stage, Stage::Waiting) {
            return self.start_validator(&node.io, &mut node.cluster, &node.stored);
        }
        #[cfg(feature = "faults")]
        self.read_misbehaviour(&node.io);
        self.update_host_state(node);
        let Node { io, cluster, health, tamperlock, .. } = node;
        if let Some(validator) = self.stage.running() {
            welcome_joiners(io, cluster, validator);
            self.auto_approver.auto_approve(io, tamperlock, validator);
            cluster.save_level();
            maintain_level(io, cluster, health, validator);
        }
    }

    /// Runs instead of [`BftMode::maintain`] while this node's data is below the minimum format level.
    pub(super) fn await_migration(&self, node: &mut Node) {
        let config = self.recovery_record.iter().flat_map(|record| &record.configs).max_by_key(|config| config.number);
        if node.cluster.set_metadata(config.map(ClusterConfig::rows)) {
            return node.cluster.forget_addresses();
        }
        node.cluster.try_migration(config.map(Electorate::of_validators), node.io.now());
    }

    /// Responds to the operators' requests that can now be completed.
    pub(super) fn serve_requests(&mut self, node: &mut Node, now: u64) {
        let Node { io, cluster, health, requests, .. } = node;
        let mut handler =
            ApprovalHandler { io, cluster, health, records: &mut self.records, validator: self.stage.running() };
        requests.serve(io, |pending| Some(handler.approve(pending, now)?.map(|()| handler.jobs())));
    }

    pub(super) fn on_genesis_message(&mut self, node: &mut Node, signed: SignedGenesisMessage) {
        self.first_config.on_message(&node.io, &mut node.cluster, signed, matches!(self.stage, Stage::Waiting));
    }

    fn start_validator(&mut self, io: &Io, cluster: &mut Cluster, stored: &StoredState) {
        let Some(bootstrap) = cluster.bootstrap() else {
            return;
        };
        let (Some(formed), Some(me), Some(secret)) = (bootstrap.formed(), bootstrap.my_id(), bootstrap.signing_key())
        else {
            return;
        };
        let params = GenesisParams {
            public_key: secret.verifying_key().to_bytes(),
            settings: own_settings(io),
            time_ms: io.clock.time_ms(),
        };
        let welcomed = self.first_config.welcomed(io).map(|(_, config)| config.clone());
        let FirstConfig { genesis_builder, saved, .. } = &mut self.first_config;
        if bootstrap.is_initial_member() && genesis_builder.is_none() {
            *genesis_builder = Some(GenesisBuilder::new(me, formed.clone(), secret, saved.take(), params));
        }
        let genesis = genesis_builder.as_ref().and_then(GenesisBuilder::genesis).cloned();
        let first = genesis.as_ref().map(|genesis| genesis.config.clone()).or(welcomed);
        let Some(recovery_record) = self.recovery_record.take().or(first.map(RecoveryRecord::first)) else {
            return self.first_config.advance_genesis(io, cluster);
        };
        self.stage = Stage::Restoring;
        let state = |group| stored.get(group).cloned();
        let start = RecoveryInput {
            me,
            recovery_record,
            genesis,
            log: state(GROUP),
            journal: state(JOURNAL),
            link: io.link.clone(),
        };
        io.events.spawn(async move { Event::Restored(start.restore().await.map(Box::new)) });
    }

    pub(super) fn validator_restored(&mut self, node: &mut Node, restored: Restored) {
        let (now, bootstrap) = (node.io.now(), node.cluster.bootstrap());
        let (Some(formed), Some(secret)) = (node.cluster.formed(), bootstrap.and_then(|it| it.signing_key())) else {
            return;
        };
        if !self.is_restoring() {
            return;
        }
        let io = crate::bft::Io {
            cluster: formed.cluster,
            link: node.io.link.clone(),
            rpc: node.io.rpc.clone(),
            replies: node.io.replies.clone(),
            clock: node.io.clock.clone(),
            wake: self.wake.clone(),
        };
        let validator = Validator::new(restored, secret, io, node.io.config.cluster.election_timeout_min_ms / 2, now);
        tracing::info!(height = validator.tip().height, "the validator has started");
        self.stage = Stage::Running(Box::new(validator));
        self.publish_config(node);
        node.tamperlock.poll_now();
        node.schedule.maintenance.expire();
    }

    pub(super) fn turn_validator(&mut self, node: &mut Node, now: u64) {
        let Some(validator) = self.validator_mut() else {
            return;
        };
        validator.turn(now);
        if validator.is_removed()
            && let Some(formed) = node.cluster.formed()
        {
            node.cluster.removal_reported(formed.cluster);
        }
        self.publish_config(node);
    }

    /// Updates the main loop's membership from the validator's configuration.
    fn publish_config(&mut self, node: &mut Node) {
        let Stage::Running(validator) = &self.stage else {
            return;
        };
        let config = validator.config();
        if self.published.replace(config.number) != Some(config.number) {
            node.cluster.set_metadata(Some(config.rows()));
            node.cluster.forget_addresses();
            node.schedule.ping.expire();
            node.schedule.maintenance.expire();
        }
    }

    pub(super) fn stop_validator(&mut self) {
        self.stage = Stage::Stopped;
    }

    pub(super) fn update_host_state(&mut self, node: &Node) {
        let Node { io, cluster, health, tamperlock, .. } = node;
        let Some(validator) = self.validator_mut() else {
            return;
        };
        let (retain, files) = (io.config.storage.log_retain_bytes, io.storage_status_page.get(Gauge::LogFileBytes));
        let addrs = cluster.member_addrs();
        let round_trips = addrs.iter().map(|addr| health.clocks.round_trips().shortest(addr).unwrap_or(0));
        let host_state = HostState {
            round_trip_ms: median(round_trips),
            is_clock_behind: health.clocks.is_behind(io, cluster),
            common_level: common_level(cluster),
            is_sealing: tamperlock.is_sealing(GROUP),
            is_joiner_sealing: caught_up_joiners(validator).any(|node| tamperlock.is_member_sealing(GROUP, node)),
            is_quarantined: tamperlock.quarantine(GROUP).is_some(),
            needs_rebuild: tamperlock.needs_snapshot(GROUP),
            is_log_full: is_log_too_large(io, 0, validator.log_entries()),
            log_share: retain.saturating_mul(1000).checked_div(files).unwrap_or(1000).min(1000),
        };
        validator.set_host_state(host_state);
    }

    /// Reads the Byzantine behaviour to inject from the file `liar` in the data directory.
    #[cfg(feature = "faults")]
    fn read_misbehaviour(&mut self, io: &Io) {
        let file = std::path::Path::new(&io.config.server.data_dir).join("liar");
        let name = std::fs::read_to_string(file).unwrap_or_default();
        if let Some(validator) = self.validator_mut().filter(|_| !mareedb_ipc::world::is_simulated()) {
            validator.set_misbehaviour(crate::bft::byzantine::Misbehaviour::from_name(name.trim()));
        }
    }

    /// Adds the validator's status to `view`.
    pub(super) fn complete_view(&self, tamperlock: &TamperLock, view: &mut ClusterView) {
        view.licence.clone_from(&self.records.licence);
        view.access.clone_from(&self.records.policy);
        let Some(validator) = self.validator() else {
            if let Some((message, awaited)) =
                self.first_config.genesis_builder.as_ref().and_then(GenesisBuilder::awaited)
            {
                view.forming = Some(Forming { message, awaited });
            }
            return;
        };
        view.level = validator.config().level();
        for member in &mut view.members {
            member.voter = validator.config().is_validator(member.id);
            member.lag_ms = validator.lag_ms(member.id);
            // Slow links need no warning, because round timeouts adapt automatically.
            member.slow_round_trip_ms = None;
        }
        view.ready = validator.is_ready()
            && view.level >= min_level()
            && view.quarantine.is_none()
            && tamperlock.has_chain(GROUP);
        view.is_missing_data = view.me.id.is_none_or(|me| !validator.config().is_validator(me));
        view.groups = vec![validator.group_view()];
        view.bft = Some(validator.view());
    }
}

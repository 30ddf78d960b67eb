//! Integrates BFT mode into the main loop: builds the genesis, starts the validator ([`crate::bft`]), and connects it
//! to the rest of the node.

mod approvals;
mod attest;
mod frames;
mod genesis;
mod upgrade;

use super::Host;
use super::events::Event;
use crate::bft::genesis::{GENESIS, GenesisBuilder, GenesisRecord};
use crate::bft::join::Welcomes;
use crate::bft::storage::recovery::{RECOVERY_RECORD, RecoveryInput, RecoveryRecord, Restored};
use crate::bft::{GROUP, HostState, Io, JOURNAL, Validator};
use crate::bft_types::config::{FIRST_LEVEL, Settings, median};
use crate::bft_types::genesis::GenesisParams;

use mareedb_ipc::Gauge;
use mareedb_ipc::wire::decode;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::view::{ClusterView, Forming};
use serde::de::DeserializeOwned;

use std::sync::Arc;
use tokio::sync::Notify;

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

/// The main loop's state in BFT mode.
#[derive(Default)]
pub(super) struct Bft {
    wake: Arc<Notify>,
    stage: Stage,
    /// The node records read at startup, until they are consumed.
    saved: Option<GenesisRecord>,
    recovery_record: Option<RecoveryRecord>,
    /// The genesis state of an initial member. It is retained to serve members that are missing signatures.
    genesis_builder: Option<GenesisBuilder>,
    /// The welcomes received by a joining node.
    welcomes: Welcomes,
    /// The number of the configuration that the metadata records reflect.
    published: Option<u64>,
    /// The licence text. Each node stores its own.
    licence: String,
    /// This node's durable users and permissions, or `None` until they are loaded. The operators of other nodes cannot
    /// change them.
    policy: Option<bytes::Bytes>,
    /// The policy that is being saved.
    next_policy: Option<bytes::Bytes>,
    /// The block size that fits the members' rings, and the time at which to recompute it.
    fitting: (u64, u64),
}

impl Bft {
    pub(super) fn new(wake: Arc<Notify>) -> Bft {
        Bft { wake, ..Bft::default() }
    }

    pub(super) fn is_restoring(&self) -> bool {
        matches!(self.stage, Stage::Restoring)
    }

    pub(super) fn validator_mut(&mut self) -> Option<&mut Validator> {
        match &mut self.stage {
            Stage::Running(validator) => Some(validator),
            _ => None,
        }
    }
}

/// Decodes the node record called `name`. Returns the name as the error if the record is malformed.
fn read_record<T: DeserializeOwned>(records: &[NodeRecord], name: &'static str) -> Result<Option<T>, &'static str> {
    let record = records.iter().find(|record| record.name == name);
    record.map(|record| decode(&record.value).map_err(|_| name)).transpose()
}

impl Host {
    /// Returns this node's validator if it is running.
    pub fn validator(&self) -> Option<&Validator> {
        match &self.bft.as_ref()?.stage {
            Stage::Running(validator) => Some(validator),
            _ => None,
        }
    }

    /// Returns a mutable reference to this node's validator if it is running.
    pub fn validator_mut(&mut self) -> Option<&mut Validator> {
        self.bft.as_mut()?.validator_mut()
    }

    pub(super) fn read_bft_records(&mut self, records: &[NodeRecord]) {
        let Some(bft) = &mut self.bft else {
            return;
        };
        let mut read = || {
            bft.saved = read_record(records, GENESIS)?;
            bft.recovery_record = read_record(records, RECOVERY_RECORD)?;
            bft.policy = Some(read_record(records, approvals::POLICY)?.unwrap_or_default());
            Ok(())
        };
        let read = read();
        bft.licence = read_record(records, approvals::LICENCE).unwrap_or_default().unwrap_or_default();
        if let Err(name) = read {
            self.record_damaged(name);
        }
    }

    pub(super) fn bft_record_saved(&mut self, name: &str) {
        if let Some(bft) = self.bft.as_mut().filter(|_| name == approvals::POLICY) {
            bft.policy = bft.next_policy.take();
        }
        if let Some(genesis_builder) =
            self.bft.as_mut().and_then(|bft| bft.genesis_builder.as_mut()).filter(|_| name == GENESIS)
        {
            genesis_builder.on_saved();
        }
    }

    /// Returns the settings from this node's configuration file.
    fn own_settings(&self) -> Settings {
        Settings::of(&self.config, self.rules(), self.rpc.command_limit().own())
    }

    /// Advances the validator's startup, or performs periodic maintenance once it is running.
    pub(super) fn maintain_validator(&mut self) {
        match self.bft.as_ref().map(|bft| &bft.stage) {
            Some(Stage::Waiting) => self.start_validator(),
            Some(Stage::Running(_)) => {
                #[cfg(feature = "faults")]
                self.read_misbehaviour();
                self.update_host_state();
                self.welcome_joiners();
                self.auto_approve();
                self.maintain_level();
            }
            _ => {}
        }
    }

    fn start_validator(&mut self) {
        let Some(bootstrap) = self.cluster.bootstrap() else {
            return;
        };
        let (Some(formed), Some(me), Some(secret)) = (bootstrap.formed(), bootstrap.my_id(), bootstrap.signing_key())
        else {
            return;
        };
        // MEM-6: save the cluster's format level instead of this release's, so that the node can still be downgraded.
        if bootstrap.saved_level() < FIRST_LEVEL {
            return self.save_in_bootstrap(|bootstrap| bootstrap.save_level(FIRST_LEVEL));
        }
        let params = GenesisParams {
            public_key: secret.verifying_key().to_bytes(),
            settings: self.own_settings(),
            time_ms: self.clock.time_ms(),
        };
        let welcomed = self.welcomed().map(|(_, config)| config.clone());
        let Some(bft) = &mut self.bft else {
            return;
        };
        if bootstrap.is_initial_member() && bft.genesis_builder.is_none() {
            bft.genesis_builder = Some(GenesisBuilder::new(me, formed.clone(), secret, bft.saved.take(), params));
        }
        let genesis = bft.genesis_builder.as_ref().and_then(GenesisBuilder::genesis).cloned();
        let first = genesis.as_ref().map(|genesis| genesis.config.clone()).or(welcomed);
        let Some(recovery_record) = bft.recovery_record.take().or(first.map(RecoveryRecord::first)) else {
            return self.advance_genesis();
        };
        bft.stage = Stage::Restoring;
        let state = |group| self.recovery.stored(group).cloned();
        let start = RecoveryInput {
            me,
            recovery_record,
            genesis,
            log: state(GROUP),
            journal: state(JOURNAL),
            link: self.link.clone(),
        };
        self.events.spawn(async move {
            match start.restore().await {
                Ok(restored) => Event::Restored(Box::new(restored)),
                Err(reason) => Event::StartFailed(reason),
            }
        });
    }

    pub(super) fn validator_restored(&mut self, restored: Restored) {
        let (now, bootstrap) = (self.now(), self.cluster.bootstrap());
        let (Some(formed), Some(secret)) = (self.cluster.formed(), bootstrap.and_then(|it| it.signing_key())) else {
            return;
        };
        let Some(bft) = self.bft.as_mut().filter(|bft| bft.is_restoring()) else {
            return;
        };
        let io = Io {
            cluster: formed.cluster,
            link: self.link.clone(),
            rpc: self.rpc.clone(),
            replies: self.replies.clone(),
            clock: self.clock.clone(),
            wake: bft.wake.clone(),
        };
        let validator = Validator::new(restored, secret, io, self.config.cluster.election_timeout_min_ms / 2, now);
        tracing::info!(height = validator.tip().height, "the validator has started");
        bft.stage = Stage::Running(Box::new(validator));
        self.publish_config();
        self.tamperlock.poll_now();
        self.maintenance.expire();
    }

    pub(super) fn stop_validator(&mut self) {
        if let Some(bft) = &mut self.bft {
            bft.stage = Stage::Stopped;
        }
    }

    pub(super) fn turn_validator(&mut self, now: u64) {
        let Some(validator) = self.validator_mut() else {
            return;
        };
        validator.turn(now);
        if validator.is_removed()
            && let Some(formed) = self.cluster.formed()
        {
            self.removal_reported(formed.cluster);
        }
        self.publish_config();
    }

    /// Updates the main loop's membership from the validator's configuration.
    fn publish_config(&mut self) {
        let Some(Bft { stage: Stage::Running(validator), published, .. }) = &mut self.bft else {
            return;
        };
        let config = validator.config();
        if published.replace(config.number) != Some(config.number) {
            self.cluster.set_metadata(Some(config.rows()));
            self.forget_addresses();
            self.announcer.ping_now();
            self.maintenance.expire();
        }
    }

    pub(super) fn update_host_state(&mut self) {
        let Some(validator) = self.validator() else {
            return;
        };
        let (retain, files) = (self.config.storage.log_retain_bytes, self.storage_status_page.get(Gauge::LogFileBytes));
        let addrs = self.member_addrs();
        let round_trips = addrs.iter().map(|addr| self.clocks.round_trips().shortest(addr).unwrap_or(0));
        let host_state = HostState {
            round_trip_ms: median(round_trips),
            is_clock_behind: self.is_clock_behind(),
            common_level: self.common_level(),
            is_sealing: self.tamperlock.is_sealing(GROUP),
            is_quarantined: self.tamperlock.quarantine(GROUP).is_some(),
            needs_rebuild: self.tamperlock.needs_snapshot(GROUP),
            is_log_full: self.is_too_large(0, validator.log_entries()),
            log_share: retain.saturating_mul(1000).checked_div(files).unwrap_or(1000).min(1000),
        };
        if let Some(validator) = self.validator_mut() {
            validator.set_host_state(host_state);
        }
    }

    /// Reads the Byzantine behaviour to inject from the file `liar` in the data directory.
    #[cfg(feature = "faults")]
    fn read_misbehaviour(&mut self) {
        let file = std::path::Path::new(&self.config.server.data_dir).join("liar");
        let name = std::fs::read_to_string(file).unwrap_or_default();
        if let Some(validator) = self.validator_mut().filter(|_| !mareedb_ipc::world::is_simulated()) {
            validator.set_misbehaviour(crate::bft::byzantine::Misbehaviour::from_name(name.trim()));
        }
    }

    /// Adds the validator's status to `view`.
    pub(super) fn add_validator_status(&self, view: &mut ClusterView) {
        let Some(bft) = &self.bft else {
            return;
        };
        view.licence.clone_from(&bft.licence);
        view.access.clone_from(&bft.policy);
        let Some(validator) = self.validator() else {
            if let Some((message, awaited)) = bft.genesis_builder.as_ref().and_then(GenesisBuilder::awaited) {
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
        view.ready = validator.is_ready() && view.quarantine.is_none() && self.tamperlock.has_chain(GROUP);
        view.is_missing_data = view.me.id.is_none_or(|me| !validator.config().is_validator(me));
        view.groups = vec![validator.group_view()];
        view.bft = Some(validator.view());
    }
}

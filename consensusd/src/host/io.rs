//! The configuration, and the handles through which the main loop's parts reach the rest of the node.

use super::events::Event;
use super::shard_loop::Shard;
use crate::clock::Clock;
use crate::gateway_replies::GatewayReplies;
use crate::rpc::PeerRpc;
use crate::rt;
use crate::storage::log_link::LogLink;
use crate::tasks::Spawner;
use mareedb_config::{Config, TlsMode};
use mareedb_ipc::wire::stable::command::Rules;
use mareedb_ipc::wire::stable::log::NodeRecord;
use mareedb_ipc::wire::storage::ToStorage;
use mareedb_ipc::{Gauge, StatusPageReader, StatusPageWriter};
use std::sync::Arc;
use std::time::Instant;

/// Handles that all parts share. They give no access to the state of any part.
pub(super) struct Io {
    pub config: Config,
    /// A random id of this run of the process.
    pub run: u64,
    pub started: Instant,
    pub status_page: StatusPageWriter,
    pub storage_status_page: StatusPageReader,
    /// The link to shard 0, which stores the node's records and answers queries about any group.
    pub link: Arc<LogLink>,
    pub shards: Vec<Shard>,
    pub replies: Arc<GatewayReplies>,
    pub rpc: Arc<PeerRpc>,
    pub clock: Arc<dyn Clock>,
    pub events: Spawner<Event>,
}

/// What an operator wants moved away from this node. These are the values of [`Gauge::Draining`].
#[derive(Clone, Copy)]
pub(super) enum Drain {
    Nothing = 0,
    Leaders = 1,
    Replicas = 2,
}

impl Io {
    /// Marks the end of a step of the migration. A test can stop the main loop there with a file that names the step.
    #[cfg_attr(not(feature = "faults"), allow(unused_variables, reason = "only a build for tests reads the file"))]
    pub(super) fn migration_step(&self, step: &str) {
        #[cfg(feature = "faults")]
        if !mareedb_ipc::world::is_simulated()
            && let file = std::path::Path::new(&self.config.server.data_dir).join("stop-migration-after")
            && std::fs::read_to_string(file).is_ok_and(|wanted| wanted == step)
        {
            tracing::warn!(step, "stopped after a step of the migration");
            loop {
                std::thread::park();
            }
        }
    }

    pub(super) fn shard(&self, number: u16) -> &Shard {
        &self.shards[usize::from(number)]
    }

    /// Returns the milliseconds since the process started. All times in the main loop are on this scale.
    pub(super) fn now(&self) -> u64 {
        let elapsed = rt::now().saturating_duration_since(self.started);
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }

    /// Whether an operator has drained this node. The flag is on the status page, so it survives a restart of this
    /// process but not of the supervisor.
    pub(super) fn is_draining(&self) -> bool {
        self.status_page.reader().get(Gauge::Draining) != Drain::Nothing as u64
    }

    /// Whether this node's drain includes its replicas.
    pub(super) fn is_evacuating(&self) -> bool {
        self.status_page.reader().get(Gauge::Draining) == Drain::Replicas as u64
    }

    pub(super) fn requires_tls(&self) -> bool {
        self.config.tls.mode == TlsMode::Required
    }

    /// Whether this node has a certificate from the operator's CA.
    pub(super) fn has_certificate(&self) -> bool {
        self.config.tls.mode != TlsMode::Off
    }

    /// Returns the settings that this node writes to the log when it leads.
    pub(super) fn rules(&self) -> Rules {
        let (limits, storage) = (&self.config.limits, &self.config.storage);
        Rules {
            quota_bytes: storage.quota_bytes,
            idempotency_keys_max: limits.idempotency_keys_max,
            idempotency_ttl_ms: limits.idempotency_ttl_ms,
            session_ttl_ms: limits.session_ttl_ms,
            history_ms: storage.history_ms,
        }
    }

    /// Saves a node record. [`Event::RecordSaved`] follows once it is durable.
    pub(super) fn save_record(&self, record: NodeRecord) {
        let link = self.link.clone();
        self.events.spawn(async move {
            let name = record.name.clone();
            link.send_durably(&ToStorage::SaveNodeRecord { record }).await;
            Event::RecordSaved(name)
        });
    }
}

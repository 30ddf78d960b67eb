//! Restores a validator from its recovery record, log and journal.

use super::journal::{Entry, entries_of};
use super::read_log;
use crate::bft::genesis::Genesis;
use crate::bft::io::{GROUP, JOURNAL};
use crate::bft_types::config::ClusterConfig;
use crate::bft_types::tip::{Tip, block_end, first_block};
use crate::members::InitialCluster;
use crate::storage::log_link::LogLink;
use mareedb_ipc::wire::stable::log::{KeyRange, NodeRecord};
use mareedb_ipc::wire::storage::{ReplicaState, ToStorage};
use mareedb_ipc::wire::{GroupId, LogPosition, NodeId, encode};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Name of the node record that stores the [`RecoveryRecord`].
pub const RECOVERY_RECORD: &str = "bft";

/// The state that recovery needs in addition to the log. It is saved before the log changes and describes both the old
/// and the new state, because a crash may leave either.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// Candidate configurations. The tip identifies one of them by its hash.
    pub configs: Vec<ClusterConfig>,
    /// Candidate tips for an empty log: after a snapshot or a rebuild, or on a joining node.
    pub tips: Vec<Tip>,
    /// BFT-3: this node signs nothing up to this height.
    pub abstains_until: u64,
}

impl RecoveryRecord {
    /// Creates the record of a node that has no blocks yet.
    pub fn first(config: ClusterConfig) -> RecoveryRecord {
        let tip = Tip { config: config.hash(), ..Tip::default() };
        RecoveryRecord { configs: vec![config], tips: vec![tip], abstains_until: 0 }
    }

    pub(crate) fn save(&self) -> ToStorage {
        let record = NodeRecord { name: RECOVERY_RECORD.into(), value: encode(self).into() };
        ToStorage::SaveNodeRecord { record }
    }
}

/// The inputs for restoring a validator.
pub struct RecoveryInput {
    /// This node.
    pub me: NodeId,
    /// The saved recovery record, or the one to save on the first start.
    pub recovery_record: RecoveryRecord,
    /// The genesis, if this node is an initial member and therefore builds the first block itself (MEM-7).
    pub genesis: Option<Genesis>,
    /// The group's log, if there is one.
    pub log: Option<ReplicaState>,
    /// The journal, if there is one.
    pub journal: Option<ReplicaState>,
    /// The log channel to storaged.
    pub link: Arc<LogLink>,
}

/// A validator's state as restored from disk.
pub struct Restored {
    pub(crate) me: NodeId,
    pub(crate) config: ClusterConfig,
    pub(crate) tip: Tip,
    pub(crate) abstains_until: u64,
    /// The first index of the log.
    pub(crate) first: u64,
    pub(crate) journal_last: Option<LogPosition>,
    /// The journal entries of the height after the tip.
    pub(crate) journal: Vec<Entry>,
}

fn after(position: Option<LogPosition>) -> u64 {
    position.map_or(0, |at| at.index + 1)
}

impl RecoveryInput {
    /// Returns the index range and last position of a log. Creates the log if it does not exist.
    async fn open(&self, group: GroupId, state: Option<&ReplicaState>) -> (std::ops::Range<u64>, Option<LogPosition>) {
        let Some(state) = state else {
            let (replica, range) = (InitialCluster::replica(GROUP, self.me), KeyRange::full());
            self.link.send_durably(&ToStorage::CreateReplica { group, replica, range }).await;
            return (0..0, None);
        };
        (after(state.purged)..after(state.last), state.last)
    }

    /// Reads the tip and the journal. On the first start, writes the first block.
    ///
    /// # Errors
    /// Returns an error if the records and logs are inconsistent.
    pub async fn restore(self) -> Result<Restored, String> {
        if self.log.is_none() {
            self.link.send_durably(&self.recovery_record.save()).await;
        }
        let (entries, last) = self.open(GROUP, self.log.as_ref()).await;
        let (journal, journal_last) = self.open(JOURNAL, self.journal.as_ref()).await;
        let tip = if let (None, Some(genesis)) = (last, &self.genesis) {
            let first = first_block(&genesis.config, genesis.time_ms);
            self.link.send_durably(&ToStorage::Append { group: GROUP, entries: first.entries }).await;
            first.tip
        } else {
            // A seal may follow the end of a block.
            let ends = entries.start.max(entries.end.saturating_sub(2))..entries.end;
            let logged = block_end(&read_log(&self.link, GROUP, ends, usize::MAX).await).map(|end| end.tip);
            let mut tips = logged.into_iter().chain(self.recovery_record.tips);
            tips.find(|tip| tip.last() == last)
                .ok_or_else(|| format!("the log ends at {last:?}, which is not the end of a known block"))?
        };
        let mut configs = self.recovery_record.configs.into_iter();
        let config = configs
            .find(|config| config.hash() == tip.config)
            .ok_or("the configuration of the last block is missing from the recovery record")?;
        let read = read_log(&self.link, JOURNAL, journal.clone(), usize::MAX).await;
        if read.len() as u64 != journal.end - journal.start {
            return Err("BFT-2: cannot read the complete journal".into());
        }
        let journal = entries_of(tip.height + 1, &read)?;
        Ok(Restored {
            me: self.me,
            config,
            tip,
            abstains_until: self.recovery_record.abstains_until,
            first: entries.start,
            journal_last,
            journal,
        })
    }
}

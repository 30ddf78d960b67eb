//! What gatewayd asks a replica besides keys: changes for watches, leases, the parts of a backup. Since level 4 also one on another node.

use super::command::Item;
use super::forwarded::ReadError;
use super::restore::Record;
use crate::wire::{GroupId, RandomId, Revision};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A question to a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inquiry {
    /// The group.
    pub group: GroupId,
    /// The range epoch that the gateway routed by; 0: any.
    pub epoch: u64,
    /// The inquiry waits until this index is applied; 0: whatever is there.
    pub min_index: u64,
    /// What is asked.
    pub question: Question,
}

/// What is asked. Each has the [`Answer`] of its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// How far the replica is, and what it has to do.
    Status,
    /// What has changed.
    Changes(ChangesQuestion),
    /// The changes of one key that are kept, newest first.
    Versions {
        /// The key.
        key: Bytes,
        /// Only those before this revision.
        before: Revision,
        /// At most so many.
        limit: u32,
    },
    /// Leases in the order of their ids.
    Leases {
        /// From this id on.
        from: u64,
        /// At most so many.
        limit: u32,
    },
    /// The keys of a lease, in key order.
    LeaseKeys {
        /// Its id.
        lease: u64,
        /// At most so many.
        limit: u32,
    },
    /// Pins the present state for a backup.
    BeginBackup,
    /// The next records of a backup. The pin ends with the last ones.
    Backup {
        /// What [`Question::BeginBackup`] has given, on this node or another one.
        moment: BackupMoment,
        /// What the answer before has given; empty: from the beginning.
        cursor: Bytes,
    },
    /// [`Question::BeginBackup`] for one of several partitions, which is then read as of a revision that it has passed.
    PinBackup {
        /// Names the backup.
        backup: RandomId,
        /// The revision.
        revision: Revision,
    },
    /// Keeps this node's pins of a backup for another while. [`Answer::Done`] answers it.
    KeepBackup {
        /// Names the backup.
        backup: RandomId,
    },
    /// The status of each of this node's data groups in which something can end, whatever group is asked.
    Expiring,
    /// The items of a lease without their values, in key order.
    LeaseItems {
        /// Its id.
        lease: u64,
        /// From this key on.
        from: Bytes,
    },
    /// The revision at which the group has reached level 4, if it has.
    PartitionLevelSince,
}

/// A place in the sequence of all changes, which are in the order of their revisions, then of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The revision.
    pub revision: Revision,
    /// The place is behind this key's change; `None`: behind the whole revision.
    pub key: Option<Bytes>,
}

impl Position {
    /// The place behind a whole revision.
    pub fn after(revision: Revision) -> Position {
        Position { revision, key: None }
    }

    /// The last revision that lies before it as a whole.
    pub fn whole(&self) -> Revision {
        Revision(self.revision.0.saturating_sub(self.key.is_some().into()))
    }

    /// Whether a change comes after it.
    pub fn is_before(&self, revision: Revision, key: &[u8]) -> bool {
        let is_rest = revision == self.revision && self.key.as_ref().is_some_and(|own| key > own);
        revision > self.revision || is_rest
    }
}

/// Which changes of its keys a watch is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Only {
    /// Puts.
    Puts,
    /// Deletions, those by expiry too.
    Deletions,
    /// What an expiry has done.
    Expired,
}

/// The changes that somebody wants to know of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filter {
    /// Start and end of each range, ascending and without overlap. An empty end is that of the key space.
    ranges: Vec<(Bytes, Bytes)>,
    only: Option<Only>,
}

impl Filter {
    /// For these ranges, which may overlap or be empty.
    pub fn new(mut given: Vec<(Bytes, Bytes)>, only: Option<Only>) -> Filter {
        given.retain(|(start, end)| end.is_empty() || start < end);
        given.sort_unstable();
        let mut ranges: Vec<(Bytes, Bytes)> = Vec::with_capacity(given.len());
        for (start, end) in given {
            match ranges.last_mut() {
                Some((_, last)) if last.is_empty() => break,
                Some((_, last)) if start < *last => {
                    if end.is_empty() || end > *last {
                        *last = end;
                    }
                }
                _ => ranges.push((start, end)),
            }
        }
        Filter { ranges, only }
    }

    /// Its part in a range; `None`: it has no key there.
    pub fn within(&self, range: &super::log::KeyRange) -> Option<Filter> {
        let ranges: Vec<_> = self.ranges.iter().filter_map(|(start, end)| range.clip(start, end)).collect();
        (!ranges.is_empty()).then_some(Filter { ranges, only: self.only })
    }

    /// Every change.
    pub fn all() -> Filter {
        Filter::new(vec![(Bytes::new(), Bytes::new())], None)
    }

    /// Start and end of its ranges, ascending.
    pub fn ranges(&self) -> &[(Bytes, Bytes)] {
        &self.ranges
    }

    /// Whether a change of this key and kind is wanted.
    pub fn matches(&self, key: &[u8], kind: ChangeKind) -> bool {
        let is_kind = match self.only {
            None => true,
            Some(Only::Puts) => !kind.is_deletion,
            Some(Only::Deletions) => kind.is_deletion,
            Some(Only::Expired) => kind.is_expiry,
        };
        let before = &self.ranges[..self.ranges.partition_point(|(start, _)| **start <= *key)];
        is_kind && before.last().is_some_and(|(_, end)| end.is_empty() || *key < **end)
    }
}

/// How much is told of each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Detail {
    /// Revision, key and kind, for which no version is read.
    Index,
    /// The items, too.
    Items {
        /// With their values.
        values: bool,
        /// Also the one before each change.
        previous: bool,
    },
}

/// See [`Question::Changes`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesQuestion {
    /// The changes behind this place.
    pub after: Position,
    /// Up to this revision, which is included.
    pub until: Revision,
    /// Which of them.
    pub filter: Filter,
    /// How much of each.
    pub detail: Detail,
    /// With so many bytes the page ends after the revision at hand.
    pub enough_bytes: u32,
}

/// What a change has done to its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeKind {
    /// The key was deleted; else it was written.
    pub is_deletion: bool,
    /// The end of a TTL or of a lease that nobody has renewed made the change.
    pub is_expiry: bool,
}

/// The change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Its revision.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// What was done.
    pub kind: ChangeKind,
    /// The user who did it; empty: none is known.
    pub by: String,
    /// What a put has written, if that was asked for.
    pub item: Option<Item>,
    /// What the key held before, if that was asked for.
    pub previous: Option<Item>,
}

impl Change {
    /// About how many bytes it takes, in a message or in memory.
    pub fn bytes(&self) -> usize {
        /// The numbers of a change and of its items.
        const NUMBERS: usize = 96;
        let items = self.item.iter().chain(&self.previous);
        NUMBERS + self.key.len() + self.by.len() + items.map(Item::bytes).sum::<usize>()
    }
}

/// Some changes in a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesPage {
    /// In order.
    pub changes: Vec<Change>,
    /// No other change up to here is wanted. If that is within a revision, another one of it follows.
    pub upto: Position,
    /// Whether the only change lacks its previous item, for which there was no room.
    pub lacks_previous: bool,
    /// The applied index that was read at.
    pub applied_index: u64,
    /// The replica's clock then.
    pub newest: Revision,
    /// Names the replica's last rebuild; `None`: there was none.
    pub rebuild: Option<u64>,
}

/// See [`Question::Status`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// The group's level.
    pub level: u32,
    /// The revision of the last command.
    pub revision: Revision,
    /// The expiry clock then.
    pub clock_ms: u64,
    /// When that clock shows this, something may have to be ended; `None`: nothing can end.
    pub due_ms: Option<u64>,
    /// How many leases it has.
    pub leases: u64,
    /// Whether a restore is under way.
    pub is_restoring: bool,
    /// The oldest revision that can be read.
    pub oldest: Revision,
    /// The prefixes whose history is kept longer, each with how long, and its oldest revision.
    pub retained: Vec<(Bytes, u64, Revision)>,
}

/// A lease that lives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseStatus {
    /// Its id.
    pub id: u64,
    /// What each renewal gives it.
    pub ttl_ms: u64,
    /// It does not end before this time, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The user who has granted it; empty: none is known.
    pub by: String,
}

/// The moment that a backup shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMoment {
    /// The pin of the state.
    pub pin: RandomId,
    /// The revision of the last command.
    pub revision: Revision,
    /// The expiry clock then.
    pub clock_ms: u64,
    /// Bytes of all keys and values.
    pub data_bytes: u64,
}

/// The answer to a [`Question`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// See [`Question::Status`].
    Status(ReplicaStatus),
    /// See [`Question::Changes`].
    Changes(ChangesPage),
    /// See [`Question::Versions`]; with whether there are more.
    Versions(Vec<Change>, bool),
    /// See [`Question::Leases`].
    Leases(Vec<LeaseStatus>),
    /// See [`Question::LeaseKeys`]; with whether there are more.
    LeaseKeys(Vec<Bytes>, bool),
    /// See [`Question::BeginBackup`] and [`Question::PinBackup`].
    BeginBackup(BackupMoment),
    /// See [`Question::Backup`]; with the next cursor, unless they are the last ones.
    Backup(Vec<Record>, Option<Bytes>),
    /// See [`Question::KeepBackup`].
    Done,
    /// See [`Question::Expiring`].
    Expiring(Vec<(GroupId, ReplicaStatus)>),
    /// See [`Question::LeaseItems`]; with whether there are more.
    LeaseItems(Vec<Item>, bool),
    /// See [`Question::PartitionLevelSince`].
    PartitionLevelSince(Option<Revision>),
}

/// Why an inquiry has no answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum InquiryError {
    /// As of a read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The replica is in quarantine, for this reason.
    #[error("this node's copy is in quarantine: {0}")]
    Quarantined(String),
    /// The backup's pin is not here, and the records that are next have no history.
    #[error("this node does not have the moment of the backup")]
    PinLost,
}

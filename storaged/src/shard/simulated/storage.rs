//! All shards of a simulated storaged.

use super::SimShard;
use crate::exit::ExitReason;
use crate::log::{Log, Unsealed};
use crate::shard::Parts;
use crate::shard::open::{LogFiles, LogSource, create_log, open_shards, store_options};
use crate::shard::set::ShardSet;
use crate::shard::threads::Disks;
use crate::shard::unused::{self, Need};
use crate::state::Store;
use mareedb_config::Config;
use mareedb_ipc::Inheritance;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// A simulated storaged.
pub struct SimStorage {
    store: Store,
    files: SimFiles,
    unused: BTreeMap<u16, Parts>,
    pub(super) with_log: BTreeMap<u16, SimShard>,
}

/// The logs on simulated disks, which never wait for space.
struct SimFiles {
    disks: Vec<Disks>,
    was_full: AtomicBool,
}

impl LogFiles for SimFiles {
    fn disk(&self, shard: u16) -> Disks {
        self.disks[usize::from(shard)].clone()
    }

    fn read(&self, source: &LogSource) -> Result<Unsealed, ExitReason> {
        Unsealed::read(&mut *(source.disk)(), source.options, &|| ()).map_err(|error| source.failure(error))
    }

    fn seal(&self, source: &LogSource, log: Unsealed) -> Result<Log, ExitReason> {
        let give_up = |_: &std::io::Error| {
            self.was_full.store(true, Ordering::Relaxed);
            false
        };
        log.seal(&mut *(source.disk)(), &|| (), &give_up).map_err(|error| source.failure(error))
    }
}

impl SimStorage {
    /// Starts the shards as storaged does. `disks` has an element for each of them.
    ///
    /// # Errors
    /// Returns the exit reason if storaged would exit.
    pub fn open(inheritance: &mut Inheritance, config: &Config, disks: Vec<Disks>) -> Result<SimStorage, ExitReason> {
        let (store, set) = (Store::open(store_options(config))?, ShardSet::new(inheritance));
        let files = SimFiles { disks, was_full: AtomicBool::new(false) };
        let (mut unused, mut with_log) = (BTreeMap::new(), BTreeMap::new());
        for (parts, log) in open_shards(inheritance, config, &store, &set, &files)? {
            let shard = parts.source.shard;
            parts.announce();
            if let Some(log) = log {
                with_log.insert(shard, SimShard::new(parts, log));
            } else {
                unused.insert(shard, parts);
            }
        }
        inheritance.ring_all_doorbells();
        Ok(SimStorage { store, files, unused, with_log })
    }

    /// Runs one iteration of a shard's main loop. Returns `true` if the shard is idle until its doorbell rings.
    ///
    /// # Errors
    /// Returns the exit reason if storaged would exit.
    pub fn turn(&mut self, shard: u16) -> Result<bool, ExitReason> {
        let Some(parts) = self.unused.get_mut(&shard) else {
            return self.shard_mut(shard).turn();
        };
        let need = unused::turn(parts)?;
        if need != Need::Log {
            return Ok(need == Need::Wait);
        }
        let log = match create_log(&parts.source, &self.files) {
            // The next iteration retries.
            Err(_) if self.files.was_full.swap(false, Ordering::Relaxed) => return Ok(true),
            log => log?,
        };
        let parts = self.unused.remove(&shard).expect("the shard had no log");
        self.with_log.insert(shard, SimShard::new(parts, log));
        Ok(false)
    }

    /// Returns the shards that have a log, by number.
    pub fn shards(&self) -> &BTreeMap<u16, SimShard> {
        &self.with_log
    }

    /// Returns a shard.
    ///
    /// # Panics
    /// Panics if the shard has no log.
    pub fn shard_mut(&mut self, shard: u16) -> &mut SimShard {
        self.with_log.get_mut(&shard).expect("the shard should have a log")
    }

    /// Returns the state machines.
    pub fn store(&self) -> &Store {
        &self.store
    }
}

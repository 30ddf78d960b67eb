//! How far each log was acknowledged.

use mareedb_ipc::{BoardWriter, Cell, LogEnd};
use parking_lot::Mutex;
use std::sync::Arc;

/// The last acknowledged batch of each log, on the board, which outlives this process: a successor that recovers less knows that
/// something is missing (LOG-3).
#[derive(Clone)]
pub struct Acknowledged {
    board: BoardWriter,
    batches: Arc<Mutex<Vec<LogEnd>>>,
}

impl Acknowledged {
    /// Reads what a predecessor left.
    pub fn new(board: BoardWriter) -> Acknowledged {
        let batches = board.reader().read(Cell::LogEnds).unwrap_or_default();
        Acknowledged { board, batches: Arc::new(Mutex::new(batches)) }
    }

    /// The last acknowledged batch; 0: none is known.
    pub fn get(&self, shard: u16) -> u64 {
        let batches = self.batches.lock();
        batches.iter().find(|end| end.shard == shard).map_or(0, |end| end.batch)
    }

    /// To be called before the ring's head acknowledges the batch.
    pub fn set(&self, shard: u16, batch: u64) {
        let mut batches = self.batches.lock();
        match batches.iter_mut().find(|end| end.shard == shard) {
            Some(end) if end.batch >= batch => return,
            Some(end) => end.batch = batch,
            None => batches.push(LogEnd { shard, batch }),
        }
        self.board.put(Cell::LogEnds, &*batches);
    }
}

//! Serves a shard that has no log yet.
//!
//! A further shard creates its log, executor and worker threads when it receives its first replica. Until then it costs
//! no disk space and little memory.

use super::main_loop::run::TURN_INTERVAL;
use super::open::{DirectoryFiles, create_log};
use super::{ExitReason, Parts};
use crate::log::Log;
use mareedb_ipc::Doorbell;
use mareedb_ipc::wire::storage::{FromStorage, StorageResponse, ToStorage};
use std::sync::atomic::Ordering;
use std::time::Instant;

/// What a shard without a log does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Turn,
    /// Sleep until the doorbell rings.
    Wait,
    /// Create the log. The message that needs it is still in the ring.
    Log,
}

/// Handles the next message, if there is one.
pub(super) fn turn(parts: &mut Parts) -> Result<Need, ExitReason> {
    let Parts { receiver, responder, source, .. } = parts;
    let Some((message, end)) = receiver.try_recv()? else {
        return Ok(if responder.flush()? && receiver.arm()? { Need::Wait } else { Need::Turn });
    };
    match message {
        ToStorage::CreateReplica { .. } => {
            receiver.rewind();
            return Ok(Need::Log);
        }
        ToStorage::Hello { attachment, number } => responder.send(&FromStorage::Recovered {
            attachment,
            number,
            generation: receiver.generation(),
            replicas: Vec::new(),
            dropped: Vec::new(),
            records: Vec::new(),
        }),
        ToStorage::Request { request, .. } => {
            let message = format!("shard {} has no replicas", source.shard);
            responder.respond(request, StorageResponse::Failed { message });
        }
        _ => return Err(ExitReason::internal(format!("shard {} has no replica to write to", source.shard))),
    }
    receiver.release(end);
    Ok(Need::Turn)
}

/// Serves the shard until it needs a log, and returns the new log.
pub(super) fn await_log(parts: &mut Parts, doorbell: &Doorbell) -> Result<Log, ExitReason> {
    while !parts.set.is_stopping() {
        parts.turns.fetch_add(1, Ordering::Relaxed);
        match turn(parts)? {
            Need::Turn => {}
            Need::Wait => drop(doorbell.wait(Some(TURN_INTERVAL))),
            Need::Log => return create_in_background(parts, doorbell),
        }
    }
    Err(ExitReason::Stopped)
}

/// Creates the log on another thread, so that a stalled disk is reported as such and not mistaken for a hang.
fn create_in_background(parts: &Parts, doorbell: &Doorbell) -> Result<Log, ExitReason> {
    let Parts { source, set, config, turns, .. } = parts;
    let started = Instant::now();
    let (done, created) = flume::bounded(1);
    let create = move || {
        let files = DirectoryFiles { config, set, beat: &|| (), is_stopping: &|| set.is_stopping() };
        let _ = done.send(files.create_directory(source).and_then(|()| create_log(source, &files)));
        set.mailbox(source.shard).doorbell.ring();
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, create).map_err(|error| ExitReason::spawn_failed(&error))?;
        while created.is_empty() && !created.is_disconnected() {
            turns.fetch_add(1, Ordering::Relaxed);
            let is_stalled = started.elapsed().as_millis() > u128::from(config.storage.stall_limit_ms);
            set.gauges.set_stalled(source.shard, is_stalled);
            doorbell.wait(Some(TURN_INTERVAL));
        }
        created.recv().unwrap_or_else(|_| Err(ExitReason::internal("the thread that creates a log has panicked")))
    })
}

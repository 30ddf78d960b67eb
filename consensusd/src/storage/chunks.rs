//! Writes the chunks of a received snapshot, and waits for space if the disk is full.

use super::unexpected_response;
use crate::rt;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::wire::stable::log::SnapshotChunk;
use mareedb_ipc::wire::storage::{StorageRequest, StorageResponse};
use std::time::Duration;

/// How long a chunk waits for space. The replica may discard its outdated state meanwhile (TL-10), after which the
/// transfer continues where it was.
pub const SPACE_WAIT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Writes a chunk. `send` sends a request to storaged.
///
/// # Errors
/// Returns an error if storaged rejects the chunk, or if the disk stays full.
pub async fn install_chunk<F: Future<Output = StorageResponse>>(
    send: impl Fn(StorageRequest) -> F,
    install: RandomId,
    number: u64,
    chunk: SnapshotChunk,
) -> Result<(), String> {
    let deadline = rt::now() + SPACE_WAIT;
    loop {
        match send(StorageRequest::InstallChunk { install, number, chunk: chunk.clone() }).await {
            StorageResponse::Done => return Ok(()),
            StorageResponse::DiskFull if rt::now() < deadline => {}
            StorageResponse::DiskFull => return Err("the snapshot does not fit on the receiver's disk".into()),
            StorageResponse::Failed { message } => return Err(message),
            other => return Err(unexpected_response(&other)),
        }
        rt::sleep(RETRY_DELAY).await;
    }
}

//! Sends the parts of a snapshot file as messages, followed by the checksum.

use super::{OPERATION, PERMISSION};
use crate::auth::{Caller, ReadConsistency};
use crate::bolt::Writer;
use crate::limits::memory::Reservation;
use crate::limits::responses::Connection;
use crate::router::Router;
use crate::service::etcd::EtcdError;
use crate::service::etcd::replica_keys::query_deadline;
use bytes::Bytes;
use mareedb_api::etcd as pb;
use ring::digest::{Context, SHA256};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tonic::Code;

/// The size of a message's part of the file, as in etcd.
const BLOB_BYTES: usize = 32 << 10;

/// A file on its way to a client.
pub(super) struct Output {
    pub(super) router: Arc<Router>,
    pub(super) writer: Writer,
    caller: Caller,
    recipient: Arc<Connection>,
    messages: Sender<pb::SnapshotResponse>,
    /// The header, until the first message has taken it.
    header: Option<pb::ResponseHeader>,
    remaining_bytes: u64,
    checksum: Context,
}

impl Output {
    pub(super) fn new(
        router: Arc<Router>,
        caller: Caller,
        recipient: Arc<Connection>,
        messages: Sender<pb::SnapshotResponse>,
        header: Option<pb::ResponseHeader>,
        writer: Writer,
    ) -> Output {
        let (remaining_bytes, checksum) = (writer.total_bytes(), Context::new(&SHA256));
        Output { router, writer, caller, recipient, messages, header, remaining_bytes, checksum }
    }

    /// Waits for the memory of the next part.
    pub(super) async fn frame(&self) -> Reservation {
        self.router.memory.frame(&self.recipient).await
    }

    /// Sends what the writer has produced. `frame` is held until the last of it has been encoded.
    pub(super) async fn send(&mut self, frame: Reservation) -> Result<(), EtcdError> {
        // ACCESS-2: a snapshot can take long, so each part needs the caller's current permissions.
        self.router.allow(&self.caller, OPERATION, PERMISSION, ReadConsistency::Local, query_deadline()).await?;
        let mut part = frame.attach(self.writer.take());
        while !part.is_empty() {
            let blob = part.split_to(part.len().min(BLOB_BYTES));
            self.checksum.update(&blob);
            self.remaining_bytes = self.remaining_bytes.saturating_sub(blob.len() as u64);
            self.send_blob(blob).await?;
        }
        Ok(())
    }

    /// Sends the checksum, which completes the file.
    pub(super) async fn finish(mut self) -> Result<(), EtcdError> {
        let checksum = Bytes::copy_from_slice(self.checksum.clone().finish().as_ref());
        self.send_blob(checksum).await
    }

    /// Gives up on a client that has stopped reading, because its revision keeps all later history on disk.
    async fn send_blob(&mut self, blob: Bytes) -> Result<(), EtcdError> {
        let (header, version) = (self.header.take(), pb::CLUSTER_VERSION.into());
        let message = pb::SnapshotResponse { header, remaining_bytes: self.remaining_bytes, blob, version };
        let limit = Duration::from_millis(self.router.config.limits.timeout_ms_max);
        self.messages.send_timeout(message, limit).await.map_err(|_| {
            let message = "the snapshot was abandoned because the client read nothing for limits.timeout_ms_max";
            EtcdError::Other(Code::Unavailable, message.into())
        })
    }
}

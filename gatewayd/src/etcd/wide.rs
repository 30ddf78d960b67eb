//! Executes a wide transaction beside the workers (ETCD-31).
//!
//! Nearly every step of a transaction takes time in proportion to its operations, from decoding and authorizing them to
//! dropping their results. The whole call therefore moves to another thread, and returns an encoded response. Each such
//! call holds megabytes of the budget for requests, which bounds the number of threads.

use super::Exchange;
use super::calls::UnaryHandler;
use super::format::{Encode, Reply};
use crate::grpc::PREFIX_BYTES;
use crate::limits::memory::Reservation;
use crate::limits::pauses;
use crate::limits::responses::Connection;
use crate::service::etcd::{EtcdError, Listed};
use crate::workers;
use bytes::Bytes;
use std::sync::Arc;
use tokio::time::Instant;

/// An encoded message with its gRPC prefix.
struct Framed(Vec<u8>);

impl Encode for Framed {
    fn encoded_len(&self) -> usize {
        self.0.len() - PREFIX_BYTES
    }

    fn append_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }
}

fn encode(reply: Reply) -> Reply {
    let mut framed = Vec::new();
    reply.append_to(&mut framed);
    Box::new(Framed(framed))
}

impl Exchange<'_> {
    /// Like [`Exchange::execute`], on another thread.
    pub(super) async fn execute_wide(
        &self,
        handler: UnaryHandler,
        message: Bytes,
        capacity: Arc<Reservation>,
    ) -> Result<Listed<Reply>, EtcdError> {
        let (service, caller, bytes) = (self.api.service.clone(), self.auth.caller.clone(), message.len());
        let deadline = self.deadlines.execution(Instant::now());
        let call = async move {
            // A cancelled call continues until its next await.
            let _held = capacity;
            handler(&service, &caller, message, deadline).await.map(|listed| listed.map(encode))
        };
        // ONCE-2: the write keeps the age of its connection.
        let call = pauses::serve(self.api.router.pauses.connection(), Connection::current().scope(call));
        self.await_execution(bytes, workers::beside(call)).await
    }
}

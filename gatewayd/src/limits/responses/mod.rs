//! Limits the memory that a node holds for responses, and how long it waits for clients that do not read them.
//!
//! A response holds its reservation until it is written to the socket. The request's admission slot is released as
//! soon as the response is ready, so a few stalled clients could otherwise exhaust memory. Each connection is limited
//! to a share of that memory. A read whose response does not fit waits its turn.
//!
//! A response is written in chunks, and each written chunk shows that the client is still reading. hyper does not poll
//! a body while the HTTP/2 window is closed, so the enclosing task acts as a watchdog. If a client reads nothing of a
//! response for as long as a request may take, the stream is reset. If the stream has already ended or survives the
//! reset, the connection is closed. Kernel buffers and the client's read rate are out of scope.

mod body;
mod client;
mod kinds;
mod pending;
mod records;
pub(crate) mod results;
mod streamed;
#[cfg(test)]
mod tests;
mod watchdog;
mod watches;

pub use body::ResponseBody;
pub use client::OpenRequest;
pub(crate) use client::{Connection, stall_deadline};
pub use kinds::ResponseKind;
pub(crate) use pending::{Charged, PendingResponse};
pub(crate) use records::record_when_final;
pub use watchdog::{StreamExecutor, Watchdog};
pub(crate) use watches::MessageSize;

use mareedb_api::{ApiError, ErrorCode};

/// Returns the error for a response that does not fit in the budget.
pub fn no_capacity() -> ApiError {
    ApiError::new(
        ErrorCode::Overloaded,
        "responses that clients have not read yet have reached this node's memory limit, or this connection's share \
         of it",
    )
    .with_remedy("Read the pending responses on this connection, then retry after a short delay.")
}

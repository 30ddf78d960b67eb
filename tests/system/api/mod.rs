//! Tests REST, gRPC and the CLI from a client's point of view.

mod contract;
mod diagnosis;
mod end_to_end;
mod http2;
mod licence;
pub(crate) mod receipts;
mod staleness;
mod unary;

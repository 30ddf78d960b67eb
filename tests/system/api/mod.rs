//! REST, gRPC and the command line, as clients use them.

mod contract;
mod diagnosis;
mod http2;
mod licence;
mod receipts;
mod staleness;
mod unary;
mod vertical;

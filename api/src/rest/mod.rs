//! The JSON documents of the REST API, which are derived from the messages in [`crate::v1`].
//!
//! Byte strings are text in the [`Encoding`] of the request. Revisions, terms, indexes and ids are [`Decimal`] strings.
//! Times (`*_ms`), sizes (`*_bytes`) and counts are numbers.
//!
//! Requests must not contain unknown fields, so that a misspelt `failure` is not silently treated as an empty list.
//! Responses may gain fields in later versions.
//!
//! The OpenAPI document is generated from these types, so their doc comments are written for users of the REST API.

mod cluster;
mod error;
pub(crate) mod fields;
mod kv;
mod lease;
mod node;
mod number;
mod path;
pub(crate) mod schema;
mod text;
mod txn;
mod txn_response;
mod watch;

pub use crate::v1::{History, Overview, Reason, Step};
pub use cluster::{ClusterStatus, Election, Elections, Group, Job, Jobs, Licence, Member, Replica, TransferAnswer};
pub use error::ErrorBody;
pub use kv::{
    CountAnswer, DeleteAnswer, DeleteRangeAnswer, Item, OnExpiry, Order, PutAnswer, RangeAnswer, RetainedPrefix,
    Retention,
};
pub use lease::{Holders, Lease, Leases, LockAnswer, RevokeAnswer};
pub use node::{
    Daemon, Disk, FullDaemon, FullLocalReplica, FullNodeStatus, LastExit, Link, LocalReplica, NodeStatus, Thread,
};
pub use number::{Decimal, Scalar, lenient_u64};
pub use path::{PathError, decode_key, encode_key};
pub use text::{Encoding, TextError};
pub use txn::{Compare, CompareOp, CompareTarget, GetOp, KeyOp, KeysOp, Op, PutOp, RangeOp, TakeOp, TxnBody, TxnError};
pub use txn_response::{OpResult, TxnAnswer};
pub use watch::{Change, ChangeKind, Changes, Versions};

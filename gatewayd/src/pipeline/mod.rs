//! The rules that apply to a request before its handler runs, whichever port and protocol it uses.
//!
//! 1. The transport looks up the request's [`Operation`], which determines all further steps.
//! 2. [`admit`] checks the connection and sheds load, before the body is read.
//! 3. [`RequestAuth`] checks the operation's permission and audits operator actions. It calls `Router::allow` in
//!    `router/authorize.rs`, where `grant_of` turns a certificate, token or password into a user.
//! 4. The handler decodes the request, derives its [`deadline`], and calls a service under the operation's label in the
//!    metrics.
//!
//! Permissions for keys can be checked only after decoding, so the services call `Router::allow` for those. For a
//! native request, step 3 merely rejects it earlier, and the fast path omits that.

mod admission;
mod authorization;
pub(crate) mod deadline;
pub(crate) mod operation;
mod slow_body;

pub(crate) use admission::{Admitted, Rejection, admit, count_rejection};
pub(crate) use authorization::RequestAuth;
pub(crate) use operation::Operation;

/// The path prefix of all native gRPC services.
pub(crate) const GRPC_PATHS: &str = "/mareedb.v1.";

/// The protocol of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Rest,
    Grpc,
    /// The etcd API, over gRPC or JSON.
    Etcd,
}

//! The table of REST routes, from which dispatching, authorization and the OpenAPI document are all derived.
//!
//! A route names its handler and its [operation](crate::pipeline::operation), which has the permission. Routes below
//! `/v1/` need not list the parameters `timeout_ms` and `encoding`, or the statuses 400 and 429.

mod bft;
pub(super) mod common;
mod health;
mod keys;
mod leases;
mod members;
mod status;
mod tamperlock;
mod users;

use super::route::Route;

/// Returns each OpenAPI tag with its description and its routes.
pub(super) fn by_tag() -> Vec<(&'static str, &'static str, Vec<Route>)> {
    vec![
        ("keys", "Read and write keys.", keys::routes()),
        ("leases", "Leases and lease-based locks.", leases::routes()),
        ("status", "Cluster and node status.", status::routes()),
        ("tamperlock", "Proofs of the write history, and repair of diverged replicas.", tamperlock::routes()),
        ("bft", "Validators and guards in BFT mode.", bft::routes()),
        ("members", "Cluster membership changes.", members::routes()),
        ("users", "Users and permissions. All operations except whoami require the admin privilege.", users::routes()),
        ("health", "Health checks, metrics and the console.", health::routes()),
    ]
}

pub(super) fn all() -> Vec<Route> {
    by_tag().into_iter().flat_map(|(_, _, routes)| routes).collect()
}

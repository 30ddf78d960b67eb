//! Static pages.

use axum::http::header;
use axum::response::{IntoResponse, Response};

/// A page with its path below `docs/`.
macro_rules! manual {
    ($path:literal) => {
        ($path, include_str!(concat!("../../../docs/", $path)))
    };
}

const OPENAPI: &str = include_str!("../../assets/openapi.json");

/// Pages of the manual to which findings lead: whoever looks at a cluster in trouble may have no other way to them.
const MANUAL: [(&str, &str); 19] = [
    manual!("audit.md"),
    manual!("bft.md"),
    manual!("discovery.md"),
    manual!("members.md"),
    manual!("tls.md"),
    manual!("users.md"),
    manual!("runbooks/certificate.md"),
    manual!("runbooks/chain-mismatch.md"),
    manual!("runbooks/clock.md"),
    manual!("runbooks/copy-behind.md"),
    manual!("runbooks/crash-loop.md"),
    manual!("runbooks/disk-fault.md"),
    manual!("runbooks/disk-full.md"),
    manual!("runbooks/elections.md"),
    manual!("runbooks/lost-majority.md"),
    manual!("runbooks/lost-node.md"),
    manual!("runbooks/no-leader.md"),
    manual!("runbooks/requests-fail.md"),
    manual!("runbooks/validator.md"),
];

/// A page of the manual by its path below `docs/`; `None`: the executable does not have it.
pub(crate) fn manual(path: &str) -> Option<&'static str> {
    let mut pages = MANUAL.iter();
    pages.find(|(name, _)| *name == path).map(|(_, page)| *page)
}

/// The OpenAPI description of the REST API.
pub(super) fn openapi() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], OPENAPI).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_openapi_description_names_every_route() {
        let document: serde_json::Value = serde_json::from_str(OPENAPI).unwrap();
        for path in [
            "/v1/kv",
            "/v1/kv/{key}",
            "/v1/txn",
            "/v1/watch",
            "/v1/retention",
            "/v1/leases",
            "/v1/leases/{id}",
            "/v1/leases/{id}/keep-alive",
            "/v1/locks/{name}",
            "/v1/cluster",
            "/v1/cluster/overview",
            "/v1/cluster/history",
            "/v1/cluster/events",
            "/v1/cluster/elections",
            "/v1/cluster/transfer-leadership",
            "/v1/cluster/jobs",
            "/v1/cluster/jobs/{name}",
            "/v1/cluster/nodes",
            "/v1/cluster/nodes/{name}",
            "/v1/cluster/nodes/{name}/drain",
            "/v1/cluster/nodes/{name}/undrain",
            "/v1/cluster/finalize",
            "/v1/cluster/licence",
            "/v1/tamperlock",
            "/v1/tamperlock/receipt",
            "/v1/tamperlock/{group}/checkpoint",
            "/v1/tamperlock/{group}/receipt",
            "/v1/tamperlock/{group}/proof",
            "/v1/tamperlock/{group}/consistency",
            "/v1/tamperlock/{group}/tile/{level}/{index}",
            "/v1/tamperlock/seal",
            "/v1/tamperlock/rebuild",
            "/v1/tamperlock/release",
            "/v1/auth",
            "/v1/auth/whoami",
            "/v1/auth/acts",
            "/v1/node",
            "/healthz",
            "/readyz",
            "/metrics",
        ] {
            assert!(document["paths"][path].is_object(), "{path}");
        }
    }
}

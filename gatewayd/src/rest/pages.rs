//! Static pages.

use axum::http::header;
use axum::response::{IntoResponse, Response};

const OPENAPI: &str = include_str!("../../assets/openapi.json");

/// The pages of the manual, as pairs of the path below `docs/` and the text.
pub type Manual = &'static [(&'static str, &'static str)];

/// Returns the OpenAPI description of the REST API.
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

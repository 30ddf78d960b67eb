//! Metrics for TLS, authentication and the audit log.

use super::text::Text;
use crate::router::Router;
use crate::service::security::needed_certificates;
use crate::tls::PlaintextKind;
use mareedb_api::ErrorCode;
use mareedb_ipc::world::wall_ms;
use std::sync::atomic::{AtomicU64, Ordering};

pub(super) fn security(out: &mut Text, router: &Router) {
    let (tls, count) = (&router.peers().tls, |count: &AtomicU64| count.load(Ordering::Relaxed) as f64);
    let name = "mareedb_certificate_expiry_seconds";
    out.family(
        name,
        "gauge",
        "Time until this node's certificate expires, negative once expired. Absent without certificate files.",
    );
    if let Some(expires_unix_s) = tls.node().and_then(|node| node.expires_unix_s()) {
        out.sample(name, &[], expires_unix_s as f64 - (wall_ms() / 1_000) as f64);
    }
    let name = "mareedb_certificate_lifetime_seconds";
    out.family(
        name,
        "gauge",
        "Total validity period of the certificate that expires first. Absent without certificate files.",
    );
    let first = tls.node().and_then(|node| needed_certificates(&node).min_by_key(|it| it.expires_unix_ms));
    if let Some(first) = first {
        out.sample(name, &[], (first.expires_unix_ms.saturating_sub(first.begins_unix_ms) / 1_000) as f64);
    }
    let plain = [("client", PlaintextKind::Client), ("peer", PlaintextKind::Peer)]
        .map(|(name, kind)| (name, tls.plain.count(kind)));
    let name = "mareedb_plain_connections";
    out.family(name, "gauge", "Open connections without TLS, excluding health checks.");
    for (kind, (_, open)) in plain {
        out.sample(name, &[("kind", kind)], open as f64);
    }
    let name = "mareedb_plain_connections_opened_total";
    out.family(name, "counter", "Connections opened without TLS, excluding health checks.");
    for (kind, (opened, _)) in plain {
        out.sample(name, &[("kind", kind)], opened as f64);
    }
    let name = "mareedb_tls_handshakes_failed_total";
    out.family(name, "counter", "Failed inbound TLS handshakes.");
    out.sample(name, &[], count(&tls.failed_handshakes));
    let name = "mareedb_auth_refusals_total";
    out.family(name, "counter", "Requests that failed authentication or authorization.");
    for (code, rejections) in
        [ErrorCode::Unauthenticated, ErrorCode::PermissionDenied].iter().zip(&router.access.rejections)
    {
        out.sample(name, &[("code", code.as_str())], count(rejections));
    }
    out.gauge(
        "mareedb_audit_failing",
        "Whether writes to the audit log are failing (1) or not (0).",
        router.audit.current_problem().is_some().into(),
    );
    let name = "mareedb_audit_lost_total";
    out.family(name, "counter", "Audit log lines that were lost.");
    out.sample(name, &[], count(&router.audit.lost));
}

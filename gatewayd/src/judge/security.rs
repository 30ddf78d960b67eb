//! What is wrong with certificates, users and audit logs, by what members tell of themselves.

use super::Scene;
use super::explain::{Explain, finding, level};
use super::words::{bounded, sentence};
use crate::security::EXPIRY_NOTICE_MS;
use mareedb_api::v1;
use mareedb_ipc::wire::view::ClusterView;

pub(super) const TLS: &str = "docs/runbooks/certificate.md";
pub(super) const CERTIFICATE_EXPIRES: &str = "CERTIFICATE_EXPIRES";
const DAY_MS: u64 = 86_400_000;
/// From so long before a certificate's end on, the cluster is degraded.
const EXPIRY_REASON_MS: u64 = 7 * DAY_MS;

/// SEC-8
fn expiry(node: &str, at_ms: u64, now_ms: u64) -> Option<v1::Reason> {
    let left_ms = at_ms.saturating_sub(now_ms);
    let ends = if left_ms == 0 { "has ended" } else { "ends" };
    let what = format!("the certificate of {node} {ends} on {:.10}", mareedb_api::time::show(at_ms));
    let found = finding(CERTIFICATE_EXPIRES, &what)
        .level(if left_ms < EXPIRY_REASON_MS { level::WARN } else { level::INFO })
        .says(
            sentence(&what).trim_end_matches('.'),
            "From then on clients refuse it. Other nodes take it for 30 days more.",
        )
        .run("Where the CA's key is:", format!("maree-db-cli cert renew {node}.pem"))
        .run(format!("Then on {node}:"), format!("maree-db-cli cert install {node}.pem"));
    (at_ms > 0 && left_ms < EXPIRY_NOTICE_MS).then(|| found.on(node).see(TLS))
}

/// A node that is not connected for TLS.
pub(super) fn tls_fails(code: &str, node: &str, other: &str) -> v1::Reason {
    finding(code, format!("{other} is not connected: TLS fails between {node} and it"))
        .says(
            format!("TLS fails between {node} and {other}"),
            "One does not take the other's certificate, or requires TLS where the other has none.",
        )
        .run("See why, on each of the two:", "maree-db-cli node status")
        .see(TLS)
}

fn of_member(node: &str, told: &v1::Security, now_ms: u64) -> impl Iterator<Item = v1::Reason> {
    let problem = |code, headline: String, why: &str| {
        let why = bounded(why);
        (!why.is_empty()).then(|| finding(code, format!("{headline}: {why}")).on(node).says(headline, sentence(&why)))
    };
    [
        expiry(node, told.certificate_expires_unix_ms, now_ms),
        problem("CERTIFICATE_NOT_TAKEN", format!("{node} keeps its old certificate"), &told.certificate_problem)
            .map(|it| it.see(TLS)),
        problem(
            "TLS_FAILS",
            format!("TLS from {node} to another node fails"),
            told.tls_problems.first().map_or("", String::as_str),
        )
        .map(|it| it.see(TLS)),
        problem("AUDIT_FAILS", format!("{node} cannot write its audit log"), &told.audit_problem)
            .map(|it| it.see("docs/audit.md")),
    ]
    .into_iter()
    .flatten()
}

pub(super) fn findings(scene: &Scene<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let told = |name| scene.told_lately(name)?.status.as_ref()?.security.as_ref();
    let online = view.members.iter().filter(|member| member.online);
    let all: Vec<_> = online.filter_map(|member| Some((member.name.as_str(), told(&member.name)?))).collect();
    let mut found: Vec<_> = all.iter().flat_map(|(node, told)| of_member(node, told, scene.now_ms)).collect();
    let is_closed = |(_, told): &&(&str, &v1::Security)| told.auth_mode == "closed";
    if let Some((open, _)) =
        all.iter().find(|it| !is_closed(it)).filter(|_| scene.is_bft && all.iter().any(|it| is_closed(&it)))
    {
        let what = format!("{open} serves callers without credentials, and other nodes do not");
        let means = "In BFT mode each node has users of its own, and all have the same keys.";
        found.push(
            finding("MEMBER_OPEN", &what)
                .on(open)
                .says(what, means)
                .run(format!("On {open}:"), "maree-db-cli auth close")
                .see("docs/users.md"),
        );
    }
    found
}

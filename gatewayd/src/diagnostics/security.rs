//! Detects certificate, authentication and audit log problems in the members' reports.

use super::DiagnosticInput;
use super::explain::{Explain, finding, level};
use crate::text::some_of;
use crate::text::{sanitize, sentence};
use mareedb_api::v1;
use mareedb_ipc::wire::view::ClusterView;
use std::collections::BTreeSet;

pub(super) const TLS: &str = "docs/runbooks/certificate.md";
pub(super) const CERTIFICATE_EXPIRES: &str = "CERTIFICATE_EXPIRES";
const DAY_MS: u64 = 86_400_000;
/// The threshold for an expiry notice, as a duration and a lifetime divisor: 30 days or a quarter of the lifetime,
/// whichever is shorter. Renewal tools usually act when a third is left.
const NOTICE: (u64, u64) = (30 * DAY_MS, 4);
/// The threshold at which an expiring certificate degrades the cluster, in the same form as `NOTICE`.
const DEGRADED: (u64, u64) = (7 * DAY_MS, 10);

/// SEC-8: returns a finding if the certificate expires soon.
fn expiry(node: &str, certificate: &v1::NeededCertificate, now_ms: u64) -> Option<v1::Reason> {
    let left_ms = certificate.expires_unix_ms.saturating_sub(now_ms);
    let lifetime_ms = certificate.expires_unix_ms.saturating_sub(certificate.begins_unix_ms);
    let is_within = |(limit_ms, divisor): (u64, u64)| left_ms <= limit_ms.min(lifetime_ms / divisor);
    if !is_within(NOTICE) {
        return None;
    }
    let with_grace = "After expiry, clients reject the node. Other nodes accept it for another 30 days.";
    let (subject, effect) = match certificate.kind.as_str() {
        "ca" => (format!("a CA in the certificate chain of {node}"), with_grace),
        "public" => (format!("the certificate in tls.public_file of {node}"), "After expiry, clients reject the node."),
        "etcd" => {
            (format!("the certificate in etcd.cert_file of {node}"), "After expiry, etcd clients reject the node.")
        }
        "etcd_client_ca" => {
            (format!("a CA in etcd.client_ca_file of {node}"), "After expiry, the node rejects that CA's clients.")
        }
        _ => (format!("the certificate of {node}"), with_grace),
    };
    let verb = if left_ms == 0 { "expired" } else { "expires" };
    let message = format!("{subject} {verb} on {:.10}", mareedb_api::time::show(certificate.expires_unix_ms));
    let remedy = match certificate.kind.as_str() {
        "ca" => " Get a new certificate from a CA that expires later.",
        "etcd_client_ca" => " Renew the CA, or remove it from the file if it is unused. No restart is needed.",
        "public" | "etcd" => " Renew the certificate with its issuer and replace the file. No restart is needed.",
        _ => "",
    };
    let found = finding(CERTIFICATE_EXPIRES, &message)
        .level(if is_within(DEGRADED) { level::WARN } else { level::INFO })
        .with_summary(sentence(&message).trim_end_matches('.'), format!("{effect}{remedy}"))
        .with_node(node)
        .with_runbook(TLS);
    let install = format!("maree-db-cli cert install {node}.pem");
    Some(match certificate.kind.as_str() {
        "public" | "etcd" | "etcd_client_ca" => found,
        "ca" => found.with_command(format!("On {node}, install a certificate from a CA that expires later:"), install),
        _ => found
            .with_command("On the host that has the CA key:", format!("maree-db-cli cert renew {node}.pem"))
            .with_command(format!("Then on {node}:"), install),
    })
}

/// Returns the findings for a node's certificates that expire soon.
pub(crate) fn expiries(node: &str, report: &v1::Security, now_ms: u64) -> Vec<v1::Reason> {
    report.needed_certificates.iter().filter_map(|certificate| expiry(node, certificate, now_ms)).collect()
}

/// Returns the finding for a peer that is disconnected because of a TLS failure.
pub(super) fn tls_fails(code: &str, node: &str, other: &str) -> v1::Reason {
    finding(code, format!("{other} is not connected: its TLS connection with {node} is failing"))
        .with_summary(
            format!("TLS is failing between {node} and {other}"),
            "One node rejects the other's key or certificate, or the other has none.",
        )
        .with_command("Check the cause on both nodes:", "maree-db-cli node status")
        .with_runbook(TLS)
}

fn member_findings(node: &str, report: &v1::Security, now_ms: u64) -> impl Iterator<Item = v1::Reason> {
    let problem = |code, headline: String, reason: &str| {
        let reason = sanitize(reason);
        (!reason.is_empty()).then(|| {
            finding(code, format!("{headline}: {reason}")).with_node(node).with_summary(headline, sentence(&reason))
        })
    };
    [
        problem(
            "CERTIFICATE_NOT_TAKEN",
            format!("{node} is still using its old certificate"),
            &report.certificate_problem,
        )
        .map(|it| it.with_runbook(TLS)),
        problem(
            "TLS_FAILS",
            format!("TLS from {node} to another node is failing"),
            report.tls_problems.first().map_or("", String::as_str),
        )
        .map(|it| it.with_runbook(TLS)),
        problem("AUDIT_FAILS", format!("{node} cannot write its audit log"), &report.audit_problem)
            .map(|it| it.with_runbook("docs/audit.md")),
    ]
    .into_iter()
    .flatten()
    .chain(expiries(node, report, now_ms))
}

/// SEC-12: returns the notice of an open cluster, which names the clients that closing it would cut off.
fn open_to_network(input: &DiagnosticInput<'_>) -> v1::Reason {
    let calls = input.reports.values().flat_map(|report| &report.stats.anonymous);
    let callers = BTreeSet::from_iter(
        calls.filter(|it| !["status", "monitor"].contains(&&*it.call)).map(|it| sanitize(&it.address)),
    );
    let callers = match callers.is_empty() {
        true => "No anonymous client has used a node of this release in the last hour.".to_owned(),
        false => format!("Anonymous clients in the last hour: {}.", some_of(callers.into_iter())),
    };
    let headline = "anyone who can reach a node can read and write all keys";
    finding("OPEN_TO_NETWORK", format!("{headline}. {callers} See docs/users.md#open-or-close-a-cluster"))
        .level(level::INFO)
        .with_summary(sentence(headline).trim_end_matches('.'), callers)
        .with_command("Once any upgrade is finalized, check credentials:", "maree-db-cli auth on")
        .with_command("Give each client credentials:", "maree-db-cli user credentials NAME --write PREFIX")
        .with_command("Then, as root on a node:", "maree-db-cli auth close --defaults")
        .with_runbook("docs/users.md")
}

pub(super) fn findings(input: &DiagnosticInput<'_>, view: &ClusterView) -> Vec<v1::Reason> {
    let report = |name| input.recent_stats(name)?.status.as_ref()?.security.as_ref();
    let online = view.members.iter().filter(|member| member.online);
    let all: Vec<_> = online.filter_map(|member| Some((member.name.as_str(), report(&member.name)?))).collect();
    let mut found: Vec<_> = all.iter().flat_map(|(node, report)| member_findings(node, report, input.now_ms)).collect();
    found.extend(input.is_open.then(|| open_to_network(input)));
    let is_closed = |(_, report): &&(&str, &v1::Security)| report.auth_mode == "closed";
    if let Some((open, _)) =
        all.iter().find(|it| !is_closed(it)).filter(|_| input.is_bft && all.iter().any(|it| is_closed(&it)))
    {
        let message = format!("{open} accepts requests without credentials, unlike other nodes");
        let explanation = "In BFT mode, each node has its own users, but all nodes serve the same data.";
        found.push(
            finding("MEMBER_OPEN", &message)
                .with_node(open)
                .with_summary(message, explanation)
                .with_command(format!("On {open}:"), "maree-db-cli auth close --defaults")
                .with_runbook("docs/users.md"),
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = DAY_MS / 24;
    const NOW_MS: u64 = 20_000 * DAY_MS;

    fn found(kind: &str, lifetime_ms: u64, left_ms: u64) -> Option<v1::Reason> {
        let expires_unix_ms = NOW_MS + left_ms;
        let begins_unix_ms = expires_unix_ms - lifetime_ms;
        expiry("node1", &v1::NeededCertificate { kind: kind.into(), begins_unix_ms, expires_unix_ms }, NOW_MS)
    }

    #[test]
    fn sec_8_the_thresholds_shrink_with_the_lifetime() {
        for (lifetime_ms, left_ms, expected) in [
            (365 * DAY_MS, 31 * DAY_MS, None),
            (365 * DAY_MS, 29 * DAY_MS, Some(level::INFO)),
            (365 * DAY_MS, 6 * DAY_MS, Some(level::WARN)),
            (DAY_MS, 8 * HOUR_MS, None),
            (DAY_MS, 5 * HOUR_MS, Some(level::INFO)),
            (DAY_MS, 2 * HOUR_MS, Some(level::WARN)),
        ] {
            let level = found("node", lifetime_ms, left_ms).map(|found| found.level);
            assert_eq!(level.as_deref(), expected, "{left_ms} of {lifetime_ms} ms");
        }
    }

    #[test]
    fn cert_renew_is_suggested_only_for_the_node_certificate() {
        for (kind, named, renews) in [
            ("node", "the certificate of", true),
            ("ca", "a CA", false),
            ("public", "public_file", false),
            ("etcd", "etcd.cert_file", false),
            ("etcd_client_ca", "client_ca_file", false),
        ] {
            let found = found(kind, 90 * DAY_MS, DAY_MS).unwrap();
            assert!(found.message.contains(named), "{found:?}");
            assert_eq!(format!("{found:?}").contains("cert renew"), renews, "{found:?}");
        }
    }
}

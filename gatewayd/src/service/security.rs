//! Reports this node's security status, and polls the certificates and audit log status that the supervisor publishes.

use crate::auth::{ReadConsistency, etcd_accounts};
use crate::router::Router;
use crate::tls::PlaintextKind;
use mareedb_api::v1;
use mareedb_config::TlsMode;
use mareedb_ipc::file_broker::{
    AUDIT_FD, AUDIT_PROBLEM_FD, AuditProblem, CERTIFICATES_FD, Certificates, SharedValue, inherited,
};
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{DaemonError, ExitCode};
use mareedb_planted::planted;
use mareedb_tls::{EtcdExpiring, Expiring, FileError, NodeTls};
use std::sync::Arc;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The number of polls over which identical audit lines are aggregated.
const AUDIT_FLUSH_POLLS: u64 = 20;
/// The number of polls between checks of the generated certificate against the time and the node's addresses.
const RENEWAL_POLLS: u64 = 20;
/// The number of polls for which TLS clients wait for the policy with the CA, before they get a self-signed certificate.
const POLICY_WAIT_POLLS: u64 = 4;
/// The number of polls between warnings about expiring certificates, which amounts to one day.
const WARNING_POLLS: u64 = 2 * 86_400;

/// Returns the certificates that the node depends on.
pub(crate) fn needed_certificates(node: &NodeTls) -> impl Iterator<Item = v1::NeededCertificate> {
    let own = node.expiring().map(|(kind, validity)| match kind {
        Expiring::Node => ("node", validity),
        Expiring::Authority => ("ca", validity),
        Expiring::Public => ("public", validity),
    });
    let etcd = node.etcd_expiring().iter().map(|(kind, validity)| match kind {
        EtcdExpiring::ClientCa => ("etcd_client_ca", *validity),
        _ => ("etcd", *validity),
    });
    own.chain(etcd).map(|(kind, validity)| v1::NeededCertificate {
        kind: kind.into(),
        begins_unix_ms: validity.from_unix_s.saturating_mul(1_000),
        expires_unix_ms: validity.until_unix_s.saturating_mul(1_000),
    })
}

/// Returns this node's security status, except for the sandbox status, which the supervisor reports.
pub(crate) fn status(router: &Router) -> v1::Security {
    let (tls, policy) = (&router.peers().tls, router.access.policy(ReadConsistency::Local));
    let (node, [key_fingerprint, members_fingerprint]) = (tls.node(), tls.fingerprints());
    v1::Security {
        tls_mode: tls.mode().as_str().into(),
        certificate: node
            .as_ref()
            .and_then(|node| node.own.as_ref())
            .map_or_default(|own| own.certificate.fingerprint.clone()),
        needed_certificates: node.as_deref().into_iter().flat_map(needed_certificates).collect(),
        certificate_expires_unix_ms: node.and_then(|node| node.expires_unix_s()).unwrap_or(0).saturating_mul(1_000),
        certificate_problem: tls.problem().unwrap_or_default(),
        tls_problems: router.peers().tls_problems(),
        plain_clients: tls.plain.count(PlaintextKind::Client).1,
        plain_peers: tls.plain.count(PlaintextKind::Peer).1,
        plain_callers: if tls.mode() == TlsMode::Permissive { tls.plain.callers() } else { Vec::new() },
        auth_mode: policy.as_ref().map(|policy| policy.mode.into()).unwrap_or_default(),
        auth_number: policy.as_ref().map_or(0, |policy| policy.document.number),
        // SEC-12
        is_open: router.is_open(),
        has_etcd_accounts: policy.is_some_and(|policy| etcd_accounts::are_enabled(&policy.document)),
        key_fingerprint,
        members_fingerprint,
        audit_problem: router.audit.current_problem().unwrap_or_default(),
        ..v1::Security::default()
    }
}

/// Loads the certificates and spawns the task that reloads them. Call this before accepting any connection.
///
/// # Errors
/// Returns an error if the configured certificates are not available.
pub(crate) fn start(router: Arc<Router>) -> Result<(), DaemonError> {
    let certificates = inherited(CERTIFICATES_FD).map(SharedValue::<Certificates>::from);
    let problem = inherited(AUDIT_PROBLEM_FD).map(SharedValue::<AuditProblem>::from);
    if let Some(pipe) = inherited(AUDIT_FD) {
        router.audit.pipe.get_or_init(|| pipe);
    }
    let poll_router = router.clone();
    let poll = move || {
        if let Some(problem) = problem.as_ref().and_then(SharedValue::read) {
            *poll_router.audit.problem.lock() = problem;
        }
        if let Some(Err(FileError { setting, reason, .. })) =
            certificates.as_ref().and_then(SharedValue::read).map(|files| poll_router.peers().tls.install(files))
        {
            tracing::error!(
                "the supervisor's copy of {setting} {reason}. \
                 See docs/runbooks/certificate.md"
            );
        }
    };
    poll();
    if router.config.certificate_files().next().is_some() && router.peers().tls.node().is_none() {
        // The supervisor was still writing the certificates. The next start will find them.
        return Err(DaemonError::Failed(ExitCode::Failed, "the supervisor has not provided a certificate".into()));
    }
    router.renew_certificate(None, false);
    crate::auth::follow_users_marker(&router.access, router.requires_tls());
    tokio::spawn(warn_if_open(router.clone()));
    tokio::spawn(async move {
        for polls in 0..u64::MAX {
            if polls % WARNING_POLLS == 0 {
                for finding in crate::diagnostics::expiries("this node", &status(&router), wall_ms()) {
                    tracing::warn!("{} (docs/tls.md)", finding.message);
                }
            }
            if polls % AUDIT_FLUSH_POLLS == 0 {
                router.audit.flush_aggregates();
            }
            if polls % RENEWAL_POLLS == POLICY_WAIT_POLLS {
                // The lock keeps a new policy from being installed in between.
                let _installing = router.access.installing.lock();
                router.renew_certificate(router.access.policy(ReadConsistency::Local).as_deref(), true);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            poll();
        }
    });
    Ok(())
}

/// Logs a warning if remote clients can write all keys without credentials (SEC-12).
async fn warn_if_open(router: Arc<Router>) {
    router.access.wait_for_policy(ReadConsistency::Linearizable).await;
    planted!(NoWarning => return);
    if router.is_open() {
        tracing::warn!(
            "anyone who can reach this node's ports can read and write all keys; see docs/users.md to require \
             authentication"
        );
    }
}

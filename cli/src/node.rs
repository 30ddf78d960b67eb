//! The `node status` command, which shows a node's daemons, groups and disk.

use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::table::{ago, aligned, size};
use clap::Subcommand;
use mareedb_api::rest::FullNodeStatus;
use mareedb_api::{time, v1};
use mareedb_client::Connection;
use mareedb_client::Repeat;

/// Subcommands of `node`.
#[derive(Subcommand)]
pub enum Command {
    /// Show the node's daemons with their restarts and last exits, its groups and its disk usage.
    Status,
}

impl Command {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let Command::Status = self;
        let status = get_status(&connection).await?;
        match format {
            Format::Table => output::bytes(render(&status).as_bytes()),
            Format::Json => output::json(&FullNodeStatus::from(&status)),
        }
    }
}

/// Requests the status of whichever node responds.
pub async fn get_status(connection: &Connection) -> Result<v1::NodeStatusResponse, Failure> {
    let call = connection
        .call(Repeat::Read, async |channel, _| Connection::node(channel).status(v1::NodeStatusRequest {}).await);
    Ok(call.await?.into_inner())
}

/// Formats the node's TLS, authentication, sandbox and audit status.
fn security(status: &v1::Security) -> String {
    let mut lines = vec![match status.tls_mode.as_str() {
        "off" if !status.key_fingerprint.is_empty() => "TLS: automatic".to_owned(),
        mode => format!("TLS: {mode}"),
    }];
    let expiries =
        |kind| status.needed_certificates.iter().filter(move |it| it.kind == kind).map(|it| it.expires_unix_ms);
    if let Some(until) = expiries("node").next() {
        lines[0] += &format!(", certificate {:.16} until {:.10}", status.certificate, time::show(until));
    }
    for (kind, name) in [
        ("ca", "CA certificate"),
        ("public", "Public certificate"),
        ("etcd", "Certificate of the etcd port"),
        ("etcd_client_ca", "CA of etcd clients"),
    ] {
        lines.extend(expiries(kind).min().map(|until| format!("  {name} until {:.10}", time::show(until))));
    }
    for (name, fingerprint) in
        [("Key of this node", &status.key_fingerprint), ("Keys of all members", &status.members_fingerprint)]
    {
        lines.extend((!fingerprint.is_empty()).then(|| format!("  {name}: {fingerprint}")));
    }
    if !status.certificate_problem.is_empty() {
        lines.push(format!("  The new certificate file was rejected: {}", status.certificate_problem));
    }
    lines.extend(status.tls_problems.iter().map(|reason| format!("  TLS failure with {reason}")));
    if status.tls_mode == "permissive" {
        lines.push(format!(
            "  Plaintext connections: {} from clients, {} from nodes",
            status.plain_clients, status.plain_peers
        ));
        let since = |caller: &v1::PlainCaller| ago(crate::now_ms().saturating_sub(caller.at_unix_ms));
        lines.extend(
            status
                .plain_callers
                .iter()
                .map(|caller| format!("  {} connected without TLS {} ago", caller.address, since(caller))),
        );
    }
    // SEC-12: warn if the node is open to anonymous clients.
    let open = if status.has_etcd_accounts && status.is_open {
        "; the etcd port requires its accounts, but anyone can read and write all native keys (docs/users.md)"
    } else if status.has_etcd_accounts {
        "; the etcd port requires its own accounts"
    } else if status.is_open {
        "; anyone who can reach the node's ports can read and write all keys (docs/users.md)"
    } else {
        ""
    };
    lines.push(format!(
        "Authentication: {}{open}",
        if status.auth_mode.is_empty() { "not loaded yet" } else { &status.auth_mode }
    ));
    lines.push(format!("Sandbox: {}", if status.sandbox_gap.is_empty() { "on" } else { &status.sandbox_gap }));
    if !status.audit_problem.is_empty() {
        lines.push(format!("The audit log is not being written: {}", status.audit_problem));
    }
    lines.join("\n") + "\n"
}

/// Lists the threads that use at least 1 % of a core, or returns nothing if there is none.
fn busy_threads(daemons: &[v1::Daemon]) -> String {
    let mut rows = vec![["DAEMON", "THREAD", "CPU"].map(str::to_owned).to_vec()];
    for daemon in daemons {
        let busy = daemon.threads.iter().filter(|thread| thread.cpu_permille >= 10);
        rows.extend(busy.map(|it| vec![daemon.name.clone(), it.name.clone(), format!("{} %", it.cpu_permille / 10)]));
    }
    if rows.len() == 1 { String::new() } else { format!("\n{}", aligned(&rows)) }
}

fn render(status: &v1::NodeStatusResponse) -> String {
    let none = || "-".to_owned();
    let mut out =
        format!("Node: {} ({}), up {}, version {}\n", status.name, status.state, ago(status.uptime_ms), status.version);
    let cluster = status.cluster_id.clone().unwrap_or_else(|| "none yet".into());
    out.push_str(&format!("Cluster: {cluster}\n\n"));
    let mut rows =
        vec![["DAEMON", "STATE", "PID", "UP", "RESTARTS", "MEMORY", "LAST EXIT"].map(str::to_owned).to_vec()];
    for daemon in &status.daemons {
        let exit = daemon.last_exit.as_ref().map(|exit| exit.reason.clone());
        rows.push(vec![
            daemon.name.clone(),
            daemon.state.clone(),
            daemon.pid.to_string(),
            ago(daemon.uptime_ms),
            daemon.restarts.to_string(),
            size(daemon.rss_bytes),
            exit.unwrap_or_else(none),
        ]);
    }
    out.push_str(&aligned(&rows));
    out.push_str(&busy_threads(&status.daemons));
    let mut rows = vec![
        ["GROUP", "ROLE", "TERM", "DURABLE", "COMMITTED", "APPLIED", "DIGEST", "SHARD"].map(str::to_owned).to_vec(),
    ];
    let index = |index: Option<u64>| index.map_or_else(none, |index| index.to_string());
    for group in &status.groups {
        rows.push(vec![
            crate::partition::label(group.id),
            group.role.clone(),
            group.term.to_string(),
            index(group.durable_index),
            index(group.commit_index),
            index(group.applied_index),
            group.digest.clone(),
            group.shard.to_string(),
        ]);
    }
    out.push('\n');
    out.push_str(&aligned(&rows));
    if let Some(disk) = &status.disk {
        out.push_str(&format!(
            "\nDisk: {} of flushed data, {} free, log writes p50 {} us, p99 {} us\n",
            size(disk.data_bytes),
            size(disk.free_bytes),
            disk.fsync_us_p50,
            disk.fsync_us_p99
        ));
        if let Some(reason) = &disk.io_reason {
            out.push_str(&format!("The log uses threaded I/O instead of io_uring: {reason}\n"));
        }
    }
    out.extend(status.security.as_ref().map(security));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_certificate_is_shown_with_its_own_expiry() {
        const DAY_MS: u64 = 86_400_000;
        let needed = |kind: &str, expires_unix_ms| v1::NeededCertificate {
            kind: kind.into(),
            expires_unix_ms,
            ..Default::default()
        };
        let text = security(&v1::Security {
            tls_mode: "required".into(),
            certificate: "9f2c".into(),
            certificate_expires_unix_ms: DAY_MS,
            needed_certificates: vec![needed("node", 9 * DAY_MS), needed("public", DAY_MS)],
            ..v1::Security::default()
        });
        let expected = "TLS: required, certificate 9f2c until 1970-01-10\n  Public certificate until 1970-01-02\n";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn every_daemon_is_shown_with_its_last_exit() {
        let thread = |(name, cpu_permille): (&str, u32)| v1::Thread { name: name.into(), cpu_permille };
        let status = v1::NodeStatusResponse {
            name: "node1".into(),
            state: "serving".into(),
            uptime_ms: 61_000,
            version: "0.1.0".into(),
            daemons: vec![v1::Daemon {
                name: "storaged".into(),
                state: "running".into(),
                pid: 77,
                restarts: 2,
                rss_bytes: 5_000_000,
                last_exit: Some(v1::LastExit {
                    signal: Some(9),
                    reason: "signal 9 (SIGKILL)".into(),
                    ..v1::LastExit::default()
                }),
                threads: [("apply", 615), ("flush", 9)].map(thread).into(),
                ..v1::Daemon::default()
            }],
            ..v1::NodeStatusResponse::default()
        };
        let text = render(&status);
        assert!(text.contains("storaged  apply   61 %") && !text.contains("flush"), "{text}");
        assert!(text.starts_with("Node: node1 (serving), up 1 min, version 0.1.0\n"), "{text}");
        assert!(text.contains("storaged  running  77   0 ms  2         5 MB    signal 9 (SIGKILL)"), "{text}");
    }
}

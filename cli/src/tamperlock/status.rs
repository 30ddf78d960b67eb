//! The `tamperlock status` command.

use crate::failure::{Exit, Failure};
use crate::output::{self, Format, base64};
use crate::partition::label;
use crate::table::{aligned, thousands};
use mareedb_api::v1;
use mareedb_api::values::{Agreement, TrustState};
use mareedb_client::Connection;
use mareedb_client::Repeat;
use std::time::{Duration, SystemTime};

/// Requests the TamperLock status as seen by one node.
pub async fn get_status(connection: &Connection) -> Result<v1::TrustStatus, Failure> {
    let call = connection
        .call(Repeat::Read, async |channel, _| Connection::trust(channel).status(v1::TrustStatusRequest {}).await);
    Ok(call.await?.into_inner())
}

pub async fn run(connection: &Connection, format: Format) -> Result<Exit, Failure> {
    let status = get_status(connection).await?;
    let printed = match format {
        Format::Table => output::bytes(screen(&status).as_bytes()),
        Format::Json => output::json(&status),
    };
    output::verdict(printed, exit_code(&status))
}

/// Returns whether a replica's history is known to match that of the other replicas.
pub fn agrees(replica: &v1::ChainCopy) -> bool {
    matches!(replica.agreement.parse(), Ok(Agreement::Equal | Agreement::Behind))
}

/// Abbreviates a root hash for display.
pub fn short_root(root: &[u8]) -> String {
    base64(root).chars().take(12).collect()
}

fn exit_code(status: &v1::TrustStatus) -> Exit {
    let has_majority = |chain: &v1::Chain| {
        let voters = chain.nodes.iter().filter(|replica| replica.is_voter);
        2 * voters.clone().filter(|replica| agrees(replica)).count() > voters.count()
    };
    let mut replicas = status.groups.iter().flat_map(|chain| &chain.nodes);
    match status.state.parse() {
        Ok(TrustState::Off) => Exit::ProofUnavailable,
        _ if !status.groups.iter().all(has_majority) => Exit::NoQuorum,
        Ok(TrustState::On) if replicas.all(agrees) => Exit::Success,
        _ => Exit::Degraded,
    }
}

fn screen(status: &v1::TrustStatus) -> String {
    let (state, node) = (status.state.to_uppercase(), &status.observed_by);
    let mut out = format!("TamperLock: {state}, as seen by {node}\n{}\n", status.text);
    for chain in &status.groups {
        out.push_str(&format!("\nGroup {} ({}): {}\n", label(chain.group), chain.kind, chain.origin));
        let mut rows = vec![["NODE", "HISTORY", "ENTRIES", "ROOT", "NOTES"].map(String::from).into()];
        rows.extend(chain.nodes.iter().map(row));
        out.push_str(&aligned(&rows));
        out.extend(details(chain).into_iter().map(|line| line + "\n"));
    }
    out
}

fn row(replica: &v1::ChainCopy) -> Vec<String> {
    let notes = [
        (!replica.is_voter, "non-voting"),
        (replica.is_sealing, "sealing"),
        (replica.is_unconfirmed, "not yet confirmed by a seal"),
    ];
    let notes = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note));
    vec![
        replica.node.clone(),
        replica.agreement.clone(),
        thousands(replica.size),
        short_root(&replica.root),
        notes.collect::<Vec<_>>().join(", "),
    ]
}

fn details(chain: &v1::Chain) -> Vec<String> {
    let mut lines = vec![match &chain.seal {
        Some(seal) => {
            let (at, agreeing, nodes) = (time(seal.at_unix_ms), seal.agreeing, chain.nodes.len());
            let progress = if chain.nodes.iter().any(|it| it.is_sealing) { " so far" } else { "" };
            format!("Last seal: {at}, {agreeing} of {nodes} nodes agree{progress}")
        }
        None => "Last seal: none known to this node".into(),
    }];
    if chain.oldest_leaf > 0 {
        lines.push(format!("Pruned: leaves before entry {}", chain.oldest_leaf));
    }
    if let Some(mismatch) = &chain.mismatch {
        let nodes = mismatch.nodes.join(", ");
        let position = mismatch.difference.as_ref().map_or("", |at| &at.text);
        lines.push(if mismatch.has_majority {
            format!("Differs from the majority {position}: {nodes}")
        } else {
            format!(
                "No majority agrees {position}: {nodes}\n  \
                 No replica is changed automatically. Rebuild from a node that you trust: \
                 maree-db-cli tamperlock rebuild NODE --group {} --from NODE",
                label(chain.group)
            )
        });
    }
    for replica in &chain.nodes {
        let node = &replica.node;
        if let Some(quarantine) = &replica.quarantine {
            let (since, cause) = (time(quarantine.since_unix_ms), &quarantine.cause_text);
            lines.push(format!("{node} has been in quarantine since {since}: {cause}\n  {}", quarantine.healing_text));
        }
        if let Some(rebuilt) = &replica.last_rebuild {
            let (at, cause, files) = (time(rebuilt.at_unix_ms), &rebuilt.cause_text, &rebuilt.old_files);
            lines.push(format!("{node} was rebuilt at {at}: {cause}\n  Old files: {files}"));
        }
    }
    lines
}

fn time(unix_ms: u64) -> String {
    /// The end of the year 9999, the latest time that RFC 3339 can represent.
    const LAST_MS: u64 = 253_402_300_799_999;
    let at = SystemTime::UNIX_EPOCH + Duration::from_millis(unix_ms.min(LAST_MS));
    humantime::format_rfc3339_seconds(at).to_string()
}

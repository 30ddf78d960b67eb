//! Implements `maree-db-server recover`, which recovers a cluster that has permanently lost a majority of its members.
//! See docs/runbooks/lost-majority.md.

mod quorum;

use super::node::DEFAULT_FILE;
use clap::{Args, Subcommand, ValueEnum};
use mareedb_config::{Config, TlsMode};
use mareedb_consensusd::bootstrap::recovery::Request;
use mareedb_consensusd::bootstrap::{IDENTITY, MEMBERS, PARTITIONS, REMOVED, decode_identity};
use mareedb_ipc::ExitCode;
use mareedb_ipc::wire::{FIRST_DATA_GROUP, GroupId, LogPosition, RandomId, decode, encode};
use mareedb_storaged::offline_recovery;
use mareedb_tls::PemFile;
use quorum::{OtherMembers, Quorum};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Subcommands of `recover`.
#[derive(Subcommand)]
pub enum Recover {
    /// Show which data this stopped node holds, without changing anything.
    Plan(Plan),
    /// Make this stopped node form a new single-node cluster from its data when it next starts.
    Apply(Apply),
}

/// Arguments of `recover apply`.
#[derive(Args)]
pub struct Apply {
    /// ID of the lost cluster, as shown by `recover plan`.
    #[arg(long, value_name = "ID")]
    cluster: String,
    /// Continue even if some members could not be queried. First make sure that they are not running, or two clusters
    /// would accept writes.
    #[arg(long)]
    assume_lost: bool,
    /// Continue even if this node's replica is damaged or in quarantine. The new cluster may be unable to serve
    /// requests.
    #[arg(long)]
    accept_damage: bool,
}

/// Arguments of `recover plan`.
#[derive(Args)]
pub struct Plan {
    /// Output format. Use `json` to create a file for --with on another node.
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Compare with the JSON output of another surviving node, and recommend the most up-to-date node. Can be repeated.
    #[arg(long, value_name = "FILE")]
    with: Vec<PathBuf>,
}

/// The output format.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Table,
    Json,
}

/// The end of a group's log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct GroupEnd {
    group: u32,
    last_term: u64,
    last_index: u64,
    committed_index: u64,
}

/// A summary of the data on a surviving node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Survivor {
    node: String,
    cluster: String,
    groups: Vec<GroupEnd>,
    /// The reason why the node's replica cannot serve requests. `None` if it is intact or if release 0.2.0 wrote the
    /// summary.
    #[serde(default)]
    damage: Option<String>,
}

impl Survivor {
    /// Returns the last term and index in the log of the first data partition. Nodes are compared as in a Raft
    /// election: the higher term wins, then the longer log.
    fn log_end(&self) -> (u64, u64) {
        self.log_end_of(FIRST_DATA_GROUP.0)
    }

    /// Returns the last term and index in the log of `partition`.
    fn log_end_of(&self, partition: u32) -> (u64, u64) {
        let data = self.groups.iter().find(|group| group.group == partition);
        data.map_or((0, 0), |group| (group.last_term, group.last_index))
    }
}

/// Returns the TLS configuration for querying other members, or `None` if this node has no usable certificates.
fn tls_client(config: &Config) -> Option<Arc<mareedb_tls::rustls::ClientConfig>> {
    let path = config.tls.ca_file.as_ref().unwrap_or(&config.tls.file);
    let file = std::fs::read(path).ok().filter(|_| config.tls.mode != TlsMode::Off)?;
    let mut client = mareedb_tls::client(&PemFile::parse(&file).ok()?.authorities, None).ok()?;
    client.alpn_protocols = vec![b"http/1.1".to_vec()];
    Some(Arc::new(client))
}

/// Reads this node's log. Returns a summary of it and the known addresses of the other members.
fn read_log(config: &Config) -> Result<(Survivor, OtherMembers), String> {
    let survey = offline_recovery::survey(config)?;
    if survey.groups.iter().any(|end| end.group.is_journal()) {
        return Err(
            "recovery is not supported in BFT mode, where no single node is trusted: see docs/runbooks/validator.md"
                .into(),
        );
    }
    let identity = survey.records.iter().find(|record| record.name == IDENTITY);
    let identity = identity.ok_or("the data directory contains no node identity; check server.data_dir")?;
    let (identity, _) = decode_identity(&identity.value).map_err(|error| error.to_string())?;
    let formed = identity.formed.ok_or("the node does not belong to a cluster: there is nothing to recover")?;
    if survey.records.iter().any(|record| record.name == REMOVED) {
        return Err(format!(
            "{} was removed from its cluster and is missing all later writes. Recover a node that was still a \
             member, or restore a backup into a new cluster: docs/backup.md",
            identity.name
        ));
    }
    // REC-3: Recovery requires a replica of every partition.
    let partitions = survey.records.iter().find(|record| record.name == PARTITIONS);
    let partitions: Vec<GroupId> = partitions.and_then(|record| decode(&record.value).ok()).unwrap_or_default();
    if let Some(group) =
        partitions.iter().find(|group| !survey.groups.iter().any(|end| end.group == **group && end.last.is_some()))
    {
        return Err(format!(
            "the node has no replica of partition {}, but recovery requires all partitions. Start all surviving \
             nodes, and use maree-db-cli partition recover: docs/runbooks/lost-partition.md",
            group.label()
        ));
    }
    let index = |at: Option<LogPosition>| at.map_or(0, |at| at.index);
    let groups = survey.groups.iter().map(|end| GroupEnd {
        group: end.group.0,
        last_term: end.last.map_or(0, |last| last.term),
        last_index: index(end.last),
        committed_index: index(end.committed),
    });
    // The membership may have changed since the cluster formed.
    let members = survey.records.iter().find(|record| record.name == MEMBERS);
    let members: Vec<String> = members.and_then(|record| decode(&record.value).ok()).unwrap_or_default();
    let initial = formed.members.iter();
    let initial = initial.map(|member| member.info.rest_addr.clone());
    let port = config.server.rest_port;
    let configured = config.cluster.peers.iter();
    let configured = configured.filter_map(|peer| peer.rsplit_once(':'));
    let configured = configured.map(|(host, _)| format!("{host}:{port}"));
    let peers = formed.members.iter().map(|member| &member.info.addr).chain(&config.cluster.peers);
    let others = OtherMembers {
        rest: members.into_iter().chain(initial).chain(configured).collect(),
        peers: peers.cloned().collect(),
        tls: tls_client(config),
    };
    let cluster = formed.cluster.to_string();
    Ok((Survivor { node: identity.name, cluster, groups: groups.collect(), damage: None }, others))
}

/// Verifies all of this node's data. Returns the reason why it cannot be served, or `None` if it is intact.
fn damage(config: &Config) -> Option<String> {
    super::verify::with_progress(config).findings.into_iter().next().map(|finding| finding.text)
}

/// Queries the other members, and returns a warning if the state of any of them is unknown.
///
/// # Errors
/// Returns an error if the other members have a quorum. No data is lost in that case, and a recovery would take the
/// cluster away from them.
fn check_other_members(local: &Survivor, others: &OtherMembers) -> Result<Option<String>, String> {
    match others.quorum(&local.cluster) {
        Quorum::Lost => Ok(None),
        Quorum::Serving(name) => Err(format!(
            "{name} and other members are still serving this cluster, so no recovery is needed and nothing was \
             changed. Start this node, and it will catch up"
        )),
        Quorum::Unknown(reason) => Ok(Some(format!(
            "cannot determine whether the other members are still serving:\n  {}\nStop any nodes that are running. \
             If you are sure that the others are lost or switched off, add --assume-lost to recover apply",
            reason.join("\n  ")
        ))),
    }
}

fn table(survivor: &Survivor) -> String {
    let mut text = format!("{} of cluster {}\n", survivor.node, survivor.cluster);
    text.push_str("GROUP  TERM  LAST ENTRY  KNOWN TO BE COMMITTED\n");
    for end in &survivor.groups {
        let group = GroupId(end.group);
        let name = if group.is_meta() { "meta".into() } else { group.label() };
        text.push_str(&format!(
            "{name:<6} {:>4}  {:>10}  {:>21}\n",
            end.last_term, end.last_index, end.committed_index
        ));
    }
    if let Some(damage) = &survivor.damage {
        text.push_str(&format!("The replica on {} is damaged or in quarantine: {damage}\n", survivor.node));
    }
    text
}

/// Recommends the node to recover from, and describes the writes that may be lost.
fn advice(survivors: &[Survivor], program: &str) -> Result<String, String> {
    let groups = survivors.iter().flat_map(|candidate| &candidate.groups).map(|end| end.group);
    let partitions: BTreeSet<u32> = groups.filter(|group| *group >= FIRST_DATA_GROUP.0).collect();
    let ends = |candidate: &Survivor| -> Vec<_> { partitions.iter().map(|it| candidate.log_end_of(*it)).collect() };
    let best = survivors
        .iter()
        .max_by_key(|candidate| (candidate.damage.is_none(), ends(candidate), std::cmp::Reverse(&candidate.node)))
        .ok_or("there are no nodes to compare")?;
    if let Some(other) = survivors.iter().find(|candidate| candidate.cluster != best.cluster) {
        return Err(format!(
            "{} belongs to cluster {}, but {} belongs to cluster {}; compare only nodes of the same cluster",
            other.node, other.cluster, best.node, best.cluster
        ));
    }
    if best.damage.is_some() {
        return Ok(format!(
            "No node has an intact replica. Look for another node, or restore a backup into a new cluster: \
             docs/backup.md\nAs a last resort, run this on {} only: {program} recover apply --cluster {} \
             --accept-damage\n",
            best.node, best.cluster
        ));
    }
    for other in survivors.iter().filter(|candidate| candidate.damage.is_none()) {
        if let Some(partition) = partitions.iter().find(|it| other.log_end_of(**it) > best.log_end_of(**it)) {
            let partition = GroupId(*partition).label();
            return Ok(format!(
                "No node is ahead in all partitions: {} is ahead of {} in partition {partition}, but behind it in \
                 another. Whichever you recover, the other node's latest writes are lost.\nChoose a node from the \
                 tables above, and run this on that node only: {program} recover apply --cluster {}\n",
                other.node, best.node, best.cluster
            ));
        }
    }
    let (term, index) = best.log_end();
    if (term, index) == (0, 0) {
        return Ok(format!(
            "{} has no keys. Look for another surviving node or disk before you continue.\n",
            best.node
        ));
    }
    let ahead = survivors.iter().filter(|candidate| ends(candidate) > ends(best));
    let ahead = ahead.map(|candidate| {
        format!(
            "{} has later writes, but its replica cannot serve requests. Keep its data directory.\n",
            candidate.node
        )
    });
    let ahead = ahead.collect::<Vec<_>>().concat();
    let caveat =
        if survivors.len() == 1 { "No other node was compared, so compare any other survivor first.\n" } else { "" };
    Ok(format!(
        "{ahead}{} has most of the log: it ends at entry {index} of term {term}. Any later writes that the \
         lost nodes acknowledged are lost.\n{caveat}Run this on that node only: {program} recover apply --cluster {}\n",
        best.node, best.cluster
    ))
}

fn plan(config: &Config, plan: &Plan, program: &str) -> Result<String, String> {
    let (mut local, others) = read_log(config)?;
    local.damage = damage(config);
    if plan.output == Format::Json {
        let json = serde_json::to_string(&local).map_err(|error| error.to_string())?;
        return Ok(json + "\n");
    }
    let unknown = check_other_members(&local, &others)?;
    let mut text = table(&local);
    let mut survivors = vec![local];
    for path in &plan.with {
        let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", path.display());
        let other = std::fs::read(path).map_err(|error| failed(&error))?;
        let other: Survivor = serde_json::from_slice(&other).map_err(|error| failed(&error))?;
        text.push_str(&table(&other));
        survivors.push(other);
    }
    if plan.with.is_empty() {
        text.push_str(&format!(
            "Run this command with -o json on every other surviving node, then compare the files on one node: \
             {program} recover plan --with FILE\n",
        ));
    }
    text.push_str(&advice(&survivors, program)?);
    if let Some(unknown) = unknown {
        text.push_str(&format!("Warning: {unknown}.\n"));
    }
    Ok(text)
}

fn apply(config: &Config, arguments: &Apply) -> Result<String, String> {
    let ((local, others), cluster) = (read_log(config)?, arguments.cluster.as_str());
    if local.cluster != cluster {
        return Err(format!(
            "{} belongs to cluster {}, not to {cluster}: nothing was changed. Use the ID that recover plan shows",
            local.node, local.cluster
        ));
    }
    if local.log_end() == (0, 0) {
        return Err(format!(
            "{} has no data: nothing was changed. Recover another node, or restore a backup",
            local.node
        ));
    }
    // REC-4: A member that cannot be queried is not assumed to be lost.
    if let Some(unknown) = check_other_members(&local, &others)?.filter(|_| !arguments.assume_lost) {
        return Err(format!("{unknown}. Nothing was changed"));
    }
    if let Some(damage) = damage(config).filter(|_| !arguments.accept_damage) {
        return Err(format!(
            "the replica on {} is damaged or in quarantine, so a cluster recovered from it may be unable to serve \
             requests: {damage}\nRecover another node, or restore a backup. To continue anyway, add \
             --accept-damage. Nothing was changed",
            local.node
        ));
    }
    let before = RandomId::parse(cluster).ok_or("the cluster ID must have 32 hexadecimal digits")?;
    let request = Request { before, cluster: RandomId::generate() };
    let dir = Path::new(&config.server.data_dir);
    offline_recovery::write_request(dir, &encode(&request)).map_err(|error| {
        format!(
            "cannot write the recovery request to {}: {error}. Check that the disk is writable \
             and has free space, then run recover apply again as the directory's owner or as root",
            dir.display()
        )
    })?;
    Ok(format!(
        "{} will form cluster {} from its data when it next starts.\nKeep the other nodes of the old cluster \
         stopped, because they would serve clients.\nTo reuse one, back up and empty its data directory, start it, \
         and run: maree-db-cli cluster add-node ADDR\n",
        local.node, request.cluster
    ))
}

/// Cancels a pending recovery if the other members are serving again, which means that the majority was only
/// temporarily down.
pub fn cancel_if_unnecessary(config: &Config) {
    let dir = Path::new(&config.server.data_dir);
    let Some(request) = offline_recovery::read_request(dir).and_then(|value| decode::<Request>(&value).ok()) else {
        return;
    };
    let Ok((local, others)) = read_log(config) else {
        return;
    };
    if local.cluster != request.before.to_string() {
        return;
    }
    let name = match others.quorum(&local.cluster) {
        Quorum::Serving(name) => name,
        Quorum::Lost => return,
        Quorum::Unknown(reason) => {
            return tracing::warn!(
                ?reason,
                "starting the requested recovery, although it is unknown whether the other members are serving"
            );
        }
    };
    match offline_recovery::withdraw_request(dir) {
        Ok(()) => tracing::warn!(
            "cancelled the requested recovery because {name} and other members are still serving this cluster; this \
             node will catch up"
        ),
        Err(error) => tracing::error!(%error, "cannot cancel a recovery that is no longer needed"),
    }
}

/// Runs a `recover` subcommand. `file` is the configuration path to include in suggested commands.
pub fn run(step: &Recover, config: &Config, file: &Path) -> ExitCode {
    let program = if file == Path::new(DEFAULT_FILE) {
        "maree-db-server".to_owned()
    } else {
        format!("maree-db-server --config {}", file.display())
    };
    // Hold the lock until the command finishes, so that the node cannot start in the meantime.
    let result = super::verify::lock(Path::new(&config.server.data_dir)).map_err(|(code, reason)| match code {
        ExitCode::Locked => "the node is running: stop it first (systemctl stop mareedb)".to_owned(),
        _ => reason,
    });
    let result = result.and_then(|_lock| match step {
        Recover::Plan(arguments) => plan(config, arguments, &program),
        Recover::Apply(arguments) => apply(config, arguments),
    });
    match result {
        Ok(text) => {
            let _ = std::io::stdout().write_all(text.as_bytes());
            ExitCode::Done
        }
        Err(reason) => {
            let _ = writeln!(std::io::stderr(), "error: {reason}");
            ExitCode::Failed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor(node: &str, cluster: &str, term: u64, index: u64) -> Survivor {
        Survivor {
            node: node.into(),
            cluster: cluster.into(),
            groups: vec![GroupEnd {
                group: FIRST_DATA_GROUP.0,
                last_term: term,
                last_index: index,
                committed_index: index,
            }],
            damage: None,
        }
    }

    #[test]
    fn the_node_that_would_win_an_election_is_recommended() {
        let all = [survivor("node1", "a", 3, 900), survivor("node2", "a", 4, 20), survivor("node3", "a", 4, 19)];
        let advice = advice(&all, "maree-db-server --config x").unwrap();
        assert!(advice.starts_with("node2 has most"), "{advice}");
        assert!(advice.contains("--config x recover apply --cluster a"), "{advice}");
    }

    /// Each node lists its own summary first, but all nodes must make the same recommendation.
    #[test]
    fn ties_are_deterministic_and_empty_nodes_are_not_recommended() {
        let [a, b] = ["node1", "node2"].map(|node| survivor(node, "a", 4, 20));
        let one = advice(&[a.clone(), b.clone()], "").unwrap();
        assert_eq!(one, advice(&[b, a], "").unwrap());
        let empty = advice(&[survivor("node1", "a", 0, 0)], "").unwrap();
        assert!(empty.contains("no keys") && !empty.contains("apply"), "{empty}");
    }

    #[test]
    fn all_partitions_are_compared() {
        let with_two = |node, first, second| {
            let mut one = survivor(node, "a", 4, first);
            one.groups.push(GroupEnd { group: 2, last_index: second, ..one.groups[0] });
            one
        };
        let advice_for = |first| advice(&[with_two("node1", first, 5), with_two("node2", 20, 9)], "").unwrap();
        assert!(advice_for(20).starts_with("node2 has most"));
        assert!(
            advice_for(21).starts_with("No node is ahead in all partitions: node2 is ahead of node1 in partition 2")
        );
    }

    #[test]
    fn an_intact_replica_is_preferred_to_a_damaged_one() {
        let damaged = |index| Survivor {
            damage: Some("partition 1 is in quarantine".into()),
            ..survivor("node1", "a", 4, index)
        };
        let advice_for = |index| advice(&[damaged(index), survivor("node2", "a", 4, 20)], "").unwrap();
        assert!(advice_for(20).starts_with("node2 has most"), "{}", advice_for(20));
        assert!(
            advice_for(21).starts_with("node1 has later writes") && advice_for(21).contains("node2 has most"),
            "{}",
            advice_for(21)
        );
        assert!(advice(&[damaged(20)], "").unwrap().starts_with("No node has an intact replica"));
    }

    #[test]
    fn nodes_of_two_clusters_are_not_compared() {
        let all = [survivor("node1", "a", 3, 9), survivor("node2", "b", 3, 8)];
        assert!(advice(&all, "").is_err());
    }
}

//! The `partition` command.

use crate::failure::{Exit, Failure};
use crate::output::{self, Format, readable};
use crate::progress::Progress;
use crate::table::{aligned, size};
use clap::{ArgGroup, Subcommand};
use mareedb_api::v1;
use mareedb_client::{Connection, Repeat};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Interval between polls of a move's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum length of a boundary key that nodes accept.
const BOUNDARY_BYTES_MAX: usize = 256;
/// Maximum number of bytes of a boundary key shown in the table.
const SHOWN_BYTES: usize = 32;
const NO_MERGE: &str = "partitions cannot be merged: each has its own log and TamperLock chain, and these cannot be \
     combined.\n       An idle partition uses almost no resources. To return to a single partition, restore a \
     backup into a new cluster with --single-partition: see docs/partitions.md.";

/// The id of the group that holds the keys of the etcd API.
pub const ETCD_GROUP: u32 = 1 << 30;

/// Parses a group id, which is a number or `etcd`.
pub fn parse_id(text: &str) -> Result<u32, &'static str> {
    if text == "etcd" { Ok(ETCD_GROUP) } else { text.parse().map_err(|_| "expected a number or 'etcd'") }
}

/// Formats a group id in the way that [`parse_id`] accepts it.
pub fn label(id: u64) -> String {
    if id == u64::from(ETCD_GROUP) { "etcd".into() } else { id.to_string() }
}

/// Names a group that holds keys, for use in a sentence.
pub fn name(id: u64) -> String {
    if id == u64::from(ETCD_GROUP) { "the etcd group".into() } else { format!("partition {id}") }
}

/// Describes the keys of a partition.
pub fn keys(start: &[u8], end: &[u8]) -> String {
    match (start, end) {
        ([], []) => "all native keys".into(),
        ([], end) => format!("keys before {}", readable(end)),
        (start, []) => format!("keys from {}", readable(start)),
        (start, end) => format!("keys from {} and before {}", readable(start), readable(end)),
    }
}

/// Returns the partitions, followed by the etcd group.
pub fn groups(list: &v1::PartitionList) -> impl Iterator<Item = &v1::PartitionStatus> {
    list.partitions.iter().chain(&list.etcd)
}

/// Subcommands of `partition`.
#[derive(Subcommand)]
pub enum Command {
    /// List the partitions with their key ranges, sizes, leaders and nodes.
    List,
    /// Start a new partition at each key. Transactions that span a boundary are slower, and a split cannot be undone.
    Split {
        /// Keys to split at. They do not need to exist.
        #[arg(required = true)]
        keys: Vec<OsString>,
    },
    /// Move a partition's replica or leadership to a node, pin it there, and wait for the move to finish.
    #[command(group(ArgGroup::new("what").required(true)))]
    Move {
        /// Partition ID, or `etcd`.
        #[arg(value_parser = parse_id)]
        id: u32,
        /// Node to move the replica from.
        #[arg(long, value_name = "NODE", requires = "to", group = "what")]
        from: Option<String>,
        /// Node to move the replica to.
        #[arg(long, value_name = "NODE", requires = "from")]
        to: Option<String>,
        /// Node to transfer leadership to.
        #[arg(long, value_name = "NODE", group = "what")]
        leader: Option<String>,
        /// Return the replicas and the leader to automatic placement.
        #[arg(long, group = "what")]
        unpin: bool,
    },
    /// Continue a partition that has permanently lost its majority from its best surviving replica. Without --lost,
    /// only report what may be lost.
    Recover {
        /// Partition ID, `etcd`, or `meta` for the cluster's metadata.
        #[arg(value_parser = |text: &str| if text == "meta" { Ok(0) } else { parse_id(text) })]
        id: u32,
        /// Comma-separated names of the nodes that will never run again with their data.
        #[arg(long, value_name = "NODES", value_delimiter = ',')]
        lost: Vec<String>,
    },
    /// Explain why partitions cannot be merged, and what to do instead.
    Merge {
        /// Partitions or keys.
        #[arg(hide = true)]
        which: Vec<OsString>,
    },
}

impl Command {
    pub async fn run(self, connection: Connection, format: Format) -> Result<Exit, Failure> {
        let mut report = String::new();
        let list = match self {
            Command::List => list(&connection).await?,
            Command::Split { keys } => {
                // On failure, still report the splits that succeeded, because they cannot be undone.
                split(&connection, &keys, &mut report).await.inspect_err(|_| eprint!("{report}"))?
            }
            Command::Move { id, from, to, leader, unpin } => {
                let [from, to, leader] = [from, to, leader].map(Option::unwrap_or_default);
                move_one(
                    &connection,
                    v1::MoveRequest { id: id.into(), from, to, leader, unpin, ..Default::default() },
                    &mut report,
                )
                .await?
            }
            Command::Recover { id, lost } => recover(&connection, id.into(), lost, &mut report).await?,
            Command::Merge { .. } => return Err(Failure::Local(NO_MERGE.into())),
        };
        match format {
            Format::Json => output::json(&list),
            Format::Table if report.is_empty() => output::bytes(render(&list).as_bytes()),
            Format::Table => output::bytes(report.as_bytes()),
        }
    }
}

/// Requests the partition list.
pub async fn list(connection: &Connection) -> Result<v1::PartitionList, Failure> {
    let call = |channel, _| async move { Connection::partitioning(channel).list(v1::ListPartitionsRequest {}).await };
    Ok(connection.call(Repeat::Read, call).await?.into_inner())
}

/// Returns whether partitions use spread placement. Returns `false` if they cannot be listed.
pub async fn is_spread(connection: &Connection) -> bool {
    list(connection).await.is_ok_and(|list| list.replication_factor.is_some())
}

async fn split(connection: &Connection, keys: &[OsString], report: &mut String) -> Result<v1::PartitionList, Failure> {
    if let Some(bytes) = keys.iter().map(|key| key.len()).find(|bytes| !(1..=BOUNDARY_BYTES_MAX).contains(bytes)) {
        let reason =
            format!("a split key has {bytes} bytes, but must have 1 to {BOUNDARY_BYTES_MAX}; nothing was split");
        return Err(Failure::Api(mareedb_api::ApiError::bad_request(reason)));
    }
    let (mut progress, mut list) = (Progress::new(), v1::PartitionList::default());
    for (done, key) in keys.iter().map(|key| key.as_bytes()).enumerate() {
        progress.show(&format!("splitting: {done} of {}", keys.len()));
        // A split is idempotent, so it is safe to retry.
        let call = |channel, timeout_ms| {
            let request = v1::SplitRequest { key: key.to_vec().into(), timeout_ms };
            async move { Connection::partitioning(channel).split(request).await }
        };
        list = connection.call(Repeat::Harmless, call).await?.into_inner();
        let new = list
            .partitions
            .iter()
            .find(|it| it.start == key)
            .map_or_else(|| "A partition".to_owned(), |it| format!("Partition {}", it.id));
        report.push_str(&format!("{new} begins at {}.\n", readable(key)));
    }
    Ok(list)
}

async fn move_one(
    connection: &Connection,
    request: v1::MoveRequest,
    report: &mut String,
) -> Result<v1::PartitionList, Failure> {
    let call = |channel, timeout_ms| {
        let request = v1::MoveRequest { timeout_ms, ..request.clone() };
        async move { Connection::partitioning(channel).r#move(request).await }
    };
    let mut current = connection.call(Repeat::Harmless, call).await?.into_inner();
    let v1::MoveRequest { from, to, leader, unpin, .. } = &request;
    let id = label(request.id);
    let mut progress = Progress::new();
    *report = loop {
        let partition = groups(&current).find(|it| it.id == request.id).cloned().unwrap_or_default();
        let is_abandoned = if to.is_empty() {
            partition.preferred_leader.as_ref() != Some(leader)
        } else {
            !partition.voters.contains(to) && !partition.arriving.contains(to)
        };
        if *unpin {
            break format!("Partition {id} is placed automatically again.\n");
        } else if partition.leader.as_ref() == Some(leader) {
            break format!("{leader} leads partition {id}.\n");
        } else if partition.voters.contains(to) && partition.leaving.is_empty() {
            break format!("Partition {id} has moved from {from} to {to}.\n");
        } else if is_abandoned {
            return Err(Failure::Local(format!(
                "the move of partition {id} was abandoned because {to}{leader} cannot accept it: see maree-db-cli \
                 cluster status"
            )));
        }
        progress
            .show(&format!("moving partition {id} to {to}{leader}; the move continues if this command is interrupted"));
        tokio::time::sleep(POLL_INTERVAL).await;
        current = list(connection).await?;
    };
    Ok(current)
}

async fn recover(
    connection: &Connection,
    id: u64,
    lost: Vec<String>,
    report: &mut String,
) -> Result<v1::PartitionList, Failure> {
    let call = |channel, timeout_ms| {
        let request = v1::MoveRequest { id, recover: true, lost: lost.clone(), timeout_ms, ..Default::default() };
        async move { Connection::partitioning(channel).r#move(request).await }
    };
    connection.call(Repeat::Never, call).await?;
    let mut progress = Progress::new();
    let leader = loop {
        let groups = crate::cluster::get_status(connection).await?.groups;
        if let Some(leader) = groups.into_iter().find(|group| group.id == id).and_then(|group| group.leader) {
            break leader;
        }
        progress.show("waiting for the survivor to lead; the recovery continues if this command is interrupted");
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let (group, next) = match id {
        0 => ("the meta group".into(), "The lost nodes are being removed."),
        _ => (name(id), "Then remove each lost member: maree-db-cli cluster remove-node NAME --force"),
    };
    *report = format!(
        "Recovered {group}, which {leader} now leads.\nRecover any other partition that has no leader. {next}\n"
    );
    list(connection).await
}

/// Waits until a drained node's partitions have moved to other nodes, or until the planner stops moving them.
pub async fn await_moved_from(connection: &Connection, name: &str) -> Result<(), Failure> {
    /// Number of consecutive polls without a move after which no other node is assumed to accept the remaining
    /// partitions.
    const IDLE_POLLS_MAX: u32 = 10;
    let (mut progress, mut idle_polls) = (Progress::new(), 0);
    while idle_polls < IDLE_POLLS_MAX {
        let list = list(connection).await?;
        let has_replica = |it: &&v1::PartitionStatus| it.voters.iter().chain(&it.leaving).any(|node| node == name);
        let left = groups(&list).filter(has_replica).count();
        if list.replication_factor.is_none() || left == 0 {
            break;
        }
        idle_polls = if groups(&list).any(|it| it.state == "moving") { 0 } else { idle_polls + 1 };
        progress.show(&format!("Draining {name}... reassigning partitions, {left} left"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn boundary(key: &[u8]) -> String {
    match key.len() {
        0 => "-".to_owned(),
        1..=SHOWN_BYTES => readable(key),
        _ => readable(&key[..SHOWN_BYTES]) + "...",
    }
}

fn row(it: &v1::PartitionStatus) -> Vec<String> {
    let nodes: std::collections::BTreeSet<&String> =
        it.voters.iter().chain(&it.learners).chain(&it.arriving).chain(&it.leaving).collect();
    let node = |name: &String| match () {
        () if it.arriving.contains(name) => format!("+{name}"),
        () if it.leaving.contains(name) => format!("-{name}"),
        () if it.learners.contains(name) => format!("({name})"),
        () => name.clone(),
    };
    let pinned = |is_pinned| if is_pinned { " pinned" } else { "" };
    let leader_pin = match &it.preferred_leader {
        Some(name) if it.leader_pinned && it.leader != it.preferred_leader => format!(" (pinned to {name})"),
        _ => pinned(it.leader_pinned).to_owned(),
    };
    let waiting = match it.waiting_transactions {
        0 => String::new(),
        1 => ", 1 transaction waits".to_owned(),
        count => format!(", {count} transactions wait"),
    };
    vec![
        label(it.id),
        boundary(&it.start),
        boundary(&it.end),
        it.bytes.map_or_else(|| "-".to_owned(), size),
        it.leader.clone().unwrap_or_else(|| "-".to_owned()) + &leader_pin,
        nodes.into_iter().map(node).collect::<Vec<_>>().join(" ") + pinned(it.replicas_pinned),
        it.state.replace('_', " ") + &waiting,
    ]
}

fn render(list: &v1::PartitionList) -> String {
    let header = ["ID", "FROM", "BEFORE", "SIZE", "LEADER", "NODES", "STATE"].map(String::from).to_vec();
    let rows: Vec<Vec<String>> = [header].into_iter().chain(groups(list).map(row)).collect();
    let placement = list
        .replication_factor
        .map_or_else(|| "everywhere".to_owned(), |factor| format!("spread, replication factor {factor}"));
    let splits = if list.split_bytes == 0 { "off".to_owned() } else { format!("above {}", size(list.split_bytes)) };
    let mut out = format!("{}\nPlacement: {placement}. Splits by size: {splits}.\n", aligned(&rows));
    if !list.differing_nodes.is_empty() {
        out += &format!(
            "The configuration differs on {}. A change takes effect once all nodes have the same settings.\n",
            list.differing_nodes.join(", ")
        );
    }
    out
}

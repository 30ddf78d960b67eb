//! Derives the health verdict, its reasons and operator notices from consensusd's view of the cluster.

use super::DiagnosticInput;
use super::explain::{Explain, finding, level};
use crate::text::{count, list, sentence, some_of};
use crate::view::{has_lost_majority, quorum_size};
use mareedb_api::v1;
use mareedb_api::values::{MemberStatus, Verdict};
use mareedb_ipc::wire::META_GROUP;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::stable::command::LEVEL;
use mareedb_ipc::wire::stable::hello::{MIGRATION_WAITING, OLDEST_PEER, RELEASE_TOO_OLD, is_at_least_release};
use mareedb_ipc::wire::stable::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::view::{ClusterView, MemberView};

/// Replication lag above which a member is shown as lagging.
pub(crate) const LAGGING_MS: u64 = 5_000;

const LOST_NODE: &str = "docs/runbooks/lost-node.md";
const LOST_MAJORITY: &str = "docs/runbooks/lost-majority.md";
pub(super) const DISK_FAULT: &str = "docs/runbooks/disk-fault.md";
const DISK_FULL: &str = "docs/runbooks/disk-full.md";
const COPY_BEHIND: &str = "docs/runbooks/copy-behind.md";
const NO_LEADER: &str = "docs/runbooks/no-leader.md";

/// Returns whether a member is a voter. All members count as voters until the groups have started.
pub(crate) fn is_voter(view: &ClusterView, member: &MemberView) -> bool {
    member.voter || !view.members.iter().any(|member| member.voter)
}

/// Voter counts and the quorum size.
pub(crate) struct Voters {
    pub(crate) total: usize,
    pub(crate) online: usize,
    quorum: usize,
}

impl Voters {
    pub(crate) fn of(view: &ClusterView) -> Voters {
        let voters = view.members.iter().filter(|member| is_voter(view, member));
        let online = voters.clone().filter(|member| member.online);
        let (online, total) = (online.count(), voters.count());
        let quorum = quorum_size(view, total);
        Voters { total, online, quorum }
    }

    pub(crate) fn quorum(&self) -> usize {
        self.quorum
    }
}

pub(crate) fn member_status(member: &MemberView) -> MemberStatus {
    if !member.online {
        MemberStatus::Down
    } else if member.joining {
        MemberStatus::Syncing
    } else if member.draining || member.leaving {
        MemberStatus::Draining
    } else if member.lag_ms.is_some_and(|lag| lag > LAGGING_MS) {
        MemberStatus::Lagging
    } else {
        MemberStatus::Ok
    }
}

/// Returns the cluster's health verdict and, if it is not healthy, the reasons.
pub(crate) fn verdict(input: &DiagnosticInput<'_>, view: &ClusterView) -> (Verdict, Vec<v1::Reason>) {
    let mut reasons: Vec<v1::Reason> = view.blocked.iter().map(|reason| rejected(input, &view.me, reason)).collect();
    if let Some(forming) = &view.forming {
        // A rejected node may be waiting for something other than its peers.
        if view.blocked.is_none() {
            let awaited: Vec<&str> = forming.awaited.iter().map(String::as_str).collect();
            let headline = match awaited.as_slice() {
                [] => "The nodes have not formed a cluster yet".to_owned(),
                [one] => format!("{one} has not responded yet"),
                some => format!("{} have not responded yet", list(some)),
            };
            let mut forming_finding =
                finding("FORMING", &forming.message).with_summary(headline, sentence(&forming.message));
            let tls_failure = input.unreachable.iter().find(|(_, reason)| **reason == DownReason::Tls);
            if let Some((addr, _)) = tls_failure {
                reasons.push(super::security::tls_fails("TLS_FAILS", &view.me.name, addr));
            } else if !awaited.is_empty() {
                forming_finding = forming_finding.with_command("On each missing node:", "systemctl start mareedb");
            }
            reasons.push(forming_finding);
        }
        return (Verdict::Forming, reasons);
    }
    // The rejection is this node's real problem, so do not add a finding about the quorum.
    if view.blocked.as_ref().is_some_and(|reason| view.members.is_empty() || reason.code == MIGRATION_WAITING) {
        return (Verdict::NoQuorum, reasons);
    }
    let voters = Voters::of(view);
    let halted = match &view.bft {
        Some(bft) => (!bft.has_quorum).then(|| super::bft::no_quorum(view, bft)),
        None => no_leadership(input, view, &voters),
    };
    if let Some(reason) = halted {
        let lacks_voters = reason.code == "NO_QUORUM";
        reasons.push(reason);
        reasons.extend(view.members.iter().filter_map(|member| super::bft::problem(view, member)));
        if lacks_voters || view.bft.is_some() {
            // The remedy is to start the offline nodes. List those on reachable hosts first, as they are the quickest
            // to start.
            let offline = view.members.iter().filter(|member| !member.online);
            let mut offline: Vec<&MemberView> = offline.collect();
            offline.sort_by_key(|member| input.down_reason(&member.addr) != Some(DownReason::Refused));
            reasons.extend(offline.iter().map(|member| down(input, view, member)));
        }
        // Without the meta group, it goes without saying that the others wait.
        if crate::view::cluster_leader(view).is_some() {
            reasons.extend(super::stalls::findings(view));
        }
        return (Verdict::NoQuorum, reasons);
    }
    reasons.extend(input.is_restoring.then(restoring));
    reasons.extend(super::stalls::findings(view));
    let joined = view.members.iter().filter(|member| !member.joining);
    reasons.extend(joined.flat_map(|member| problems(input, view, member)));
    // Writes block until a new cluster's chain has started. A client that waits for "healthy" must find the node ready.
    let has_started = view.ready && view.has_metadata;
    let is_starting = !has_started && !view.is_missing_data && view.quarantine.is_none();
    if !reasons.is_empty() {
        // MEM-12: the other reasons cover only the initial members.
        reasons.extend((is_starting && !view.has_metadata).then(starting));
        (Verdict::Degraded, reasons)
    } else if is_starting {
        (Verdict::NoQuorum, vec![starting()])
    } else {
        (Verdict::Healthy, reasons)
    }
}

const UPGRADE: &str = "docs/install.md";
const REPLACING_IMPORT: &str = "maree-db-cli import FILE --space native --replace";

pub(super) fn awaiting_data() -> v1::Reason {
    finding("AWAITING_DATA", "requests for native keys fail until a restore has filled them (storage.await_data)")
        .with_summary("The cluster is waiting for its data", "Key-value requests fail with NOT_READY until then.")
        .with_command("Restore a backup, or remove storage.await_data:", "maree-db-cli restore FILE")
        .with_command("To load an export instead:", REPLACING_IMPORT)
        .with_runbook("docs/backup.md")
}

fn restoring() -> v1::Reason {
    let explanation = "Other key-value requests fail with NOT_READY until the restore completes.";
    finding("RESTORING", "a restore is in progress or was interrupted")
        .level(level::BAD)
        .with_summary("A restore is in progress", explanation)
        .with_command("If it was interrupted, resume it with the same file:", "maree-db-cli restore FILE")
        .with_command("If it was an import, repeat that instead:", REPLACING_IMPORT)
        .with_runbook("docs/backup.md")
}

fn starting() -> v1::Reason {
    let message = "the replicas of this node are starting";
    finding("STARTING", message)
        .level(level::BAD)
        .with_summary("This node is starting", "It is loading its data. Try another node in the meantime.")
}

/// Builds a finding from consensusd's reason why this node cannot participate in a cluster.
fn rejected(input: &DiagnosticInput<'_>, me: &NodeIdentity, reason: &Reason) -> v1::Reason {
    let (headline, page) = match reason.code.as_str() {
        "NAME_TAKEN" => ("Two nodes have the same name", ""),
        "NAME_CHANGED" => ("The data directory belongs to a node with a different name", ""),
        "EMPTY_DIRECTORY" => ("This member restarted without its data", LOST_NODE),
        "WAITING_FOR_ADD_NODE" | "CLUSTER_NOT_LISTED" => ("This node is waiting to be added", "docs/members.md"),
        "REMOVED" => ("This node was removed from its cluster", "docs/members.md"),
        "RECOVERED" => ("The cluster was recovered without this node", LOST_MAJORITY),
        "SINGLE_NODE_CLUSTER" => ("This node previously ran as a single-node cluster", "docs/members.md"),
        "FOREIGN_CLUSTER" => ("The other nodes turned this node away", LOST_NODE),
        "DUPLICATE_INCARNATION" => ("Two nodes are running on copies of the same data directory", LOST_NODE),
        "MODE_CHANGED" => ("The data directory was created in a different consensus mode", "docs/bft.md"),
        "MODE_DIFFERS" => ("The nodes use different consensus modes", "docs/bft.md"),
        "RECORD_DAMAGED" => ("A record in the data directory cannot be read", LOST_NODE),
        "MEMBER_MOVED" => ("This node is not at the address that its peers expect", "docs/members.md"),
        MIGRATION_WAITING => ("This node is waiting to migrate its data", UPGRADE),
        RELEASE_TOO_OLD => ("The other nodes must be upgraded first", UPGRADE),
        _ => ("This node is not part of a cluster", ""),
    };
    let found = finding(&reason.code, &reason.message)
        .level(level::BAD)
        .with_summary(headline, sentence(&reason.message))
        .with_runbook(page);
    if reason.code == "WAITING_FOR_ADD_NODE" {
        let add = format!("maree-db-cli cluster add-node {}", me.addr);
        let run_on = if input.is_bft { "On a quorum of the members:" } else { "On any member:" };
        return found.with_command(run_on, add);
    }
    found
}

/// Returns a finding if a partition or the etcd group has too few online voters for a quorum.
fn partition_without_quorum(view: &ClusterView) -> Option<v1::Reason> {
    let lost = view.data_groups().iter().filter(|group| has_lost_majority(view, group)).map(|group| group.id);
    let recover = format!("maree-db-cli partition recover {}", lost.clone().next()?.label());
    let which = some_of(lost);
    let keys = super::quorum::keys(view, |group| has_lost_majority(view, group));
    let explanation = format!(
        "Too few replicas of {which} are online. {} Other partitions remain available. No acknowledged writes are \
         lost.",
        super::quorum::advice(view)
    );
    let found = finding("NO_QUORUM", format!("too few voters of {which} are online: start the nodes that are down"))
        .level(level::BAD);
    Some(
        found
            .with_summary(format!("Reads and writes are blocked for {keys}"), explanation)
            .with_command("List the affected keys and their nodes:", "maree-db-cli partition list")
            .with_command("If those nodes are permanently lost, review a recovery:", recover)
            .with_runbook("docs/runbooks/lost-partition.md"),
    )
}

/// Returns a finding if the cluster has no quorum or a group has no leader.
fn no_leadership(input: &DiagnosticInput<'_>, view: &ClusterView, voters: &Voters) -> Option<v1::Reason> {
    let (online, total, quorum) = (voters.online, voters.total, voters.quorum());
    let leaderless: Vec<String> = view
        .groups
        .iter()
        .filter(|group| group.leader.is_none() || !group.quorum_ok)
        .map(|group| group.id.to_string())
        .collect();
    let meta = view.group(META_GROUP);
    let meta_leader = crate::view::cluster_leader(view);
    if view.members.is_empty() || meta.is_none() {
        Some(starting())
    } else if let Some(found) = meta_leader.and_then(|_| partition_without_quorum(view)) {
        Some(found)
    } else if online < quorum {
        let message = format!(
            "{online} of {total} voters are online, {quorum} are needed: start the others. Only if the majority is \
             permanently lost, run maree-db-server recover (docs/runbooks/lost-majority.md)"
        );
        let missing = quorum - online;
        let explanation = format!(
            "Each write needs {quorum} of {total} voters, but the cluster has {online} online. No acknowledged \
             writes are lost. Do not empty a data directory or start a node from an older copy, because that can \
             lose acknowledged writes."
        );
        let found = finding("NO_QUORUM", message)
            .level(level::BAD)
            .with_summary(format!("{} missing for a quorum", nodes_with_verb(missing)), explanation)
            .with_command(
                "Stale reads still work on this node:",
                format!("maree-db-cli --endpoint {} get KEY --stale", view.me.addr),
            )
            .with_runbook(LOST_MAJORITY);
        // This node may be the only one that is isolated.
        let others = view.members.iter().filter(|member| !member.online);
        let others = others.filter(|member| {
            let is_refused = input.down_reason(&member.addr) == Some(DownReason::Refused);
            !member.rest_addr.is_empty() && !is_refused
        });
        let others = others.take(2);
        Some(others.fold(found, |found, other| {
            let page = format!("{}://{}/cluster", if input.requires_tls { "https" } else { "http" }, other.rest_addr);
            found.with_link(format!("Open the console on {}, if you can reach it:", other.name), page)
        }))
    } else if meta_leader.is_none() || !leaderless.is_empty() {
        let message = format!("no leader for {}", some_of(&leaderless));
        if let Some((other, leader)) = input.unreachable_leader(view) {
            let page = format!("{}://{}/cluster", if input.requires_tls { "https" } else { "http" }, other.rest_addr);
            return Some(
                finding("NO_LEADER", message)
                    .level(level::BAD)
                    .with_node(&view.me.name)
                    .with_summary(
                        format!("{} cannot reach the leader, {}", view.me.name, leader.name),
                        format!(
                            "The network between the two is down. Reads and writes still work on {}, which can \
                             reach the leader.",
                            other.name
                        ),
                    )
                    .with_link(format!("Open the console on {}:", other.name), page)
                    .with_command(
                        format!("Check the network and firewall on {}:", view.me.name),
                        format!("ping -c 3 {}; nft list ruleset", host(&leader.addr)),
                    )
                    .with_runbook(NO_LEADER),
            );
        }
        Some(
            finding("NO_LEADER", message)
                .level(level::BAD)
                .with_summary(
                    "No leader has been elected yet",
                    "An election takes less than a second when a majority is online. If this persists, the nodes \
                     cannot reach each other.",
                )
                .with_command("Review recent leader elections:", "maree-db-cli cluster elections")
                .with_runbook(NO_LEADER),
        )
    } else {
        None
    }
}

/// Formats a node count with its verb, such as `1 node is` or `2 nodes are`.
fn nodes_with_verb(missing: usize) -> String {
    let is = if missing == 1 { "is" } else { "are" };
    format!("{} {is}", count(missing, "node"))
}

/// Returns the finding for an offline member.
fn down(input: &DiagnosticInput<'_>, view: &ClusterView, member: &MemberView) -> v1::Reason {
    let (name, host) = (&member.name, host(&member.addr));
    if input.down_reason(&member.addr) == Some(DownReason::Tls) {
        return super::security::tls_fails("MEMBER_DOWN", &view.me.name, name).with_node(name);
    }
    if !member.version.is_empty() && !is_at_least_release(&member.version, OLDEST_PEER) {
        let message =
            format!("{name} runs release {}, which cannot take part in this cluster: upgrade it", member.version);
        return finding(RELEASE_TOO_OLD, message)
            .with_node(name)
            .with_summary(
                format!("{name} must be upgraded"),
                "Once it is upgraded, it migrates its data and catches up automatically.",
            )
            .with_runbook(UPGRADE);
    }
    if let Some(third) = input.witness(view, member) {
        return link_cut(&view.me.name, name, &third.name, host);
    }
    let found = finding("MEMBER_DOWN", format!("{name} is down")).with_node(name);
    if input.down_reason(&member.addr) == Some(DownReason::Refused) {
        return found
            .with_summary(
                format!("Maree-DB is not running on {name}"),
                format!(
                    "The host is reachable but refuses connections. Once started, {name} catches up automatically."
                ),
            )
            .with_command(
                format!("Check why it stopped on {name}:"),
                "systemctl status mareedb; journalctl -u mareedb -n 50",
            )
            .with_command(format!("Start it on {name}:"), "systemctl start mareedb")
            .with_runbook(LOST_NODE);
    }
    found
        .with_summary(
            format!("{name} is unreachable"),
            format!("There is no response from {}: the host or the network is down.", member.addr),
        )
        .with_command("Check whether the host is reachable:", format!("ping -c 3 {host}"))
        .with_command(format!("If it is, run on {name}:"), "systemctl status mareedb; ip -br addr")
        .with_runbook(LOST_NODE)
}

/// Returns the finding for two nodes that cannot reach each other although a third node reaches both.
pub(super) fn link_cut(one: &str, other: &str, witness: &str, host: &str) -> v1::Reason {
    let message = format!(
        "{one} and {other} cannot reach each other, but {witness} can reach both: the network between them is down"
    );
    finding("LINK_CUT", message)
        .with_node(other)
        .with_summary(
            format!("{one} and {other} cannot reach each other"),
            format!(
                "{witness} can reach both, so the network between the two is down or a firewall is blocking a \
                 port. The cluster remains available through the other nodes."
            ),
        )
        .with_command(
            format!("Check the network and firewall on {one}:"),
            format!("ping -c 3 {host}; nft list ruleset"),
        )
        .with_runbook(LOST_NODE)
}

/// Returns the host part of `host:port`.
pub(super) fn host(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// Returns the finding for a lagging member. Unless it cannot reach the leader, the usual cause is a slow disk.
fn lagging(input: &DiagnosticInput<'_>, view: &ClusterView, member: &MemberView, status: MemberStatus) -> v1::Reason {
    let name = &member.name;
    let leader = crate::view::cluster_leader(view).and_then(|leader| view.member(leader));
    if let Some(leader) = leader
        && input.is_disconnected_from(member, leader)
    {
        return link_cut(name, &leader.name, &view.me.name, host(&leader.addr));
    }
    finding("MEMBER_BEHIND", format!("{name} is {status}"))
        .with_node(name)
        .with_summary(
            format!("{name} is lagging"),
            "Its replication lag exceeds 5 s. Writes are not delayed as long as a quorum keeps up.",
        )
        .with_command(format!("Check disk activity on {name}:"), "iostat -x 1 3; dmesg | tail -20")
        .with_command("Check the node's status:", format!("maree-db-cli --endpoint {} node status", member.addr))
        .with_runbook(COPY_BEHIND)
}

/// Returns a member's problems that degrade the cluster.
fn problems(input: &DiagnosticInput<'_>, view: &ClusterView, member: &MemberView) -> Vec<v1::Reason> {
    let name = &member.name;
    let mut problems = match member_status(member) {
        MemberStatus::Ok | MemberStatus::Syncing | MemberStatus::Draining => Vec::new(),
        MemberStatus::Down => vec![down(input, view, member)],
        other => vec![lagging(input, view, member, other)],
    };
    problems.extend(super::bft::problem(view, member));
    if member.online && member.disk_stalled {
        problems.push(
            finding(
                "DISK_STALL",
                format!(
                    "the disk of {name} has not completed a write within storage.stall_limit_ms, or its storaged is \
                     unavailable: the node cannot acknowledge writes or be leader until it recovers"
                ),
            )
            .with_node(name)
            .with_summary(
                format!("The disk of {name} is stalled"),
                "No write has completed within storage.stall_limit_ms, or storaged is unavailable. The node cannot \
                 acknowledge writes or be leader until it recovers.",
            )
            .with_command(format!("Check the disk on {name}:"), "dmesg | tail -30; iostat -x 1 3; df -h")
            .with_command("Check the node's status:", format!("maree-db-cli --endpoint {} node status", member.addr))
            .with_runbook(DISK_FAULT),
        );
    }
    if member.online && member.clock_ahead {
        problems.push(
            finding(
                "CLOCK_AHEAD",
                format!(
                    "the clock of {name} is ahead of the majority by more than cluster.max_clock_offset_ms: the \
                     node cannot be leader until its clock is corrected"
                ),
            )
            .with_node(name)
            .with_summary(
                format!("The clock of {name} is ahead"),
                "It is ahead of the majority by more than cluster.max_clock_offset_ms. The node cannot be leader \
                 until its clock is corrected.",
            )
            .with_command(format!("Check time synchronisation on {name}:"), "timedatectl; chronyc tracking")
            .with_runbook("docs/runbooks/clock.md"),
        );
    }
    if let Some(ms) = member.slow_round_trip_ms.filter(|_| member.online) {
        let message = slow_link(name, ms);
        problems.push(
            finding("SLOW_LINK", &message)
                .with_node(name)
                .with_summary(format!("The network link to {name} is slow"), sentence(&message)),
        );
    }
    problems
}

/// Returns a message that recommends election timeouts for the given round-trip time. Two heartbeats are sent per
/// minimum election timeout, and a round trip may take at most four fifths of the heartbeat interval.
pub(crate) fn slow_link(name: &str, round_trip_ms: u64) -> String {
    let shortest = round_trip_ms.saturating_mul(5).div_ceil(2).div_ceil(100) * 100;
    let longest = shortest.saturating_mul(2);
    format!(
        "a round trip to {name} takes {round_trip_ms} ms, which is too long for the election timeouts and may cause \
         repeated leader elections. Set cluster.election_timeout_min_ms = {shortest}, \
         cluster.election_timeout_max_ms = {longest} and cluster.heartbeat_ms = 0 on all nodes"
    )
}

/// Returns the finding for a node that has no disk space left for its log. `dir` is its data directory, if known.
pub(crate) fn disk_full(name: &str, dir: Option<&str>) -> v1::Reason {
    let message = match dir {
        Some(dir) => format!(
            "the disk of {name} is full: the node cannot write its log in {dir} or acknowledge writes until space \
             is freed"
        ),
        None => {
            format!(
                "the disk of {name} is full: the node cannot write its log or acknowledge writes until space is freed"
            )
        }
    };
    let volume = dir.map_or_else(
        || "df -h".to_owned(),
        |dir| format!("df -h {dir}; du -xhd1 \"$(df --output=target {dir} | tail -1)\" | sort -h | tail"),
    );
    finding("DISK_FULL", message)
        .with_node(name)
        .with_summary(
            format!("The disk of {name} is full"),
            "There is no space for the log, so the node cannot acknowledge writes. It resumes automatically once \
             space is freed. Never delete files in the data directory.",
        )
        .with_command(format!("Check disk usage on {name}:"), volume)
        .with_runbook(DISK_FULL)
}

/// Returns whether a name or address is safe in a command that an operator pastes into a shell. Both are untrusted:
/// anyone who can reach this node can supply them.
pub(super) fn is_shell_safe(text: &str) -> bool {
    let is_safe_char = |c: char| c.is_ascii_alphanumeric() || "-_.:[]%".contains(c);
    (1..=255).contains(&text.len()) && !text.starts_with('-') && text.chars().all(is_safe_char)
}

/// Returns notices about optional operator actions. Waiting nodes are omitted without a quorum, since they cannot be
/// added.
pub(crate) fn notices(view: &ClusterView, has_quorum: bool) -> Vec<v1::Reason> {
    let info = |code: &str, message: String| finding(code, message).level(level::INFO);
    // In BFT mode each operator's command is one approval.
    let run_on = |in_raft_mode| if view.bft.is_some() { "On a quorum of the members:" } else { in_raft_mode };
    let waiting = view.waiting.iter().filter(|_| has_quorum);
    let waiting = waiting.filter(|(name, addr)| is_shell_safe(name) && is_shell_safe(addr));
    let waiting = waiting.map(|(name, addr)| {
        let add = format!("maree-db-cli cluster add-node {addr}");
        let replace = format!("{add} --replace {name}");
        let waiting_notice = |text: String| info("NODE_WAITS", text).with_node(name);
        match view.member_named(name) {
            None => waiting_notice(format!("{name} is waiting to be added to this cluster: {add}"))
                .with_summary(
                    format!("{name} is waiting to be added"),
                    "It is running and has requested to join this cluster.",
                )
                .with_command(run_on("On any node:"), add),
            Some(member) if member.online => {
                let text = format!(
                    "a node at {addr} is waiting to be added, but a member is already named {name}: give the \
                     new node a different cluster.node_id"
                );
                waiting_notice(text.clone()).with_summary(format!("Two nodes are named {name}"), sentence(&text))
            }
            Some(member) if member.addr != *addr => {
                let text = format!(
                    "a node at {addr} is waiting to be added, but an offline member is already named {name}. If \
                     that member is permanently lost, run: {replace}. If it will return, give the new node a \
                     different cluster.node_id"
                );
                waiting_notice(text)
                    .with_summary(
                        format!("A node named {name} is waiting at a different address"),
                        format!(
                            "The member {name} is down. If it will return, give the new node a different \
                             cluster.node_id."
                        ),
                    )
                    .with_command(format!("Only if the member {name} is permanently lost:"), replace)
            }
            Some(_) => {
                waiting_notice(format!("{name} has an empty data directory and is waiting to rejoin: {replace}"))
                    .with_summary(
                        format!("{name} restarted without its data"),
                        "It is waiting to rejoin as its own replacement.",
                    )
                    .with_command(run_on("On any other node:"), replace)
            }
        }
    });
    let moved = view.moved.iter().map(|(name, addr)| {
        let text = format!(
            "member {name} is now running at {addr}, which is not the address that this node expects: add it to \
             cluster.peers on every node, and restart them one at a time. If it is a clone of {name}, stop it"
        );
        info("MEMBER_MOVED", text.clone())
            .with_node(name)
            .with_summary(format!("{name} is running at a different address"), sentence(&text))
            .with_runbook("docs/members.md")
    });
    let finalize = (view.can_finalize && has_quorum).then(|| {
        let command = "maree-db-cli cluster finalize";
        let nodes = if view.bft.is_some() { " on a quorum of them" } else { "" };
        let is_any_down = view.bft.is_none() && view.members.iter().any(|member| !member.online);
        let online = if is_any_down { "all are online and " } else { "" };
        let text = format!(
            "all members support a newer storage format. Once {online}you no longer need to downgrade, run{nodes}: \
             {command}"
        );
        info("UPGRADE_CAN_BE_FINISHED", text)
            .with_summary(
                "The upgrade can be finalized",
                "All members support a newer storage format. After you finalize \
                 the upgrade, they cannot be downgraded.",
            )
            .with_command(run_on("On any node:"), command)
            .with_runbook("docs/members.md")
    });
    waiting.chain(moved).chain(finalize).chain(blocked_upgrade(view).filter(|_| has_quorum)).collect()
}

/// Names the members that keep a BFT cluster at an older format level. A faulty one can do so from the start.
fn blocked_upgrade(view: &ClusterView) -> Option<v1::Reason> {
    let older = view.members.iter().filter(|member| member.known_level < Some(LEVEL));
    let names: Vec<&str> = older.map(|member| member.name.as_str()).collect();
    (view.bft.is_some() && view.level < LEVEL && !names.is_empty()).then(|| {
        let message = format!(
            "the cluster keeps the previous release's behaviour until this release is running on {}",
            names.join(", ")
        );
        finding("UPGRADE_INCOMPLETE", message.clone())
            .level(level::INFO)
            .with_summary("Not all members run this release", sentence(&message))
            .with_runbook("docs/bft.md")
    })
}

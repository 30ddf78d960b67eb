//! Derives the health verdict, its reasons and operator notices from consensusd's view of the cluster.

use super::Scene;
use super::explain::{Explain, finding, level};
use crate::text::{count, list, sentence};
use mareedb_api::v1;
use mareedb_api::values::{MemberStatus, Verdict};
use mareedb_ipc::wire::META_GROUP;
use mareedb_ipc::wire::lasting::command::LEVEL;
use mareedb_ipc::wire::lasting::hello::{NodeIdentity, Reason};
use mareedb_ipc::wire::peer::DownReason;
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
pub(crate) fn votes(view: &ClusterView, member: &MemberView) -> bool {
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
        let voters = view.members.iter().filter(|member| votes(view, member));
        let online = voters.clone().filter(|member| member.online);
        let (online, total) = (online.count(), voters.count());
        let quorum = view.bft.as_ref().map_or(total / 2 + 1, |bft| bft.quorum);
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
pub(crate) fn verdict(scene: &Scene<'_>, view: &ClusterView) -> (Verdict, Vec<v1::Reason>) {
    let mut reasons: Vec<v1::Reason> = view.refused.iter().map(|why| refused(scene, &view.me, why)).collect();
    if let Some(forming) = &view.forming {
        // A rejected node may be waiting for something other than its peers.
        if view.refused.is_none() {
            let awaited: Vec<&str> = forming.awaited.iter().map(String::as_str).collect();
            let headline = match awaited.as_slice() {
                [] => "The nodes have not formed a cluster yet".to_owned(),
                [one] => format!("{one} has not responded yet"),
                some => format!("{} have not responded yet", list(some)),
            };
            let mut forms = finding("FORMING", &forming.message).says(headline, sentence(&forming.message));
            let refusing = scene.unreachable.iter().find(|(_, why)| **why == DownReason::Tls);
            if let Some((addr, _)) = refusing {
                reasons.push(super::security::tls_fails("TLS_FAILS", &view.me.name, addr));
            } else if !awaited.is_empty() {
                forms = forms.run("On each missing node:", "systemctl start mareedb");
            }
            reasons.push(forms);
        }
        return (Verdict::Forming, reasons);
    }
    // The rejection is this node's real problem, so do not add a finding about the quorum.
    if view.refused.is_some() && view.members.is_empty() {
        return (Verdict::NoQuorum, reasons);
    }
    let voters = Voters::of(view);
    let halted = match &view.bft {
        Some(bft) => (!bft.has_quorum).then(|| super::bft::no_quorum(view, bft)),
        None => no_leadership(scene, view, &voters),
    };
    if let Some(why) = halted {
        let lacks_voters = why.code == "NO_QUORUM";
        reasons.push(why);
        reasons.extend(view.members.iter().filter_map(|member| super::bft::problem(view, member)));
        if lacks_voters || view.bft.is_some() {
            // The remedy is to start the offline nodes. List those on reachable hosts first, as they are the quickest
            // to start.
            let offline = view.members.iter().filter(|member| !member.online);
            let mut offline: Vec<&MemberView> = offline.collect();
            offline.sort_by_key(|member| scene.down_reason(&member.addr) != Some(DownReason::Refused));
            reasons.extend(offline.iter().map(|member| down(scene, view, member)));
        }
        return (Verdict::NoQuorum, reasons);
    }
    reasons.extend(scene.is_restoring.then(restoring));
    let joined = view.members.iter().filter(|member| !member.joining);
    reasons.extend(joined.flat_map(|member| problems(scene, view, member)));
    // Writes block until a new cluster's chain has started. A client that waits for "healthy" must find the node ready.
    let is_starting = !view.ready && !view.lacks_data && view.quarantine.is_none();
    if !reasons.is_empty() {
        (Verdict::Degraded, reasons)
    } else if is_starting {
        (Verdict::NoQuorum, vec![starting()])
    } else {
        (Verdict::Healthy, reasons)
    }
}

fn restoring() -> v1::Reason {
    let means = "Other key-value requests fail with NOT_READY until the restore completes.";
    finding("RESTORING", "a restore is in progress or was interrupted")
        .level(level::BAD)
        .says("A restore is in progress", means)
        .run("If it was interrupted, resume it with the same file:", "maree-db-cli restore FILE")
        .see("docs/backup.md")
}

fn starting() -> v1::Reason {
    let what = "the replicas of this node are starting";
    finding("STARTING", what)
        .level(level::BAD)
        .says("This node is starting", "It is loading its data. Try another node in the meantime.")
}

/// Builds a finding from consensusd's reason why this node cannot participate in a cluster.
fn refused(scene: &Scene<'_>, me: &NodeIdentity, why: &Reason) -> v1::Reason {
    let (headline, page) = match why.code.as_str() {
        "NAME_TAKEN" => ("Two nodes have the same name", ""),
        "NAME_CHANGED" => ("The data directory belongs to a node with a different name", ""),
        "EMPTY_DIRECTORY" => ("This member restarted without its data", LOST_NODE),
        "WAITING_FOR_ADD_NODE" => ("This node is waiting to be added", "docs/members.md"),
        "REMOVED" => ("This node was removed from its cluster", "docs/members.md"),
        "RECOVERED" => ("The cluster was recovered without this node", LOST_MAJORITY),
        "SINGLE_NODE_CLUSTER" => ("This node previously ran as a single-node cluster", "docs/members.md"),
        "FOREIGN_CLUSTER" => ("The other nodes turned this node away", LOST_NODE),
        "DUPLICATE_INCARNATION" => ("Two nodes are running on copies of the same data directory", LOST_NODE),
        "MODE_CHANGED" => ("The data directory was created in a different consensus mode", "docs/bft.md"),
        "MODE_DIFFERS" => ("The nodes use different consensus modes", "docs/bft.md"),
        "RECORD_DAMAGED" => ("A record in the data directory cannot be read", LOST_NODE),
        "MEMBER_MOVED" => ("This node is not at the address that its peers expect", "docs/members.md"),
        _ => ("This node is not part of a cluster", ""),
    };
    let found = finding(&why.code, &why.message).level(level::BAD).says(headline, sentence(&why.message)).see(page);
    if why.code == "WAITING_FOR_ADD_NODE" {
        let add = format!("maree-db-cli cluster add-node {}", me.addr);
        let place = if scene.is_bft { "On a quorum of the members:" } else { "On any member:" };
        return found.run(place, add);
    }
    found
}

/// Returns a finding if any partition has too few online voters for a quorum.
fn partition_without_quorum(view: &ClusterView) -> Option<v1::Reason> {
    let mut lost = view.partitions().iter().filter(|group| {
        let (online, quorum) = crate::view::able_voters(view, group, |member| member.online);
        group.partition.is_some() && group.leader.is_none() && online < quorum
    });
    let (first, more) = (lost.next()?.id.0, lost.count());
    let which = if more == 0 { format!("partition {first}") } else { format!("partition {first} and {more} more") };
    let means = "The affected keys cannot be read or written. Other partitions remain available. No acknowledged writes are lost.";
    let found = finding("NO_QUORUM", format!("too few voters of {which} are online: start the nodes that are down"))
        .level(level::BAD);
    Some(
        found
            .says(format!("Too few replicas of {which} are online"), means)
            .run("Check which nodes hold the replicas:", "maree-db-cli partition list")
            .see(LOST_MAJORITY),
    )
}

/// Returns a finding if the cluster has no quorum or a group has no leader.
fn no_leadership(scene: &Scene<'_>, view: &ClusterView, voters: &Voters) -> Option<v1::Reason> {
    let (online, total, quorum) = (voters.online, voters.total, voters.quorum());
    let leaderless: Vec<String> = view
        .groups
        .iter()
        .filter(|group| group.leader.is_none() || !group.quorum_ok)
        .map(|group| group.id.to_string())
        .collect();
    let meta = view.group(META_GROUP);
    let meta_leader = meta.and_then(|meta| meta.leader);
    if view.members.is_empty() || meta.is_none() {
        Some(starting())
    } else if let Some(found) = meta_leader.and_then(|_| partition_without_quorum(view)) {
        Some(found)
    } else if online < quorum {
        let what = format!(
            "{online} of {total} voters are online, {quorum} are needed: start the others. Only if the majority is permanently lost, run maree-db-server recover (docs/runbooks/lost-majority.md)"
        );
        let missing = quorum - online;
        let means = format!(
            "Each write needs {quorum} of {total} voters, but the cluster has {online} online. No acknowledged writes are lost. Do not empty a data directory or start a node from an older copy, because that can lose acknowledged writes."
        );
        let found = finding("NO_QUORUM", what)
            .level(level::BAD)
            .says(format!("{} missing for a quorum", are(missing)), means)
            .run(
                "Stale reads still work on this node:",
                format!("maree-db-cli --endpoint {} get KEY --stale", view.me.addr),
            )
            .see(LOST_MAJORITY);
        // This node may be the only one that is isolated.
        let others = view.members.iter().filter(|member| !member.online);
        let others = others.filter(|member| {
            let is_refused = scene.down_reason(&member.addr) == Some(DownReason::Refused);
            !member.rest_addr.is_empty() && !is_refused
        });
        let others = others.take(2);
        Some(others.fold(found, |found, other| {
            let page = format!("{}://{}/cluster", if scene.requires_tls { "https" } else { "http" }, other.rest_addr);
            found.open(format!("Open the console on {}, if you can reach it:", other.name), page)
        }))
    } else if meta_leader.is_none() || !leaderless.is_empty() {
        let what = format!("no leader for {}", leaderless.join(", "));
        if let Some((other, leader)) = scene.led_elsewhere(view) {
            let page = format!("{}://{}/cluster", if scene.requires_tls { "https" } else { "http" }, other.rest_addr);
            return Some(
                finding("NO_LEADER", what)
                    .level(level::BAD)
                    .on(&view.me.name)
                    .says(
                        format!("{} cannot reach the leader, {}", view.me.name, leader.name),
                        format!(
                            "The network between the two is down. Reads and writes still work on {}, which can reach the leader.",
                            other.name
                        ),
                    )
                    .open(format!("Open the console on {}:", other.name), page)
                    .run(
                        format!("Check the network and firewall on {}:", view.me.name),
                        format!("ping -c 3 {}; nft list ruleset", host(&leader.addr)),
                    )
                    .see(NO_LEADER),
            );
        }
        Some(
            finding("NO_LEADER", what)
                .level(level::BAD)
                .says(
                    "No leader has been elected yet",
                    "An election takes less than a second when a majority is online. If this persists, the nodes cannot reach each other.",
                )
                .run("Review recent leader elections:", "maree-db-cli cluster elections")
                .see(NO_LEADER),
        )
    } else {
        None
    }
}

/// Formats a node count with its verb, such as `1 node is` or `2 nodes are`.
fn are(missing: usize) -> String {
    let is = if missing == 1 { "is" } else { "are" };
    format!("{} {is}", count(missing, "node"))
}

/// Returns the finding for an offline member.
fn down(scene: &Scene<'_>, view: &ClusterView, member: &MemberView) -> v1::Reason {
    let (name, host) = (&member.name, host(&member.addr));
    if scene.down_reason(&member.addr) == Some(DownReason::Tls) {
        return super::security::tls_fails("MEMBER_DOWN", &view.me.name, name).on(name);
    }
    if let Some(third) = scene.between(view, member) {
        return link_cut(&view.me.name, name, &third.name, host);
    }
    let found = finding("MEMBER_DOWN", format!("{name} is down")).on(name);
    if scene.down_reason(&member.addr) == Some(DownReason::Refused) {
        return found
            .says(
                format!("Maree-DB is not running on {name}"),
                format!(
                    "The host is reachable but refuses connections. Once started, {name} catches up automatically."
                ),
            )
            .run(format!("Check why it stopped on {name}:"), "systemctl status mareedb; journalctl -u mareedb -n 50")
            .run(format!("Start it on {name}:"), "systemctl start mareedb")
            .see(LOST_NODE);
    }
    found
        .says(
            format!("{name} is unreachable"),
            format!("There is no response from {}: the host or the network is down.", member.addr),
        )
        .run("Check whether the host is reachable:", format!("ping -c 3 {host}"))
        .run(format!("If it is, run on {name}:"), "systemctl status mareedb; ip -br addr")
        .see(LOST_NODE)
}

/// Returns the finding for two nodes that cannot reach each other although a third node reaches both.
pub(super) fn link_cut(one: &str, other: &str, between: &str, host: &str) -> v1::Reason {
    let what =
        format!("{one} and {other} cannot reach each other, but {between} can reach both: the network between them is down");
    finding("LINK_CUT", what)
        .on(other)
        .says(
            format!("{one} and {other} cannot reach each other"),
            format!("{between} can reach both, so the network between the two is down or a firewall is blocking a port. The cluster remains available through the other nodes."),
        )
        .run(format!("Check the network and firewall on {one}:"), format!("ping -c 3 {host}; nft list ruleset"))
        .see(LOST_NODE)
}

/// Returns the host part of `host:port`.
pub(super) fn host(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// Returns the finding for a lagging member. Unless it cannot reach the leader, the usual cause is a slow disk.
fn behind(scene: &Scene<'_>, view: &ClusterView, member: &MemberView, status: MemberStatus) -> v1::Reason {
    let name = &member.name;
    let leader = view.groups.iter().find_map(|group| group.leader);
    let leader = leader.and_then(|leader| view.member(leader));
    if let Some(leader) = leader
        && scene.is_cut_from(member, leader)
    {
        return link_cut(name, &leader.name, &view.me.name, host(&leader.addr));
    }
    finding("MEMBER_BEHIND", format!("{name} is {status}"))
        .on(name)
        .says(
            format!("{name} is lagging"),
            "Its replication lag exceeds 5 s. Writes are not delayed as long as a quorum keeps up.",
        )
        .run(format!("Check disk activity on {name}:"), "iostat -x 1 3; dmesg | tail -20")
        .run("Check the node's status:", format!("maree-db-cli --endpoint {} node status", member.addr))
        .see(COPY_BEHIND)
}

/// Returns a member's problems that degrade the cluster.
fn problems(scene: &Scene<'_>, view: &ClusterView, member: &MemberView) -> Vec<v1::Reason> {
    let name = &member.name;
    let mut problems = match member_status(member) {
        MemberStatus::Ok | MemberStatus::Syncing | MemberStatus::Draining => Vec::new(),
        MemberStatus::Down => vec![down(scene, view, member)],
        other => vec![behind(scene, view, member, other)],
    };
    problems.extend(super::bft::problem(view, member));
    if member.online && member.disk_stalled {
        problems.push(
            finding(
                "DISK_STALL",
                format!(
                    "the disk of {name} has not completed a write within storage.stall_limit_ms, or its storaged is unavailable: the node cannot acknowledge writes or be leader until it recovers"
                ),
            )
            .on(name)
            .says(
                format!("The disk of {name} is stalled"),
                "No write has completed within storage.stall_limit_ms, or storaged is unavailable. The node cannot acknowledge writes or be leader until it recovers.",
            )
            .run(format!("Check the disk on {name}:"), "dmesg | tail -30; iostat -x 1 3; df -h")
            .run(
                "Check the node's status:",
                format!("maree-db-cli --endpoint {} node status", member.addr),
            )
            .see(DISK_FAULT),
        );
    }
    if member.online && member.clock_ahead {
        problems.push(
            finding(
                "CLOCK_AHEAD",
                format!(
                    "the clock of {name} is ahead of the majority by more than cluster.max_clock_offset_ms: the node cannot be leader until its clock is corrected"
                ),
            )
            .on(name)
            .says(
                format!("The clock of {name} is ahead"),
                "It is ahead of the majority by more than cluster.max_clock_offset_ms. The node cannot be leader until its clock is corrected.",
            )
            .run(format!("Check time synchronisation on {name}:"), "timedatectl; chronyc tracking")
            .see("docs/runbooks/clock.md"),
        );
    }
    if let Some(ms) = member.slow_round_trip_ms.filter(|_| member.online) {
        let what = slow_link(name, ms);
        problems.push(finding("SLOW_LINK", &what).on(name).says(format!("The network link to {name} is slow"), sentence(&what)));
    }
    problems
}

/// Returns a message that recommends election timeouts for the given round-trip time. Two heartbeats are sent per
/// minimum election timeout, and a round trip may take at most four fifths of the heartbeat interval.
pub(crate) fn slow_link(name: &str, round_trip_ms: u64) -> String {
    let shortest = round_trip_ms.saturating_mul(5).div_ceil(2).div_ceil(100) * 100;
    let longest = shortest.saturating_mul(2);
    format!(
        "a round trip to {name} takes {round_trip_ms} ms, which is too long for the election timeouts and may cause repeated leader elections. Set cluster.election_timeout_min_ms = {shortest}, cluster.election_timeout_max_ms = {longest} and cluster.heartbeat_ms = 0 on all nodes"
    )
}

/// Returns the finding for a node that has no disk space left for its log. `dir` is its data directory, if known.
pub(crate) fn disk_full(name: &str, dir: Option<&str>) -> v1::Reason {
    let what = match dir {
        Some(dir) => format!(
            "the disk of {name} is full: the node cannot write its log in {dir} or acknowledge writes until space is freed"
        ),
        None => {
            format!("the disk of {name} is full: the node cannot write its log or acknowledge writes until space is freed")
        }
    };
    let volume = dir.map_or_else(
        || "df -h".to_owned(),
        |dir| format!("df -h {dir}; du -xhd1 \"$(df --output=target {dir} | tail -1)\" | sort -h | tail"),
    );
    finding("DISK_FULL", what)
        .on(name)
        .says(
            format!("The disk of {name} is full"),
            "There is no space for the log, so the node cannot acknowledge writes. It resumes automatically once space is freed. Never delete files in the data directory.",
        )
        .run(format!("Check disk usage on {name}:"), volume)
        .see(DISK_FULL)
}

/// Returns whether a name or address is safe in a command that an operator pastes into a shell. Both are untrusted:
/// anyone who can reach this node can supply them.
pub(super) fn is_plain(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:[]%".contains(c);
    (1..=255).contains(&text.len()) && !text.starts_with('-') && text.chars().all(is_plain)
}

/// Returns notices about optional operator actions. Waiting nodes are omitted without a quorum, since they cannot be
/// added.
pub(crate) fn notices(view: &ClusterView, has_quorum: bool) -> Vec<v1::Reason> {
    let info = |code: &str, message: String| finding(code, message).level(level::INFO);
    // In BFT mode each operator's command is one approval.
    let place = |in_raft_mode| if view.bft.is_some() { "On a quorum of the members:" } else { in_raft_mode };
    let waiting = view.waiting.iter().filter(|_| has_quorum);
    let waiting = waiting.filter(|(name, addr)| is_plain(name) && is_plain(addr));
    let waiting = waiting.map(|(name, addr)| {
        let add = format!("maree-db-cli cluster add-node {addr}");
        let replace = format!("{add} --replace {name}");
        let waits = |what: String| info("NODE_WAITS", what).on(name);
        match view.member_named(name) {
            None => waits(format!("{name} is waiting to be added to this cluster: {add}"))
                .says(format!("{name} is waiting to be added"), "It is running and has requested to join this cluster.")
                .run(place("On any node:"), add),
            Some(member) if member.online => {
                let what = format!("a node at {addr} is waiting to be added, but a member is already named {name}: give the new node a different cluster.node_id");
                waits(what.clone()).says(format!("Two nodes are named {name}"), sentence(&what))
            }
            Some(member) if member.addr != *addr => {
                let what = format!("a node at {addr} is waiting to be added, but an offline member is already named {name}. If that member is permanently lost, run: {replace}. If it will return, give the new node a different cluster.node_id");
                waits(what)
                    .says(
                        format!("A node named {name} is waiting at a different address"),
                        format!("The member {name} is down. If it will return, give the new node a different cluster.node_id."),
                    )
                    .run(format!("Only if the member {name} is permanently lost:"), replace)
            }
            Some(_) => waits(format!("{name} has an empty data directory and is waiting to rejoin: {replace}"))
                .says(format!("{name} restarted without its data"), "It is waiting to rejoin as its own replacement.")
                .run(place("On any other node:"), replace),
        }
    });
    let moved = view.moved.iter().map(|(name, addr)| {
        let what = format!(
            "member {name} is now running at {addr}, which is not the address that this node expects: add it to cluster.peers on every node, and restart them one at a time. If it is a clone of {name}, stop it"
        );
        info("MEMBER_MOVED", what.clone())
            .on(name)
            .says(format!("{name} is running at a different address"), sentence(&what))
            .see("docs/members.md")
    });
    let finalize = (view.can_finalize && has_quorum).then(|| {
        let command = "maree-db-cli cluster finalize";
        let nodes = if view.bft.is_some() { " on a quorum of them" } else { "" };
        let what = format!(
            "all members support a newer storage format. Once you no longer need to downgrade, run{nodes}: {command}"
        );
        info("UPGRADE_CAN_BE_FINISHED", what)
            .says(
                "The upgrade can be finalised",
                "All members support a newer storage format. After you finalise the upgrade, they cannot be downgraded.",
            )
            .run(place("On any node:"), command)
            .see("docs/members.md")
    });
    waiting.chain(moved).chain(finalize).chain(blocked_upgrade(view).filter(|_| has_quorum)).collect()
}

/// Names the members that keep a BFT cluster at an older format level. A faulty one can do so from the start.
fn blocked_upgrade(view: &ClusterView) -> Option<v1::Reason> {
    let older = view.members.iter().filter(|member| member.known_level < Some(LEVEL));
    let names: Vec<&str> = older.map(|member| member.name.as_str()).collect();
    (view.bft.is_some() && view.level < LEVEL && !names.is_empty()).then(|| {
        let what = format!("the cluster keeps the previous release's behaviour until this release is running on {}", names.join(", "));
        finding("UPGRADE_INCOMPLETE", what.clone())
            .level(level::INFO)
            .says("Not all members run this release", sentence(&what))
            .see("docs/bft.md")
    })
}

//! What is wrong with a cluster, and what an operator may want to do, by the view of consensusd.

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

/// A member is shown as lagging beyond this lag.
pub(crate) const LAGGING_MS: u64 = 5_000;

const LOST_NODE: &str = "docs/runbooks/lost-node.md";
const LOST_MAJORITY: &str = "docs/runbooks/lost-majority.md";
pub(super) const DISK_FAULT: &str = "docs/runbooks/disk-fault.md";
const DISK_FULL: &str = "docs/runbooks/disk-full.md";
const COPY_BEHIND: &str = "docs/runbooks/copy-behind.md";
const NO_LEADER: &str = "docs/runbooks/no-leader.md";

/// Whether a member votes. Before the groups run, all members count as voters.
pub(crate) fn votes(view: &ClusterView, member: &MemberView) -> bool {
    member.voter || !view.members.iter().any(|member| member.voter)
}

/// Numbers of voting members.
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

/// The cluster's health, and the reasons if it is not healthy.
pub(crate) fn verdict(scene: &Scene<'_>, view: &ClusterView) -> (Verdict, Vec<v1::Reason>) {
    let mut reasons: Vec<v1::Reason> = view.refused.iter().map(|why| refused(scene, &view.me, why)).collect();
    if let Some(forming) = &view.forming {
        // It may wait for something else than others.
        if view.refused.is_none() {
            let awaited: Vec<&str> = forming.awaited.iter().map(String::as_str).collect();
            let headline = match awaited.as_slice() {
                [] => "The nodes have not agreed on a cluster yet".to_owned(),
                [one] => format!("{one} has not answered yet"),
                some => format!("{} have not answered yet", list(some)),
            };
            let mut forms = finding("FORMING", &forming.message).says(headline, sentence(&forming.message));
            let refusing = scene.unreachable.iter().find(|(_, why)| **why == DownReason::Tls);
            if let Some((addr, _)) = refusing {
                reasons.push(super::security::tls_fails("TLS_FAILS", &view.me.name, addr));
            } else if !awaited.is_empty() {
                forms = forms.run("On each of them:", "systemctl start mareedb");
            }
            reasons.push(forms);
        }
        return (Verdict::Forming, reasons);
    }
    // A node that was turned away lacks no quorum.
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
            // The way out is to start them, which is quickest where the machine answers.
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
    // Writes wait until the chain of a new cluster has begun. Who waits for "healthy" must find the node ready.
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
    let means = "Other requests for keys get NOT_READY until it is whole.";
    finding("RESTORING", "a restore is under way, or was broken off")
        .level(level::BAD)
        .says("A restore is under way", means)
        .run("If it was broken off, go on with the same file:", "maree-db-cli restore FILE")
        .see("docs/backup.md")
}

fn starting() -> v1::Reason {
    let what = "the replicas of this node are starting";
    finding("STARTING", what)
        .level(level::BAD)
        .says("This node is starting", "It reads its data. Another node may serve meanwhile.")
}

/// Why this node takes part in no cluster, as consensusd says it.
fn refused(scene: &Scene<'_>, me: &NodeIdentity, why: &Reason) -> v1::Reason {
    let (headline, page) = match why.code.as_str() {
        "NAME_TAKEN" => ("Two nodes have one name", ""),
        "NAME_CHANGED" => ("The data directory belongs to a node of another name", ""),
        "EMPTY_DIRECTORY" => ("This member came back without its data", LOST_NODE),
        "WAITING_FOR_ADD_NODE" => ("This node waits to be added", "docs/members.md"),
        "REMOVED" => ("This node was removed from its cluster", "docs/members.md"),
        "RECOVERED" => ("The cluster was recovered without this node", LOST_MAJORITY),
        "SINGLE_NODE_CLUSTER" => ("This node was tried alone", "docs/members.md"),
        "FOREIGN_CLUSTER" => ("The others turned this node away", LOST_NODE),
        "DUPLICATE_INCARNATION" => ("Two nodes run on copies of one data directory", LOST_NODE),
        "MODE_CHANGED" => ("The data directory is of the other mode", "docs/bft.md"),
        "MODE_DIFFERS" => ("The nodes are not all in one mode", "docs/bft.md"),
        "RECORD_DAMAGED" => ("A record of the data directory cannot be read", LOST_NODE),
        "MEMBER_MOVED" => ("This node runs where the others do not look for it", "docs/members.md"),
        _ => ("This node takes part in no cluster", ""),
    };
    let found = finding(&why.code, &why.message).level(level::BAD).says(headline, sentence(&why.message)).see(page);
    if why.code == "WAITING_FOR_ADD_NODE" {
        let add = format!("maree-db-cli cluster add-node {}", me.addr);
        let place = if scene.is_bft { "On a quorum of the members:" } else { "On any member:" };
        return found.run(place, add);
    }
    found
}

/// The finding for partitions of whose voters too few are online.
fn partition_without_quorum(view: &ClusterView) -> Option<v1::Reason> {
    let mut lost = view.partitions().iter().filter(|group| {
        let (online, quorum) = crate::view::able_voters(view, group, |member| member.online);
        group.partition.is_some() && group.leader.is_none() && online < quorum
    });
    let (first, more) = (lost.next()?.id.0, lost.count());
    let which = if more == 0 { format!("partition {first}") } else { format!("partition {first} and {more} more") };
    let means = "Their keys can be neither read nor written; those of other partitions can. No acknowledged write is lost meanwhile.";
    let found = finding("NO_QUORUM", format!("too few voters of {which} are online: start the nodes that are down"))
        .level(level::BAD);
    Some(
        found
            .says(format!("Too few copies of {which} are online"), means)
            .run("See which nodes have them:", "maree-db-cli partition list")
            .see(LOST_MAJORITY),
    )
}

/// Why there is no quorum or leader.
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
            "{online} of {total} voters are online, {quorum} are needed: start the others. Only if too few can ever come back: maree-db-server recover \
             (docs/runbooks/lost-majority.md)"
        );
        let missing = quorum - online;
        let means = format!(
            "{quorum} of {total} must agree on each write, and {online} can. No acknowledged write is lost meanwhile. Do not empty a data directory, and do not \
             start a node on an older copy: acknowledged writes can be lost by that."
        );
        let found = finding("NO_QUORUM", what)
            .level(level::BAD)
            .says(format!("{} too few online", are(missing)), means)
            .run(
                "Reads that may be old work on this node all the same:",
                format!("maree-db-cli --endpoint {} get KEY --stale", view.me.addr),
            )
            .see(LOST_MAJORITY);
        // Perhaps only this node is cut off.
        let others = view.members.iter().filter(|member| !member.online);
        let others = others.filter(|member| {
            let is_refused = scene.down_reason(&member.addr) == Some(DownReason::Refused);
            !member.rest_addr.is_empty() && !is_refused
        });
        let others = others.take(2);
        Some(others.fold(found, |found, other| {
            let page = format!("{}://{}/cluster", if scene.requires_tls { "https" } else { "http" }, other.rest_addr);
            found.open(format!("See it from {}, if that answers you:", other.name), page)
        }))
    } else if meta_leader.is_none() || !leaderless.is_empty() {
        let what = format!("no leader of {}", leaderless.join(", "));
        if let Some((other, leader)) = scene.led_elsewhere(view) {
            let page = format!("{}://{}/cluster", if scene.requires_tls { "https" } else { "http" }, other.rest_addr);
            return Some(
                finding("NO_LEADER", what)
                    .level(level::BAD)
                    .on(&view.me.name)
                    .says(
                        format!("{} does not hear {}, which leads", view.me.name, leader.name),
                        format!(
                            "{} hears it: reads and writes work there. The network between the two is cut.",
                            other.name
                        ),
                    )
                    .open(format!("See it from {}:", other.name), page)
                    .run(
                        format!("See what is between them, on {}:", view.me.name),
                        format!("ping -c 3 {}; nft list ruleset", host(&leader.addr)),
                    )
                    .see(NO_LEADER),
            );
        }
        Some(
            finding("NO_LEADER", what)
                .level(level::BAD)
                .says(
                    "No leader is elected yet",
                    "An election takes less than a second while most nodes are online. If this stays, they do not hear each other.",
                )
                .run("See who was elected, and why:", "maree-db-cli cluster elections")
                .see(NO_LEADER),
        )
    } else {
        None
    }
}

/// How many nodes are missing.
fn are(missing: usize) -> String {
    let is = if missing == 1 { "is" } else { "are" };
    format!("{} {is}", count(missing, "node"))
}

/// A member that is down.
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
                format!("Maree-DB does not run on {name}"),
                format!(
                    "Its machine answers and refuses connections. Once it is started, {name} catches up by itself."
                ),
            )
            .run(format!("See why it ended, on {name}:"), "systemctl status mareedb; journalctl -u mareedb -n 50")
            .run(format!("Start it again, on {name}:"), "systemctl start mareedb")
            .see(LOST_NODE);
    }
    found
        .says(
            format!("{name} is silent"),
            format!("Nothing answers at {}: its machine is off, or the network to it is cut.", member.addr),
        )
        .run("See whether its machine answers:", format!("ping -c 3 {host}"))
        .run(format!("If it does, on {name}:"), "systemctl status mareedb; ip -br addr")
        .see(LOST_NODE)
}

/// Two nodes do not hear each other, and another one hears both.
pub(super) fn link_cut(one: &str, other: &str, between: &str, host: &str) -> v1::Reason {
    let what =
        format!("{one} and {other} do not hear each other, and {between} hears both: the network between them is cut");
    finding("LINK_CUT", what)
        .on(other)
        .says(
            format!("{one} and {other} do not hear each other"),
            format!("{between} hears both: the network between the two is cut, or a firewall closes a port. The cluster works through the others."),
        )
        .run(format!("See what is between them, on {one}:"), format!("ping -c 3 {host}; nft list ruleset"))
        .see(LOST_NODE)
}

/// The host of `host:port`.
pub(super) fn host(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// A member lacks writes. Mostly its disk is slow, unless it does not hear the leader.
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
            format!("{name} is behind"),
            "It lacks writes that are older than 5 s. Writes do not wait for it while enough others keep up.",
        )
        .run(format!("See what keeps its disk busy, on {name}:"), "iostat -x 1 3; dmesg | tail -20")
        .run("See what the node says of itself:", format!("maree-db-cli --endpoint {} node status", member.addr))
        .see(COPY_BEHIND)
}

/// What degrades the cluster.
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
                    "the disk of {name} has not completed a write for longer than storage.stall_limit_ms, or its storaged does not serve: \
                     it acknowledges and leads nothing until it does"
                ),
            )
            .on(name)
            .says(
                format!("The disk of {name} stands still"),
                "It has completed no write for longer than storage.stall_limit_ms, or its storaged does not serve. The node acknowledges and leads nothing until it does.",
            )
            .run(format!("Look at the disk, on {name}:"), "dmesg | tail -30; iostat -x 1 3; df -h")
            .run(
                "See what the node says of itself:",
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
                    "the clock of {name} is ahead of a majority's by more than cluster.max_clock_offset_ms: it leads nothing until it is set right"
                ),
            )
            .on(name)
            .says(
                format!("The clock of {name} is ahead"),
                "It differs from a majority's by more than cluster.max_clock_offset_ms. The node leads nothing until it is set right.",
            )
            .run(format!("See whether a time service runs, on {name}:"), "timedatectl; chronyc tracking")
            .see("docs/runbooks/clock.md"),
        );
    }
    if let Some(ms) = member.slow_round_trip_ms.filter(|_| member.online) {
        let what = slow_link(name, ms);
        problems.push(finding("SLOW_LINK", &what).on(name).says(format!("The way to {name} is slow"), sentence(&what)));
    }
    problems
}

/// The settings for a round trip of so many milliseconds: heartbeats come twice in the shortest election timeout, and the answer to one
/// takes four fifths of the time between them at most.
pub(crate) fn slow_link(name: &str, round_trip_ms: u64) -> String {
    let shortest = round_trip_ms.saturating_mul(5).div_ceil(2).div_ceil(100) * 100;
    let longest = shortest.saturating_mul(2);
    format!(
        "a round trip to {name} takes {round_trip_ms} ms, too long for these election timeouts: leaders may change again and again. Set on \
         all nodes cluster.election_timeout_min_ms = {shortest}, cluster.election_timeout_max_ms = {longest} and cluster.heartbeat_ms = 0"
    )
}

/// The log has no room on a node's disk. `dir`: its data directory, if that is known here.
pub(crate) fn disk_full(name: &str, dir: Option<&str>) -> v1::Reason {
    let what = match dir {
        Some(dir) => format!(
            "the disk of {name} is full, there is no room for its log in {dir}: it acknowledges nothing until there is"
        ),
        None => {
            format!("the disk of {name} is full, there is no room for its log: it acknowledges nothing until there is")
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
            "There is no room for its log. The node acknowledges nothing until there is, and goes on by itself then. Never delete files in the data directory.",
        )
        .run(format!("See what takes the room, on {name}:"), volume)
        .see(DISK_FULL)
}

/// Whether a name or an address may stand in a command that somebody copies to a shell. Anybody who reaches this node can make up one.
pub(super) fn is_plain(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:[]%".contains(c);
    (1..=255).contains(&text.len()) && !text.starts_with('-') && text.chars().all(is_plain)
}

/// What an operator may want to do. Without a quorum no node can be added.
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
            None => waits(format!("{name} waits to be added to this cluster: {add}"))
                .says(format!("{name} waits to be added"), "It runs, and has asked for this cluster.")
                .run(place("On any node:"), add),
            Some(member) if member.online => {
                let what = format!("a node at {addr} waits to be added, and is called {name} like a member: give it another cluster.node_id");
                waits(what.clone()).says(format!("Two nodes are called {name}"), sentence(&what))
            }
            Some(member) if member.addr != *addr => {
                let what = format!("a node at {addr} waits to be added, and is called {name} like a member that is down. If that one is lost: {replace}. If it comes back, give the other one another cluster.node_id");
                waits(what)
                    .says(
                        format!("A node called {name} waits at another address"),
                        format!("The member {name} is down. If that one comes back, give the other one another cluster.node_id."),
                    )
                    .run(format!("Only if the member {name} is lost for good:"), replace)
            }
            Some(_) => waits(format!("{name} waits with an empty directory, to take its own place: {replace}"))
                .says(format!("{name} came back without its data"), "It waits to take its own place.")
                .run(place("On any other node:"), replace),
        }
    });
    let moved = view.moved.iter().map(|(name, addr)| {
        let what = format!(
            "{name} runs at {addr} now, where this node does not look for it: put that into cluster.peers of each, and restart them one by one. If it is a copy \
             of {name}, stop it"
        );
        info("MEMBER_MOVED", what.clone())
            .on(name)
            .says(format!("{name} runs at another address"), sentence(&what))
            .see("docs/members.md")
    });
    let finalize = (view.can_finalize && has_quorum).then(|| {
        let command = "maree-db-cli cluster finalize";
        let nodes = if view.bft.is_some() { "run on a quorum of them: " } else { "" };
        let what = format!(
            "all members run a release that can store more than the last one: when none of them is to go back, {nodes}{command}"
        );
        info("UPGRADE_CAN_BE_FINISHED", what)
            .says(
                "The upgrade can be finished",
                "All members run a release that can store more than the last one. After this none of them can go back.",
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
        let what = format!("the cluster works as in the previous release until this one runs on {}", names.join(", "));
        finding("UPGRADE_INCOMPLETE", what.clone())
            .level(level::INFO)
            .says("Not all members run this release", sentence(&what))
            .see("docs/bft.md")
    })
}

//! Summarises the cluster's health in a headline and reports how many more node failures it can tolerate.

use super::explain::level;
use super::findings::{Voters, is_voter};
use super::stalls::GROUP_STALLED;
use super::{CHAIN_MISMATCH, DATA_COPIED, Diagnosis, DiagnosticInput, quorum};
use crate::text::{count, duration, list};
use crate::view::lacks_majority;
use mareedb_api::v1;
use mareedb_api::values::Verdict;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::view::{ClusterView, MemberView};

/// The health summary at the top of the console.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Headline {
    /// One of the constants in [`level`], `ok` or `unknown`.
    pub(crate) level: &'static str,
    pub(crate) title: String,
    pub(crate) text: String,
    /// Whether this node knows enough about its peers to show details.
    pub(crate) has_details: bool,
}

const OK: &str = "ok";
const UNKNOWN: &str = "unknown";

impl Headline {
    fn new(level: &'static str, title: impl Into<String>, text: impl Into<String>) -> Headline {
        Headline { level, title: title.into(), text: text.into(), has_details: true }
    }

    fn without_details(self) -> Headline {
        Headline { has_details: false, ..self }
    }
}

/// Returns the headline shown until consensusd has reported the cluster's state.
pub(crate) fn starting() -> Headline {
    let text = "consensusd has not reported the cluster's state yet. Try another node in the meantime.";
    Headline::new(UNKNOWN, "This node is starting", text).without_details()
}

/// Summarises the verdict and its impact on reads and writes.
pub(crate) fn headline(input: &DiagnosticInput<'_>, view: &ClusterView, diagnosis: &Diagnosis) -> Headline {
    let first = diagnosis.reasons.first();
    let has = |code: &str| diagnosis.reasons.iter().any(|reason| reason.code == code);
    let from_first_reason =
        |level| Headline::new(level, first.map_or("", |cause| &cause.headline), first.map_or("", |cause| &cause.means));
    let voters = Voters::of(view);
    match diagnosis.verdict {
        // A rejected node may be waiting for something other than its peers.
        Verdict::Forming if view.blocked.is_some() => from_first_reason(level::WARN).without_details(),
        Verdict::Forming => forming(view),
        // If enough voters are online overall, only some partitions have lost their quorum.
        Verdict::NoQuorum if has("NO_QUORUM") && (view.bft.is_some() || voters.online >= voters.quorum()) => {
            from_first_reason(level::BAD)
        }
        Verdict::NoQuorum if has("NO_QUORUM") => no_quorum(input, view),
        Verdict::NoQuorum if let Some(copy) = diagnosis.reasons.iter().find(|it| it.code == DATA_COPIED) => {
            Headline::new(level::BAD, format!("No leader: {}", copy.headline), &copy.means)
        }
        // The problem is local to this node, so the others may still be serving.
        Verdict::NoQuorum if has("NO_LEADER") && first.is_some_and(|cause| cause.node.is_some()) => {
            from_first_reason(level::BAD)
        }
        Verdict::NoQuorum if has("NO_LEADER") => Headline::new(
            level::BAD,
            "Reads and writes are waiting for a leader election",
            "An election takes less than a second when a majority is connected.",
        ),
        Verdict::NoQuorum if first.is_some_and(|cause| cause.code == CHAIN_MISMATCH) => {
            let title = first.map_or("", |reason| &reason.headline);
            let text = match diagnosis.quarantined_groups.is_empty() {
                true => "Reads and writes are blocked until a replica is back in service.",
                false => "Its keys are unavailable until a replica is back in service.",
            };
            Headline::new(level::BAD, title, text)
        }
        Verdict::NoQuorum => from_first_reason(if has("STARTING") { UNKNOWN } else { level::BAD }).without_details(),
        Verdict::Degraded if has("RESTORING") => {
            let text = "Reads and writes are rejected until the restore completes.";
            Headline::new(level::BAD, "A restore is in progress", text)
        }
        // If disks are the cause, the headline names them instead.
        Verdict::Degraded if has(GROUP_STALLED) && !diagnosis.writes_blocked => from_first_reason(level::BAD),
        Verdict::Healthy | Verdict::Degraded => available(view, diagnosis),
    }
}

fn forming(view: &ClusterView) -> Headline {
    let awaited = view.forming.iter().flat_map(|forming| &forming.awaited);
    let awaited: Vec<&str> = awaited.map(String::as_str).collect();
    let title = match awaited.as_slice() {
        [] => "The cluster is forming".to_owned(),
        [one] => format!("The cluster is forming: waiting for {one}"),
        some => format!("The cluster is forming: waiting for {}", list(some)),
    };
    let text = "Reads and writes become available once all nodes have joined.";
    Headline::new(UNKNOWN, title, text).without_details()
}

fn no_quorum(input: &DiagnosticInput<'_>, view: &ClusterView) -> Headline {
    let voters = Voters::of(view);
    let offline = || {
        let members = view.members.iter();
        members.filter(|member| is_voter(view, member) && !member.online)
    };
    let refuses = |member: &MemberView| input.unreachable.get(&member.addr) == Some(&DownReason::Refused);
    // If all peers become unreachable together, the fault is nearly always in this node's own network.
    if voters.total > 2 && voters.online == 1 && !offline().any(refuses) {
        let silent = offline().filter_map(|member| member.last_contact_ms).min();
        let silent = silent.map_or("yet".to_owned(), |ms| format!("for {}", duration(ms)));
        let title = format!("You are connected to {}, which is isolated", view.me.name);
        let text = format!(
            "Reads and writes are blocked on this node, which has not heard from any peer {silent}. The other nodes \
             may still be available: check from one of them."
        );
        return Headline::new(level::BAD, title, text).without_details();
    }
    let title = format!("No quorum: {} of {} nodes are down", voters.total - voters.online, voters.total);
    let mut advice = quorum::advice(view);
    if !quorum::restores_all_keys(view) {
        let keys = quorum::keys(view, |group| lacks_majority(view, group));
        advice = format!("{advice} A quorum alone may not restore {keys}.");
    }
    let text = format!("Reads and writes are blocked. {advice} No acknowledged writes are lost.");
    Headline::new(level::BAD, title, text)
}

fn available(view: &ClusterView, diagnosis: &Diagnosis) -> Headline {
    let online = view.members.iter().filter(|member| member.online).count();
    let problems = diagnosis.problems();
    let down: Vec<&str> = problems
        .iter()
        .filter(|reason| reason.code == "MEMBER_DOWN")
        .filter_map(|reason| reason.node.as_deref())
        // Report a flapping node by its underlying problem instead of as down.
        .filter(|node| !diagnosis.unstable.iter().any(|unstable| unstable == node))
        .collect();
    let first_problem = problems.iter().find(|reason| reason.code != "MEMBER_DOWN" || down.is_empty());
    let crash_loop = problems.iter().find(|reason| reason.code == "CRASH_LOOP");
    let first_problem = crash_loop.or(first_problem);
    let is_at_risk = diagnosis.failures_tolerated == 0 && view.members.len() > 2;
    let names = view.members.iter().map(|member| &member.name);
    let quarantined = names.filter(|name| diagnosis.quarantined.contains(name));
    let quarantined: Vec<&str> = quarantined.map(String::as_str).collect();
    let slow = problems.iter().filter(|reason| reason.code == "DISK_SLOW");
    let slow: Vec<&str> = slow.filter_map(|reason| reason.node.as_deref()).collect();
    let problem = match (down.as_slice(), first_problem) {
        ([], None) => return healthy(view, online),
        ([], Some(first)) if first.code == CHAIN_MISMATCH && quarantined.len() > 1 => {
            format!("the replicas on {} are quarantined", list(&quarantined))
        }
        ([], Some(first)) if first.code == "DISK_SLOW" && slow.len() > 1 => {
            format!("the disks of {} are slow", list(&slow))
        }
        ([], Some(first)) => as_clause(&first.headline),
        ([one], _) => format!("{one} is down"),
        (some, _) => format!("{} are down", list(some)),
    };
    if diagnosis.writes_blocked {
        let disk = problems.iter().find(|reason| ["DISK_FULL", "DISK_STALL"].contains(&&*reason.code));
        let problem = disk.map_or(problem, |disk| as_clause(&disk.headline));
        return Headline::new(
            level::BAD,
            format!("Writes are blocked: {problem}"),
            "Too few nodes can write to their disks. No acknowledged writes are lost.",
        );
    }
    let risk_suffix = if is_at_risk && !down.is_empty() { " and quorum is at risk" } else { "" };
    let text = match diagnosis.failures_tolerated {
        _ if view.members.len() < 2 => "Reads and writes are being served.".to_owned(),
        // A quarantined node still votes, so writes may survive another failure even though its rebuild would not.
        0 if !diagnosis.quarantined.is_empty() => {
            "Reads and writes are being served. There is no spare replica.".to_owned()
        }
        0 => "Reads and writes are being served. One more node failure will stop them.".to_owned(),
        spare => format!("Reads and writes are being served. The cluster can still lose {}.", count(spare, "node")),
    };
    Headline::new(level::WARN, format!("Available, but {problem}{risk_suffix}"), text)
}

fn healthy(view: &ClusterView, online: usize) -> Headline {
    let moving = |state: &str, is: fn(&MemberView) -> bool| {
        let moving = view.members.iter().filter(|member| is(member));
        let names: Vec<&str> = moving.map(|member| member.name.as_str()).collect();
        match names.as_slice() {
            [] => None,
            [one] => Some(format!("{one} is {state}")),
            some => Some(format!("{} are {state}", list(some))),
        }
    };
    let moves = [
        moving("joining", |member| member.joining),
        moving("leaving", |member| member.leaving),
        moving("drained", |member| member.draining && !member.leaving),
    ];
    let moves: Vec<String> = moves.into_iter().flatten().collect();
    let moves: Vec<&str> = moves.iter().map(String::as_str).collect();
    let title = match moves.as_slice() {
        [] => "The cluster is healthy".to_owned(),
        some => format!("The cluster is healthy, and {}", list(some)),
    };
    let text = match online {
        1 => "Reads and writes are being served.".to_owned(),
        all => format!("Reads and writes are being served. All {all} nodes are online."),
    };
    Headline::new(OK, title, text)
}

/// Lowercases a leading "The" so that the sentence can be embedded in another.
fn as_clause(sentence: &str) -> String {
    match sentence.strip_prefix("The ") {
        Some(rest) => format!("the {rest}"),
        None => sentence.to_owned(),
    }
}

/// Reports how many more node failures the cluster can tolerate.
pub(crate) fn fault_tolerance(view: &ClusterView, diagnosis: &Diagnosis) -> v1::Spare {
    let voters = Voters::of(view);
    let is_unstable = |member: &MemberView| member.disk_stalled || diagnosis.unstable.contains(&member.name);
    let marks = view.members.iter().filter(|member| is_voter(view, member));
    let stable = marks.clone().filter(|member| member.online && !is_unstable(member));
    // This exceeds the quorum if a partition tolerates fewer failures than the cluster as a whole.
    let mut needed = stable.count().saturating_sub(diagnosis.failures_tolerated).max(diagnosis.quorum);
    let marks = marks.map(|member| {
        let mark = if !member.online {
            "down"
        } else if is_unstable(member) {
            "unsteady"
        } else if needed > 0 {
            needed -= 1;
            "needed"
        } else {
            "spare"
        };
        mark.to_owned()
    });
    let headline = match diagnosis.failures_tolerated {
        _ if voters.online < diagnosis.quorum => {
            format!("{} below quorum", diagnosis.quorum - voters.online)
        }
        0 => "0 nodes".to_owned(),
        some => count(some, "node"),
    };
    let (quorum, total, online) = (diagnosis.quorum, voters.total, voters.online);
    let spread = view.partition_settings.spread.map(|factor| factor as usize);
    let text = if total == 1 {
        "This cluster has one node".to_owned()
    } else if let Some(factor) = spread.filter(|&factor| factor < total && online >= quorum) {
        format!("Each partition needs {} of its {factor} nodes", factor / 2 + 1)
    } else if online == total {
        format!("Quorum is {quorum} of {total}")
    } else {
        let are = if online == 1 { "is" } else { "are" };
        format!("Quorum is {quorum} of {total}, and {online} {are} online")
    };
    v1::Spare {
        nodes: u32::try_from(diagnosis.failures_tolerated).unwrap_or(u32::MAX),
        headline,
        text,
        marks: marks.collect(),
    }
}

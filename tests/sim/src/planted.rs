//! Defines which violations count as detecting a planted fault: violations of the invariant that it breaks, and daemon
//! exits with a matching message. Any other violation does not prove that the simulation checks that invariant.

use crate::checks::Violation;
use crate::plan::{Kind, Plan};
use crate::snapshots::{Conflict, Crash};
use mareedb_consensusd::bft::byzantine::Misbehaviour;
use mareedb_planted::Fault;

/// The faults in transactions across partitions that lose a part, or show it at the wrong time.
const BREAKS_ATOMICITY: [Fault; 7] = [
    Fault::HoldIgnoresHolds,
    Fault::WriteIgnoresHolds,
    Fault::GetIgnoresHolds,
    Fault::TicketTrailsRound,
    Fault::DecisionForgotten,
    Fault::StampBeforeFinish,
    Fault::SeriesNotStacked,
];

/// The faults that need a staged hazard.
const NEEDS_HAZARD: [Fault; 14] = [
    Fault::FloorIgnored,
    Fault::ReadSkipsBatches,
    Fault::SlowTicketUsed,
    Fault::RetryIgnoresHold,
    Fault::DeadlineIgnored,
    Fault::HoldNeverExpires,
    Fault::RoundOutlivesTerm,
    Fault::FinishRepeated,
    Fault::SplitIgnoresHolds,
    Fault::HoldIgnoresSplit,
    Fault::TicketPassesRound,
    Fault::CloseIgnoresHolds,
    Fault::FloorBeforeFinish,
    Fault::ReleaseAfterCommit,
];

/// Returns the ids of the invariants that a planted fault breaks, and substrings of the exit or alarm messages that it
/// causes. The table in docs/internals/simulation.md must match.
pub fn symptoms(fault: Fault) -> &'static [&'static str] {
    match fault {
        Fault::AppendNotAwaited => &["RAFT-2", "RAFT-7"],
        Fault::TruncationIgnored => &["RAFT-2"],
        // The revision checker may also detect a stale read.
        Fault::LeaseReads | Fault::ReadsUnapplied => &["LIN-1", "LIN-3"],
        // Two leaders in the same term write different entries to the same position.
        Fault::VoteNotAwaited => &["RAFT-1", "RAFT-2"],
        Fault::HeadBeforeDurable => &["RAFT-2", "RAFT-7", "was acknowledged"],
        Fault::RedeliveryTaken => &["LOG-6", "RAFT-2"],
        Fault::ApplyBeyondCommit => &["LIN-2", "DET-1", "RAFT-7"],
        // A write that takes effect twice has two revisions, one of which appears in no response.
        Fault::RepeatsApplied => &["ONCE-1", "LIN-3"],
        Fault::EpochIgnored => &["EPOCH"],
        Fault::ClockInApply => &["DET-1"],
        Fault::SnapshotWithoutSessions => &["ONCE-1", "DET-1"],
        Fault::ExpiryByWallClock => &["ONCE-1"],
        Fault::StartedUnapplied | Fault::StartedShown | Fault::LeadsUnheard | Fault::ImpatientAppends => &["LIVE"],
        Fault::LateProposed => &["ONCE-2"],
        Fault::FounderBegins => &["FORM-3"],
        // The clone votes and acknowledges on behalf of the real member. The Raft library also detects that a follower
        // is missing entries that it acknowledged.
        Fault::CopyCounts => &["RAFT-1", "RAFT-2", "RAFT-7", "log reversion"],
        Fault::StrangersRefused | Fault::JointStays => &["LIVE"],
        Fault::JoinerBegins => &["RAFT-1", "RAFT-2", "RAFT-7"],
        // A new version of a key reuses the previous version number.
        Fault::RecentOutdated => &["ONCE-1", "DET-1", "LIN-3"],
        Fault::GapsKept => &["DET-1", "LIN-1"],
        Fault::ValuesEarly => &["SM-13"],
        // A historical read returns nothing, or an older version.
        Fault::HistoryEarly => &["LIN-2", "LIN-3"],
        Fault::QuarantineServes => &["TL-4"],
        Fault::CopiesOutvote => &["differs from the majority"],
        // Peers report the forgotten vote to the node, unless it signs a conflicting vote first.
        Fault::JournalForgotten | Fault::SentBeforeDurable => &["BFT-1", "BFT-2"],
        Fault::NotAsked => &["BFT-3"],
        Fault::SnapshotBelieved => &["TL-1", "DET-1", "differs from the majority"],
        Fault::CertificateBelieved => &["BFT-1"],
        Fault::TimeBelieved => &["BFT-8"],
        Fault::ElapsedUnchecked => &["BFT-22"],
        Fault::CommandsUnread => &["cannot decode"],
        Fault::SessionsShared | Fault::BundlesUnsigned => &["INVENTED"],
        // The client gets a response, but its key is not written.
        Fault::FingerprintBelieved => &["LIN-1", "LIN-3"],
        Fault::BundlesRepeated => &["BFT-12"],
        Fault::FloodKept => &["BFT-14"],
        Fault::ReadsAskFew => &["LIN-1", "LIN-3"],
        // The parent partition holds stale copies of the keys, or has already removed them.
        Fault::ForeignKeysRead | Fault::ForeignKeysWritten => &["LIN-1", "LIN-3", "ONCE-1", "TXN-1"],
        Fault::SplitUnfrozen => &["PART-2"],
        Fault::TicketCached => &["LIN-3"],
        Fault::FloorIgnored => &["PART-10"],
        Fault::ReadSkipsBatches | Fault::SlowTicketUsed => &["LIN-5"],
        Fault::SplitEndsEarly => &["PART-3"],
        Fault::SleepsUnheard => &["LIVE-8"],
        Fault::SleepsUnconfirmed => &["LIVE-9"],
        Fault::PreviousReportCounts => &["TL-3"],
        Fault::RejectedSealsCount => &["LIVE-10"],
        Fault::KeysNotInherited => &["ONCE-1"],
        // The Raft library's debug assertions fail before the script can check the log.
        Fault::ConflictKept => &["RAFT-9", "committed log should never be truncated"],
        Fault::LaterTermKept => &["RAFT-9", "Some(upto) > self.last()"],
        Fault::InstallUnlogged => &["RAFT-10"],
        // The partition is permanently leaderless.
        Fault::DropsUnconfirmed | Fault::FinishedSplitIgnored => &["LIVE"],
        Fault::RetryIgnoresHold => &["ONCE-1"],
        Fault::HoldNeverExpires => &["TXN-3"],
        Fault::FinishRepeated => &["TXN-4"],
        // A hold or its part may also change the parent during the split.
        Fault::SplitIgnoresHolds | Fault::HoldIgnoresSplit => &["TXN-1", "PART-2"],
        _ if NEEDS_HAZARD.contains(&fault) => &["TXN-1"],
        _ if requires_transactions(fault) => &["TXN-1", "LIN-1", "ONCE-1"],
        // Other tests detect the remaining faults.
        _ => &[],
    }
}

/// Returns the faults that the simulation must detect.
pub fn simulated_faults() -> Vec<Fault> {
    Fault::ALL.iter().copied().filter(|fault| !symptoms(*fault).is_empty()).collect()
}

/// Returns the Byzantine behaviour that exploits a planted fault.
fn exploited_by(fault: Fault) -> Option<Misbehaviour> {
    Some(match fault {
        Fault::SnapshotBelieved | Fault::CertificateBelieved | Fault::BundlesUnsigned => Misbehaviour::Forge,
        Fault::TimeBelieved | Fault::ElapsedUnchecked => Misbehaviour::Future,
        Fault::CommandsUnread => Misbehaviour::Garbage,
        Fault::SessionsShared => Misbehaviour::Hijack,
        Fault::FingerprintBelieved => Misbehaviour::Squat,
        Fault::BundlesRepeated => Misbehaviour::Replay,
        Fault::FloodKept => Misbehaviour::Flood,
        Fault::ReadsAskFew => Misbehaviour::Behind,
        _ => return None,
    })
}

/// Returns whether a planted fault is in the BFT code.
pub fn requires_bft(fault: Fault) -> bool {
    let disk_faults = [Fault::JournalForgotten, Fault::SentBeforeDurable, Fault::NotAsked];
    disk_faults.contains(&fault) || exploited_by(fault).is_some()
}

/// Returns whether a planted fault is in the partitioning code.
pub fn requires_partitions(fault: Fault) -> bool {
    matches!(
        fault,
        Fault::ForeignKeysRead
            | Fault::ForeignKeysWritten
            | Fault::SplitUnfrozen
            | Fault::TicketCached
            | Fault::SplitEndsEarly
            | Fault::FinishedSplitIgnored
            | Fault::KeysNotInherited
            | Fault::DropsUnconfirmed
            | Fault::SleepsUnheard
            | Fault::SleepsUnconfirmed
            | Fault::PreviousReportCounts
            | Fault::RejectedSealsCount
    )
}

/// Returns whether a planted fault needs a run that concentrates on transactions across partitions.
pub fn requires_transactions(fault: Fault) -> bool {
    BREAKS_ATOMICITY.contains(&fault) || NEEDS_HAZARD.contains(&fault)
}

/// Returns whether a planted fault needs a staged snapshot.
pub fn requires_snapshots(fault: Fault) -> bool {
    matches!(fault, Fault::ConflictKept | Fault::LaterTermKept | Fault::InstallUnlogged)
}

/// Returns whether a run with this plan can detect a fault. For example, some faults need membership changes or
/// tampered replicas.
pub fn can_detect(fault: Fault, plan: &Plan) -> bool {
    match fault {
        Fault::CopyCounts | Fault::StrangersRefused | Fault::JointStays | Fault::JoinerBegins => plan.spares > 0,
        Fault::QuarantineServes | Fault::CopiesOutvote => plan.honest.is_some(),
        Fault::DropsUnconfirmed
        | Fault::SleepsUnconfirmed
        | Fault::PreviousReportCounts
        | Fault::RejectedSealsCount => plan.partitions.is_some_and(|it| it.spreads) && plan.machines() > 3,
        Fault::SplitUnfrozen => plan.think_ms <= 150 && plan.write_us >= 2_000,
        Fault::FinishedSplitIgnored => plan.stages_missed_split(),
        Fault::ConflictKept => plan.snapshot.is_some_and(|it| it.conflict == Conflict::AfterMembership),
        Fault::LaterTermKept => plan.snapshot.is_some_and(|it| it.conflict == Conflict::LaterTerm),
        Fault::InstallUnlogged => plan.snapshot.is_some_and(|it| it.crash == Crash::Node),
        Fault::NotAsked => plan.kinds == [Kind::OldDisk],
        // The height must still be undecided when the node restarts.
        Fault::SentBeforeDurable => plan.kinds.contains(&Kind::Nodes) && plan.write_us > 10_000,
        Fault::ReadsAskFew => plan.kinds.contains(&Kind::Eclipse),
        _ if NEEDS_HAZARD.contains(&fault) => plan.stages_hazards(),
        _ => exploited_by(fault)
            .is_none_or(|misbehaviour| plan.bft.as_ref().is_some_and(|it| it.has_misbehaviour(misbehaviour))),
    }
}

/// Returns whether a run with this plan is likely to detect a planted fault. Only one run in hundreds detects the rare
/// ones, so a search tries only the plans that provoke them.
pub fn is_likely_to_detect(fault: Fault, plan: &Plan) -> bool {
    let is_busy = plan.nodes == 3 && plan.spares == 0 && plan.gap_ms <= 1_000 && plan.think_ms <= 150;
    let has_slow_disks = plan.write_us > 10_000;
    let provokes = match fault {
        Fault::LeaseReads => is_busy && plan.timing_ms.2 >= 1_000 && plan.share_of(&[Kind::LeaseBroken]) >= 30,
        Fault::ReadsUnapplied => is_busy && plan.share_of(&[Kind::DiskStall]) >= 50,
        Fault::RedeliveryTaken => is_busy && has_slow_disks && plan.share_of(&[Kind::Daemon, Kind::Daemons]) >= 70,
        Fault::AppendNotAwaited => {
            is_busy && plan.share_of(&[Kind::Node]) >= 40 && plan.share_of(&[Kind::DiskStall]) >= 25
        }
        Fault::VoteNotAwaited => {
            plan.nodes == 3 && has_slow_disks && plan.delay_us <= 1_000 && plan.share_of(&[Kind::AfterElection]) >= 20
        }
        // A run that has lost no disk ends with an election, whose entries hide the fault.
        Fault::StartedUnapplied | Fault::StartedShown => {
            plan.nodes == 3 && plan.share_of(&[Kind::StorageAtStart]) >= 30 && plan.kinds.contains(&Kind::DiskFailure)
        }
        // The founder must be lost after the cluster has formed, but before its first election.
        Fault::FounderBegins => {
            plan.loss.as_ref().is_some_and(|loss| loss.nodes == [0] && (200..400).contains(&(loss.at_ns / 1_000_000)))
        }
        Fault::CopyCounts => plan.faulty_s > 60 && plan.gap_ms >= 3_000,
        Fault::StrangersRefused => plan.ends_with_unknown_leader && plan.gap_ms >= 3_000,
        // Such runs have the most transactions for their cost.
        _ if requires_transactions(fault) => plan.nodes == 3 && plan.delay_us <= 1_000 && !has_slow_disks,
        _ => true,
    };
    provokes && can_detect(fault, plan)
}

/// Returns whether a violation counts as detecting this planted fault.
pub fn is_detected_by(fault: Fault, violation: &Violation) -> bool {
    let mut symptoms = symptoms(fault).iter();
    match violation.id {
        "PANIC" | "ENDS" | "ALARM" => symptoms.any(|symptom| violation.message.contains(symptom)),
        id => symptoms.any(|symptom| *symptom == id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violation(id: &'static str, message: &str) -> Violation {
        Violation { id, message: message.to_owned() }
    }

    #[test]
    fn docs_list_the_symptoms_of_each_fault() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/simulation.md");
        let page = std::fs::read_to_string(page).expect("failed to read docs/internals/simulation.md");
        for fault in simulated_faults() {
            let name = format!("| `{fault:?}` |");
            let row = page.lines().find(|line| line.starts_with(&name));
            let documented = row.and_then(|row| row.trim_end_matches(" |").split(" | ").nth(2));
            assert_eq!(documented, Some(symptoms(fault).join(", ").as_str()), "{fault:?}");
        }
    }

    #[test]
    fn unrelated_violations_do_not_count() {
        let fault = Fault::TruncationIgnored;
        for (id, message, symptom) in [
            ("RAFT-2", "g1: two entries at 6@2", true),
            ("LIVE", "replicas are not equal, says RAFT-2", false),
            ("DET-1", "g1: node1 and another differ", false),
            ("PANIC", "consensusd of node1: index out of bounds", false),
            ("PANIC", "consensusd of node1: RAFT-2: g1 has a hole", true),
            ("ENDS", "storaged of node1: RAFT-2: g1: entry 18 where 20 is due", true),
            ("ENDS", "storaged of node1: the log is damaged", false),
        ] {
            assert_eq!(is_detected_by(fault, &violation(id, message)), symptom, "{id}: {message}");
        }
    }
}

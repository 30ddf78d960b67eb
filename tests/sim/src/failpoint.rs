//! Defines which violations count as detecting a failpoint: violations of the invariant that it breaks, and daemon
//! exits with a matching message. Any other violation does not prove that the simulation checks that invariant.

use crate::checks::Violation;
use crate::plan::{Kind, Plan};
use mareedb_consensusd::bft::byzantine::Misbehaviour;
use mareedb_ipc::world::Failpoint;

/// Returns the ids of the invariants that a failpoint breaks, and substrings of the exit or alarm messages that it
/// causes. The table in docs/internals/simulation.md must match.
pub fn symptoms(fault: Failpoint) -> &'static [&'static str] {
    match fault {
        Failpoint::RestoreAlways | Failpoint::AppendNotAwaited => &["RAFT-2", "RAFT-7"],
        Failpoint::TruncationIgnored => &["RAFT-2"],
        // The revision checker may also detect a stale read.
        Failpoint::LeaseReads | Failpoint::RestoredReads | Failpoint::ReadsUnapplied | Failpoint::OldAnswersConfirm => {
            &["LIN-1", "LIN-3"]
        }
        // Two leaders in the same term write different entries to the same position.
        Failpoint::VoteNotAwaited => &["RAFT-1", "RAFT-2"],
        Failpoint::HeadBeforeDurable => &["RAFT-2", "RAFT-7", "was acknowledged"],
        Failpoint::RedeliveryTaken => &["LOG-6", "RAFT-2"],
        Failpoint::ApplyBeyondCommit => &["LIN-2", "DET-1", "RAFT-7"],
        // A write that takes effect twice has two revisions, one of which appears in no response.
        Failpoint::RepeatsApplied => &["ONCE-1", "LIN-3"],
        Failpoint::EpochIgnored => &["EPOCH"],
        Failpoint::ClockInApply => &["DET-1"],
        Failpoint::SnapshotWithoutSessions => &["ONCE-1", "DET-1"],
        Failpoint::ExpiryByWallClock => &["ONCE-1"],
        Failpoint::StartedUnapplied
        | Failpoint::StartedShown
        | Failpoint::LeadsUnheard
        | Failpoint::ImpatientAppends => &["LIVE"],
        Failpoint::LateProposed => &["ONCE-2"],
        Failpoint::FounderBegins => &["FORM-3"],
        // The clone votes and acknowledges on behalf of the real member. The Raft library also detects that a follower
        // is missing entries that it acknowledged.
        Failpoint::CopyCounts => &["RAFT-1", "RAFT-2", "RAFT-7", "log reversion"],
        Failpoint::StrangersRefused | Failpoint::JointStays => &["LIVE"],
        Failpoint::JoinerBegins => &["RAFT-1", "RAFT-2", "RAFT-7"],
        Failpoint::LevelAssumed => &["MEM-6"],
        // A new version of a key reuses the previous version number.
        Failpoint::RecentOutdated => &["ONCE-1", "DET-1", "LIN-3"],
        Failpoint::GapsKept => &["DET-1", "LIN-1"],
        Failpoint::ValuesEarly => &["SM-13"],
        // A historical read returns nothing, or an older version.
        Failpoint::HistoryEarly => &["LIN-2", "LIN-3"],
        Failpoint::QuarantineServes => &["TL-4"],
        Failpoint::CopiesOutvote => &["differs from the majority"],
        // Peers report the forgotten vote to the node, unless it signs a conflicting vote first.
        Failpoint::JournalForgotten | Failpoint::SentBeforeDurable => &["BFT-1", "BFT-2"],
        Failpoint::NotAsked => &["BFT-3"],
        Failpoint::SnapshotBelieved => &["TL-1", "DET-1", "differs from the majority"],
        Failpoint::CertificateBelieved => &["BFT-1"],
        Failpoint::TimeBelieved => &["BFT-8"],
        Failpoint::ElapsedUnchecked => &["BFT-22"],
        Failpoint::CommandsUnread => &["cannot decode"],
        Failpoint::SessionsShared | Failpoint::BundlesUnsigned => &["INVENTED"],
        // The client gets a response, but its key is not written.
        Failpoint::FingerprintBelieved => &["LIN-1", "LIN-3"],
        Failpoint::BundlesRepeated => &["BFT-12"],
        Failpoint::FloodKept => &["BFT-14"],
        Failpoint::ReadsAskFew => &["LIN-1", "LIN-3"],
        // The parent partition holds stale copies of the keys, or has already removed them.
        Failpoint::ForeignKeysRead | Failpoint::ForeignKeysWritten => &["LIN-1", "LIN-3", "ONCE-1", "TXN-1"],
        Failpoint::SplitUnfrozen => &["PART-2"],
        Failpoint::TicketCached => &["LIN-3"],
        Failpoint::FloorIgnored => &["PART-10"],
        Failpoint::SplitEndsEarly => &["PART-3"],
        Failpoint::SleepsUnheard => &["LIVE-8"],
        Failpoint::SleepsUnconfirmed => &["LIVE-9"],
        Failpoint::PreviousReportCounts => &["TL-3"],
        Failpoint::RejectedSealsCount => &["LIVE-10"],
        Failpoint::KeysNotInherited => &["ONCE-1"],
        // The partition is permanently leaderless.
        Failpoint::DropsUnconfirmed => &["LIVE"],
        // The consensusd tests cover these failpoints.
        Failpoint::RowsUncompared | Failpoint::VotersUnready | Failpoint::RowsOutdated | Failpoint::EtcdGroupSplit => {
            &[]
        }
        // The storaged tests cover these failpoints.
        Failpoint::ChangesUnchecked
        | Failpoint::ChangesEarly
        | Failpoint::ProgressByClock
        | Failpoint::CursorGoesBack
        | Failpoint::RestoreKeepsClock
        | Failpoint::RenewalsIgnored
        | Failpoint::LockTokensKept
        | Failpoint::LeasesBeginAnew
        | Failpoint::EtcdRevisionsSkipped
        | Failpoint::EtcdStepsKept
        | Failpoint::CountsMissDeletion
        | Failpoint::HoldIgnored
        | Failpoint::LeasesShareRevision
        | Failpoint::EtcdBoundaryDropped
        | Failpoint::EtcdLeasesShared
        | Failpoint::EndingRenewed => &[],
    }
}

/// Returns the Byzantine behaviour that exploits a failpoint.
fn exploited_by(fault: Failpoint) -> Option<Misbehaviour> {
    Some(match fault {
        Failpoint::SnapshotBelieved | Failpoint::CertificateBelieved | Failpoint::BundlesUnsigned => {
            Misbehaviour::Forge
        }
        Failpoint::TimeBelieved | Failpoint::ElapsedUnchecked => Misbehaviour::Future,
        Failpoint::CommandsUnread => Misbehaviour::Garbage,
        Failpoint::SessionsShared => Misbehaviour::Hijack,
        Failpoint::FingerprintBelieved => Misbehaviour::Squat,
        Failpoint::BundlesRepeated => Misbehaviour::Replay,
        Failpoint::FloodKept => Misbehaviour::Flood,
        Failpoint::ReadsAskFew => Misbehaviour::Behind,
        _ => return None,
    })
}

/// Returns whether a failpoint is in the BFT code.
pub fn requires_bft(fault: Failpoint) -> bool {
    let disk_failpoints = [Failpoint::JournalForgotten, Failpoint::SentBeforeDurable, Failpoint::NotAsked];
    disk_failpoints.contains(&fault) || exploited_by(fault).is_some()
}

/// Returns whether a failpoint is in the partitioning code.
pub fn requires_partitions(fault: Failpoint) -> bool {
    matches!(
        fault,
        Failpoint::ForeignKeysRead
            | Failpoint::ForeignKeysWritten
            | Failpoint::SplitUnfrozen
            | Failpoint::TicketCached
            | Failpoint::FloorIgnored
            | Failpoint::SplitEndsEarly
            | Failpoint::KeysNotInherited
            | Failpoint::DropsUnconfirmed
            | Failpoint::SleepsUnheard
            | Failpoint::SleepsUnconfirmed
            | Failpoint::PreviousReportCounts
            | Failpoint::RejectedSealsCount
    )
}

/// Returns whether a run with this plan can detect a failpoint. For example, some failpoints need membership changes or
/// tampered replicas.
pub fn can_detect(fault: Failpoint, plan: &Plan) -> bool {
    match fault {
        Failpoint::CopyCounts
        | Failpoint::StrangersRefused
        | Failpoint::JointStays
        | Failpoint::JoinerBegins
        | Failpoint::LevelAssumed => plan.spares > 0,
        Failpoint::QuarantineServes | Failpoint::CopiesOutvote => plan.honest.is_some(),
        Failpoint::DropsUnconfirmed
        | Failpoint::SleepsUnconfirmed
        | Failpoint::PreviousReportCounts
        | Failpoint::RejectedSealsCount => plan.partitions.is_some_and(|it| it.spreads) && plan.machines() > 3,
        Failpoint::SplitUnfrozen => plan.think_ms <= 150 && plan.write_us >= 2_000,
        Failpoint::NotAsked => plan.kinds == [Kind::OldDisk],
        // The height must still be undecided when the node restarts.
        Failpoint::SentBeforeDurable => plan.kinds.contains(&Kind::Nodes) && plan.write_us > 10_000,
        Failpoint::ReadsAskFew => plan.kinds.contains(&Kind::Eclipse),
        _ => exploited_by(fault)
            .is_none_or(|misbehaviour| plan.bft.as_ref().is_some_and(|it| it.has_misbehaviour(misbehaviour))),
    }
}

/// Returns whether a run with this plan is likely to detect a failpoint. Only one run in hundreds detects the rare
/// ones, so a search tries only the plans that provoke them.
pub fn is_likely_to_detect(fault: Failpoint, plan: &Plan) -> bool {
    let is_busy = plan.nodes == 3 && plan.spares == 0 && plan.gap_ms <= 1_000 && plan.think_ms <= 150;
    let has_slow_disks = plan.write_us > 10_000;
    let provokes = match fault {
        Failpoint::OldAnswersConfirm => plan.kinds == [Kind::LateResponses] && plan.nodes == 3,
        Failpoint::ReadsUnapplied => is_busy && plan.share_of(&[Kind::DiskStall]) >= 50,
        Failpoint::RedeliveryTaken => is_busy && has_slow_disks && plan.share_of(&[Kind::Daemon, Kind::Daemons]) >= 70,
        Failpoint::RestoredReads => is_busy && has_slow_disks && plan.share_of(&[Kind::Daemons, Kind::Rings]) >= 50,
        Failpoint::AppendNotAwaited => {
            is_busy && plan.share_of(&[Kind::Node]) >= 40 && plan.share_of(&[Kind::DiskStall]) >= 25
        }
        Failpoint::VoteNotAwaited => {
            plan.nodes == 3 && has_slow_disks && plan.delay_us <= 1_000 && plan.share_of(&[Kind::AfterElection]) >= 20
        }
        // A run that has lost no disk ends with an election, whose entries hide the fault.
        Failpoint::StartedUnapplied | Failpoint::StartedShown => {
            plan.nodes == 3 && plan.share_of(&[Kind::StorageAtStart]) >= 30 && plan.kinds.contains(&Kind::DiskFailure)
        }
        Failpoint::CopyCounts => plan.faulty_s > 60 && plan.gap_ms >= 3_000,
        Failpoint::StrangersRefused => plan.ends_with_unknown_leader && plan.gap_ms >= 3_000,
        _ => true,
    };
    provokes && can_detect(fault, plan)
}

/// Returns whether a violation counts as detecting this failpoint.
pub fn is_detected_by(fault: Failpoint, violation: &Violation) -> bool {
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
    fn docs_list_the_symptoms_of_each_failpoint() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/simulation.md");
        let page = std::fs::read_to_string(page).expect("failed to read docs/internals/simulation.md");
        for fault in Failpoint::ALL {
            let name = format!("| `{fault:?}` |");
            let row = page.lines().find(|line| line.starts_with(&name));
            let documented = row.and_then(|row| row.trim_end_matches(" |").split(" | ").nth(2));
            assert_eq!(documented, Some(symptoms(fault).join(", ").as_str()), "{fault:?}");
        }
    }

    #[test]
    fn unrelated_violations_do_not_count() {
        let fault = Failpoint::TruncationIgnored;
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

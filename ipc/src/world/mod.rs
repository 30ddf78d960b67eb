//! Clocks, randomness and failpoints of a daemon, which a simulation can replace.
//!
//! Without the feature `simulation` they are the machine's, and nothing else is compiled. With it a thread may turn a
//! failpoint on, and may enter a [`World`] of its own, in which time is virtual and randomness follows from a seed. No
//! server that is shipped is built with it.

#[cfg(feature = "simulation")]
mod simulated;
#[cfg(feature = "simulation")]
pub use simulated::{
    Timer, World, WorldGuard, clock, current, draw, enter, failpoint, is_simulated, now, plant, up_us, wall_ms,
};

#[cfg(not(feature = "simulation"))]
pub use machine::{draw, failpoint, is_simulated, now, up_us, wall_ms};

/// Whether this build can be simulated: never in a server that is shipped.
pub const SIMULATED: bool = cfg!(feature = "simulation");

/// A safety rule that the code leaves out while its failpoint is on, to show that the simulation notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Failpoint {
    /// A restarted leader goes on without an election although the tail of its log may be lost (RAFT-3).
    RestoreAlways,
    /// Linearizable reads are lease reads: no majority is asked (RAFT-4).
    LeaseReads,
    /// A leader that was restored without an election takes the raft library's read index (LIN-1).
    RestoredReads,
    /// A vote is answered before it is durable (RAFT-1).
    VoteNotAwaited,
    /// An append is answered before it is durable (RAFT-2).
    AppendNotAwaited,
    /// The end of a log is not cut off on the disk (RAFT-2).
    TruncationIgnored,
    /// The ring's head passes what is not durable (LOG-1).
    HeadBeforeDurable,
    /// An operation that recovery has found is carried out again when it is delivered again (LOG-6).
    RedeliveryTaken,
    /// Entries are applied that are not committed (LIN-2).
    ApplyBeyondCommit,
    /// A command that was applied is applied again when it is sent again (ONCE-1).
    RepeatsApplied,
    /// A write that was routed by another epoch of the range is applied.
    EpochIgnored,
    /// A read does not wait until its index is applied (LIN-1).
    ReadsUnapplied,
    /// The outcome of a command depends on the node's clock (DET-1).
    ClockInApply,
    /// A snapshot leaves out sessions and their outcomes (ONCE-1, DET-1).
    SnapshotWithoutSessions,
    /// Sessions and idempotency keys expire by the leader's wall clock (ONCE-1).
    ExpiryByWallClock,
    /// Entries that storaged had applied in memory when it died, while a replica starts, are not applied again (LIVE-4).
    StartedUnapplied,
    /// They are applied again only as far as raft's metrics show, which show nothing yet (LIVE-4).
    StartedShown,
    /// Answers to appends that were sent before the read confirm the leader (RAFT-4).
    OldAnswersConfirm,
    /// A leader that no majority answers renews its lease (LIVE-5).
    LeadsUnheard,
    /// A stream of appends ends when an answer is late, and its entries are sent again (LIVE-6).
    ImpatientAppends,
    /// A command is proposed after its deadline (ONCE-2).
    LateProposed,
    /// Only the node that proposed the cluster begins the logs of its groups (FORM-3).
    FounderBegins,
    /// A copy of a member's directory counts as that member (MEM-1).
    CopyCounts,
    /// Frames of a node that is in no row do not count (MEM-2).
    StrangersRefused,
    /// A change of voters that another leader has begun is not ended (MEM-4).
    JointStays,
    /// A node that was added begins its logs by itself (MEM-7).
    JoinerBegins,
    /// A node that has not reported which level it knows counts as one that knows the newest (MEM-6).
    LevelAssumed,
    /// What is kept of a key in memory stays when a batch changes it (SM-11).
    RecentOutdated,
    /// A range whose keys were deleted counts as empty after a write (SM-12).
    GapsKept,
    /// A file of large values goes before the tree that no longer refers to it is on disk (SM-13).
    ValuesEarly,
    /// Merges drop superseded versions that can still be read (SM-6).
    HistoryEarly,
    /// A replica in quarantine goes on applying and serving (TL-4).
    QuarantineServes,
    /// A replica that got its state from another one counts as a witness before a seal has confirmed it (TL-3).
    CopiesOutvote,
    /// A validator starts without its journal, and signs a height anew (BFT-1).
    JournalForgotten,
    /// A vote leaves before the journal has it on disk (BFT-2).
    SentBeforeDurable,
    /// A validator that starts does not ask which of its votes the others hold (BFT-3).
    NotAsked,
    /// A snapshot is installed without a look at its root (BFT-6).
    SnapshotBelieved,
    /// A block that was fetched counts without a quorum of signatures (BFT-7).
    CertificateBelieved,
    /// A block's time is not compared with the validator's clock (BFT-8).
    TimeBelieved,
    /// A block's monotonic time is not compared with the time that has really passed (BFT-22).
    ElapsedUnchecked,
    /// Commands that cannot be decoded get votes (BFT-9).
    CommandsUnread,
    /// A node may use the sessions of others (BFT-10).
    SessionsShared,
    /// The fingerprint of an idempotency key is taken as a node claims it (BFT-11).
    FingerprintBelieved,
    /// A bundle may be in any number of blocks, however old it is (BFT-12).
    BundlesRepeated,
    /// The signature of a bundle is not verified (BFT-13).
    BundlesUnsigned,
    /// All that a validator sends ahead of its time is kept (BFT-14).
    FloodKept,
    /// A read waits for no quorum of answers (BFT-15).
    ReadsAskFew,
    /// A partition reads keys that a split has given to another one (PART-1).
    ForeignKeysRead,
    /// A partition writes keys that a split has given to another one (PART-1).
    ForeignKeysWritten,
    /// A partition takes writes while it is being split (PART-2).
    SplitUnfrozen,
    /// A split ends before a majority holds the child (PART-3).
    SplitEndsEarly,
    /// The child of a split does not get the idempotency keys (ONCE-1).
    KeysNotInherited,
    /// A node drops its replica as soon as the row says that it is to leave (PART-5).
    DropsUnconfirmed,
    /// A sleeping follower does not wake when its leader's reports end (LIVE-8).
    SleepsUnheard,
    /// Rows are written whatever they have become meanwhile (MEM-3).
    RowsUncompared,
    /// Voters change although no majority of them could commit a write (MEM-5).
    VotersUnready,
    /// Members change by rows that are not the newest (MEM-8).
    RowsOutdated,
    /// Changes are read without a look at the oldest revision (WATCH-1).
    ChangesUnchecked,
    /// Merges drop changes that can still be asked for (WATCH-2).
    ChangesEarly,
    /// A page of changes claims to reach the replica's newest revision (WATCH-3).
    ProgressByClock,
    /// A page that begins beyond the replica's newest revision ends at that one (WATCH-4).
    CursorGoesBack,
    /// A restore leaves the clock and the oldest revision as they are (WATCH-5).
    RestoreKeepsClock,
    /// A lease ends at its first end, although it was renewed (LEASE-1).
    RenewalsIgnored,
    /// A lock's key keeps its fencing token when it is overwritten without its lease (LEASE-7).
    LockTokensKept,
    /// Each new leader gives all leases their whole TTL again (LEASE-2).
    LeasesBeginAnew,
    /// A lease is renewed whose keys have begun to go (LEASE-3).
    EndingRenewed,
}

impl Failpoint {
    /// The failpoints that the simulation finds. The others need a planned order of events, and show in tests of consensusd and of storaged.
    pub const ALL: [Failpoint; 54] = [
        Failpoint::RestoreAlways,
        Failpoint::LeaseReads,
        Failpoint::RestoredReads,
        Failpoint::VoteNotAwaited,
        Failpoint::AppendNotAwaited,
        Failpoint::TruncationIgnored,
        Failpoint::HeadBeforeDurable,
        Failpoint::RedeliveryTaken,
        Failpoint::ApplyBeyondCommit,
        Failpoint::RepeatsApplied,
        Failpoint::EpochIgnored,
        Failpoint::ReadsUnapplied,
        Failpoint::ClockInApply,
        Failpoint::SnapshotWithoutSessions,
        Failpoint::ExpiryByWallClock,
        Failpoint::StartedUnapplied,
        Failpoint::StartedShown,
        Failpoint::OldAnswersConfirm,
        Failpoint::LeadsUnheard,
        Failpoint::ImpatientAppends,
        Failpoint::LateProposed,
        Failpoint::FounderBegins,
        Failpoint::CopyCounts,
        Failpoint::StrangersRefused,
        Failpoint::JointStays,
        Failpoint::JoinerBegins,
        Failpoint::LevelAssumed,
        Failpoint::RecentOutdated,
        Failpoint::GapsKept,
        Failpoint::ValuesEarly,
        Failpoint::HistoryEarly,
        Failpoint::QuarantineServes,
        Failpoint::CopiesOutvote,
        Failpoint::JournalForgotten,
        Failpoint::SentBeforeDurable,
        Failpoint::NotAsked,
        Failpoint::SnapshotBelieved,
        Failpoint::CertificateBelieved,
        Failpoint::TimeBelieved,
        Failpoint::ElapsedUnchecked,
        Failpoint::CommandsUnread,
        Failpoint::SessionsShared,
        Failpoint::FingerprintBelieved,
        Failpoint::BundlesRepeated,
        Failpoint::BundlesUnsigned,
        Failpoint::FloodKept,
        Failpoint::ReadsAskFew,
        Failpoint::ForeignKeysRead,
        Failpoint::ForeignKeysWritten,
        Failpoint::SplitUnfrozen,
        Failpoint::SplitEndsEarly,
        Failpoint::KeysNotInherited,
        Failpoint::DropsUnconfirmed,
        Failpoint::SleepsUnheard,
    ];
}

mod machine {
    #![cfg_attr(feature = "simulation", allow(dead_code, reason = "the simulation switches"))]
    use super::Failpoint;
    use std::time::{Instant, SystemTime, UNIX_EPOCH};

    /// Monotone time.
    #[inline]
    pub fn now() -> Instant {
        Instant::now()
    }

    /// Milliseconds since 1970 by the wall clock; it may jump.
    pub fn wall_ms() -> u64 {
        SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    /// Microseconds since the machine was started (`CLOCK_BOOTTIME`). Nobody sets this clock, it goes on while the machine is
    /// suspended, and all processes of a node see the same one.
    ///
    /// # Panics
    /// There is no `CLOCK_BOOTTIME`, which Linux has since 2.6.39.
    pub fn up_us() -> u64 {
        let up = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).expect("CLOCK_BOOTTIME is always there");
        u64::try_from(std::time::Duration::from(up).as_micros()).unwrap_or(u64::MAX)
    }

    /// Fills bytes from the kernel's random source.
    ///
    /// # Panics
    /// The kernel's random source fails, which Linux does not do after boot.
    pub fn draw(bytes: &mut [u8]) {
        getrandom::fill(bytes).expect("getrandom(2)");
    }

    /// Whether this thread is in a simulated world: never without a simulation.
    #[inline]
    pub const fn is_simulated() -> bool {
        false
    }

    /// Whether a failpoint is on: never without a simulation.
    #[inline]
    pub const fn failpoint(_: Failpoint) -> bool {
        false
    }
}

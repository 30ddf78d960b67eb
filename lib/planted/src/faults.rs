//! The list of all planted faults.

macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A deliberate bug. Each one breaks one rule, to show that the tests detect the violation.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[allow(missing_docs, reason = "tests/planted-faults.txt gives the rule of the undocumented faults")]
        pub enum Fault {
            $($(#[$doc])* $name,)*
        }

        impl Fault {
            /// All faults, in the order of their declaration.
            pub const ALL: &[Fault] = &[$(Fault::$name),*];
        }
    };
}

faults! {
    // The simulation detects these faults.
    /// Linearizable reads rely on the leader lease instead of contacting a majority (RAFT-4).
    LeaseReads,
    /// A vote response is sent before the vote is durable (RAFT-1).
    VoteNotAwaited,
    /// An append is acknowledged before it is durable (RAFT-2).
    AppendNotAwaited,
    /// A log truncation is not applied on disk (RAFT-2).
    TruncationIgnored,
    /// The ring's head advances past operations that are not durable (LOG-1).
    HeadBeforeDurable,
    /// A redelivered operation is executed again even though recovery found it in the log (LOG-6).
    RedeliveryTaken,
    /// Uncommitted entries are applied (LIN-2).
    ApplyBeyondCommit,
    /// A retried command is applied a second time (ONCE-1).
    RepeatsApplied,
    /// A write that was routed with the wrong range epoch is applied.
    EpochIgnored,
    /// A read does not wait until its index is applied (LIN-1).
    ReadsUnapplied,
    /// The outcome of a command depends on the node's clock (DET-1).
    ClockInApply,
    /// A snapshot omits sessions and their outcomes (ONCE-1, DET-1).
    SnapshotWithoutSessions,
    /// Sessions and idempotency keys expire by the leader's wall clock (ONCE-1).
    ExpiryByWallClock,
    /// If storaged crashes while a replica is starting, entries that it had applied only in memory are not reapplied
    /// (LIVE-4).
    StartedUnapplied,
    /// If storaged crashes while a replica is starting, entries are reapplied only up to the position in the Raft
    /// metrics, which are still empty (LIVE-4).
    StartedShown,
    /// A leader renews its lease without responses from a majority (LIVE-5).
    LeadsUnheard,
    /// An append stream is closed, and its entries are resent, whenever a response is late (LIVE-6).
    ImpatientAppends,
    /// A command is proposed after its deadline (ONCE-2).
    LateProposed,
    /// Only the node that proposed the cluster initialises the logs of its groups (FORM-3).
    FounderBegins,
    /// A node started from a copy of a member's data directory is accepted as that member (MEM-1).
    CopyCounts,
    /// A replica whose files are a copy votes at once (MEM-13).
    CopyVotes,
    /// A restart makes a node forget that its files are a copy (MEM-13).
    CopyForgotten,
    /// Frames from a node that has no metadata record are ignored (MEM-2).
    StrangersRefused,
    /// A voter change that another leader started is never completed (MEM-4).
    JointStays,
    /// An added node initialises its own logs (MEM-7).
    JoinerBegins,
    /// A node that has not reported its format level is assumed to support the newest one (MEM-6).
    LevelAssumed,
    /// A node migrates its data although no quorum runs its release (MIG-1).
    MigratesWithoutQuorum,
    /// A node migrates its data although a reachable member runs an older release (MIG-1).
    MigratesBesideOlder,
    /// Frames are exchanged with peers of any release (MIG-2).
    OlderPeersAccepted,
    /// A group accepts writes before it has the minimum format level (MIG-3).
    ServesBeforeRaise,
    /// A key's cache entry is not invalidated when a batch changes the key (SM-11).
    RecentOutdated,
    /// A range whose keys were deleted is still treated as empty after a write to it (SM-12).
    GapsKept,
    /// A value file is deleted before the tree that no longer references it is durable (SM-13).
    ValuesEarly,
    /// Compactions drop superseded versions that are still readable (SM-6).
    HistoryEarly,
    /// A quarantined replica continues to apply entries and serve reads (TL-4).
    QuarantineServes,
    /// A replica whose state came from another replica counts as a witness before a seal has confirmed it (TL-3).
    CopiesOutvote,
    /// A validator starts without its journal and signs the same height again (BFT-1).
    JournalForgotten,
    /// A vote is sent before it is durable in the journal (BFT-2).
    SentBeforeDurable,
    /// A starting validator does not query the others for its earlier votes (BFT-3).
    NotAsked,
    /// A snapshot is installed without verifying its root (BFT-6).
    SnapshotBelieved,
    /// A fetched block is accepted without a quorum of signatures (BFT-7).
    CertificateBelieved,
    /// A block's time is not compared with the validator's clock (BFT-8).
    TimeBelieved,
    /// A block's monotonic time is not compared with the actual elapsed time (BFT-22).
    ElapsedUnchecked,
    /// Validators vote for commands that cannot be decoded (BFT-9).
    CommandsUnread,
    /// A node may use the sessions of other nodes (BFT-10).
    SessionsShared,
    /// The fingerprint that a node claims for an idempotency key is not verified (BFT-11).
    FingerprintBelieved,
    /// A bundle may be included in any number of blocks, regardless of its age (BFT-12).
    BundlesRepeated,
    /// The signature of a bundle is not verified (BFT-13).
    BundlesUnsigned,
    /// Messages that a validator sends early are buffered without limit (BFT-14).
    FloodKept,
    /// A read does not wait for a quorum of responses (BFT-15).
    ReadsAskFew,
    /// A partition reads keys that a split has moved to another partition (PART-1).
    ForeignKeysRead,
    /// A partition writes keys that a split has moved to another partition (PART-1).
    ForeignKeysWritten,
    /// A partition accepts writes while it is being split (PART-2).
    SplitUnfrozen,
    /// A node uses one ticket for several batches of writes (PART-6).
    TicketCached,
    /// A leader ignores the revisions that it has closed when it stamps a write (PART-10).
    FloorIgnored,
    /// A read index does not wait for the batches that have requested their tickets (LIN-5).
    ReadSkipsBatches,
    /// A batch uses a slow ticket although reads have stopped waiting for it (LIN-5).
    SlowTicketUsed,
    /// A ticket for a read follows the clock of the node that requests it (LIN-6).
    FollowerClockUsed,
    /// A partition holds each transaction of a series as if the earlier ones had no effect (TXN-12).
    SeriesNotStacked,
    /// A series commits the transactions that follow a wrong guess (TXN-12).
    SeriesGuessTrusted,
    /// A hold passes those that have waited longer (TXN-13).
    TurnIgnored,
    /// A split completes before a majority holds the child (PART-3).
    SplitEndsEarly,
    /// A node that missed a split creates its replica of the child only after the child's leader has reported (LIVE-4).
    FinishedSplitIgnored,
    /// The child of a split does not inherit the idempotency keys (ONCE-1).
    KeysNotInherited,
    /// A node drops its replica as soon as the metadata record marks it as leaving (PART-5).
    DropsUnconfirmed,
    /// A sleeping follower does not wake when its leader stops reporting (LIVE-8).
    SleepsUnheard,
    /// A partition sleeps while one of its replicas waits for a seal (LIVE-9).
    SleepsUnconfirmed,
    /// The chain report of a node's previous replica counts for its new one (TL-3).
    PreviousReportCounts,
    /// A rejected seal proposal doubles the pause before the next one (LIVE-10).
    RejectedSealsCount,
    /// An entry that differs from a snapshot's last entry is still in the log when the snapshot is installed (RAFT-9).
    ConflictKept,
    /// Entries of a later term than a snapshot's are still in the log when the snapshot is installed (RAFT-9).
    LaterTermKept,
    /// storaged does not log a snapshot installation that a crash has interrupted (RAFT-10).
    InstallUnlogged,

    // The tests of a crate plant these faults for a thread.
    /// Metadata records are written without checking for concurrent changes (MEM-3).
    RowsUncompared,
    /// The voter set changes even though no majority of it could commit a write (MEM-5).
    VotersUnready,
    /// Membership changes are based on stale metadata records (MEM-8).
    RowsOutdated,
    /// Changes are read without checking the oldest retained revision (WATCH-1).
    ChangesUnchecked,
    /// Compactions drop changes that can still be requested (WATCH-2).
    ChangesEarly,
    /// A page of changes claims to reach the replica's newest revision (WATCH-3).
    ProgressByClock,
    /// A page that starts after the replica's newest revision moves the cursor back to that revision (WATCH-4).
    CursorGoesBack,
    /// A restore does not advance the clock or the oldest revision (WATCH-5).
    RestoreKeepsClock,
    /// A restored lease that had ended can be renewed (RESTORE-8).
    RestoreRevivesLease,
    /// A lease expires at its original deadline even though it was renewed (LEASE-1).
    RenewalsIgnored,
    /// A lock's key keeps its fencing token when it is overwritten without its lease (LEASE-7).
    LockTokensKept,
    LongKeysUnordered,
    /// Each new leader resets all leases to their full TTL (LEASE-2).
    LeasesBeginAnew,
    /// A lease can be renewed after the removal of its keys has started (LEASE-3).
    EndingRenewed,
    /// An etcd request consumes a revision even if it changes no key (ETCD-1).
    EtcdRevisionsSkipped,
    /// A rejected etcd request keeps the writes of its earlier steps (ETCD-2).
    EtcdStepsKept,
    /// The cached key counts ignore a deletion (SM-14).
    CountsMissDeletion,
    /// Garbage collection passes a revision from which a response is being streamed (ETCD-12).
    HoldIgnored,
    /// Several etcd leases end in one revision (ETCD-13).
    LeasesShareRevision,
    /// The events of the revision that was passed to Compact are dropped too (ETCD-3).
    EtcdBoundaryDropped,
    /// Any caller may use any etcd lease (ETCD-4).
    EtcdLeasesShared,
    /// The etcd group is treated as a partition of the native keys (ETCD-8).
    EtcdGroupSplit,
    /// Batch checksums are not verified.
    ChecksumIgnored,
    /// Batches of other segments, which a recycled file still holds, are accepted (LOG-7).
    StaleBatchAccepted,
    /// A completed batch also acknowledges all earlier batches (LOG-1).
    GapAcknowledged,
    /// The durable-up-to LSN of later batches is ignored (LOG-3).
    DurableLsnIgnored,
    /// The checkpoint that seals the end is not written (LOG-4).
    LogUnsealed,
    /// A segment is recycled before the batch that made it obsolete is durable (LOG-7).
    RecycledEarly,
    /// A segment is recycled while a reader has it pinned (LOG-7).
    PinnedRecycled,
    /// An entry is evicted from the cache before its batch is durable (LOG-8).
    EvictedEarly,
    /// Leftover segments in a copied directory are treated as corruption (LOG-11).
    LeftoversRejected,
    /// The check for missing entries after leftover segments is skipped (LOG-11).
    HoleIgnored,
    /// A state machine that is ahead of the log is always treated as a received snapshot that is not logged yet
    /// (LOG-10).
    LostTailAccepted,
    /// A batch gets its hint before it is durable (LOG-12).
    HintEarly,
    /// The first part of a large revision is skipped (ETCD-5).
    FirstPartLost,
    /// Events after the revision of a progress notification are sent before it (ETCD-5).
    EventsOvertakeProgress,
    /// A progress request is answered without waiting for the watches (ETCD-6).
    ProgressOvertakesEvents,
    /// A progress request waits for a change to a watched key (ETCD-7).
    ProgressNeedsEvent,
    /// Permissions on native keys are applied to etcd keys (ETCD-9).
    KeySpacesConfused,
    KeySpaceOfLineIgnored,
    /// A login token does not depend on the user's password (ETCD-10).
    LoginOutlivesPassword,
    /// A serializable read ignores the revisions that the node has reported (ETCD-14).
    ResponsesForgotten,
    /// The client counts a lease's TTL from the arrival of the response (LEASE-4).
    TtlCountedFromResponse,
    /// The client stops renewing a lease after a failure during an election (LEASE-4).
    RenewalGivesUp,

    // These faults are planted for a process. tests/planted-faults.txt gives the rule and the test of each.
    AbandonedHandshakeContinued,
    AbsentVotersIgnored,
    AddedMembersUnknown,
    AdopterDroppedEarly,
    AdoptersForgotten,
    AdoptersNotAwaited,
    AnonymousAdmin,
    AnyCluster,
    AnyEndorser,
    AnyHostName,
    AnyIdentity,
    AnyKey,
    AnyMac,
    AnyOperation,
    AnyReplica,
    AnySignature,
    AnySigner,
    ApprovalsUnchecked,
    AuditRecordUnbounded,
    BackupOmitsValues,
    BodiesUnchecked,
    BodyCheckedOnce,
    CaExpiryIgnored,
    CaOptional,
    CapacityUnchecked,
    ClientCaAdmitsNodes,
    CloneIgnored,
    CloseIgnoresHolds,
    ClosedLeaseReported,
    ConnectionsUncounted,
    ConsensusdHasNetwork,
    CrossSiteTokenIgnored,
    CursorWidensRange,
    DaemonsServed,
    DeadlineIgnored,
    DecisionForgotten,
    DenialLiftedLocally,
    DetachedKeyExpires,
    DiskWaitIsDeadlock,
    EarlyEndAccepted,
    EarlyReadUnchecked,
    EtcdAccountsShared,
    EtcdCallsChangeNative,
    EtcdPermissionWidened,
    EtcdPinnedEarly,
    EtcdResultRestored,
    ExpiryIgnoresHolds,
    ExpiryNotProposed,
    FinishRepeated,
    FinishSkipsDecision,
    FloorBeforeFinish,
    GenesisByMajority,
    GetIgnoresHolds,
    HashesInParallel,
    HealthyVoterLost,
    HoldIgnoresHolds,
    HoldIgnoresSplit,
    HoldNeverExpires,
    HoldNotRenewed,
    IdempotencyKeyDropped,
    /// A group without writes keeps its expired idempotency keys (LIVE-19).
    IdleIdempotencyKeysKept,
    ImportMissesDeletion,
    IndexDatedOnArrival,
    InitialMemberIsAlone,
    LagIgnored,
    LateAdoption,
    LeaderWaitsUnlimited,
    LeaseIgnoresHolds,
    LeaseKeysUnchecked,
    /// The leaves and idempotency keys in a replica's files are taken for dead data (LIVE-21).
    LeavesCountAsDead,
    /// Replicas that campaign for a partition at the same time grant each other's pre-votes (LIVE-22).
    RivalsIgnored,
    /// A node keeps leading although only its peers apply entries or get tickets (LIVE-23).
    StallsIgnored,
    /// A node keeps leading although a peer reaches more members (LIVE-24).
    CutLinksIgnored,
    /// A replica stores the entries that it has missed at full speed, however full its disk is (LIVE-25).
    CatchUpFillsDisk,
    /// The status does not show writes that wait (HEALTH-1).
    StallsHidden,
    LostReplicaAnswered,
    /// A recovered meta group reuses the ids of the changes that it has lost (REC-7).
    DropAcknowledgedEarly,
    EmptyEtcdServed,
    EmptyNativeServed,
    LatestDeadlineUsed,
    NonVotersIgnored,
    OldRetentionCopied,
    /// A partition keeps and sends the history of the keys that it has lost in a split (PART-12).
    ForeignHistoryKept,
    /// A partition drops the history of its child before the split has ended (PART-12).
    HistoryDroppedInSplit,
    LastStepNotStopped,
    LeasesEndWhileDisabled,
    LockLeavesChildren,
    LogUnlisted,
    LostCommitAborted,
    LostIdsReused,
    LostRevisionsReused,
    MajorityRecovered,
    MemoryQueueSkipped,
    MetadataForgotten,
    NoGracePeriod,
    NoWarning,
    OnExpiryOverwrites,
    OnExpiryRecreates,
    OnExpiryRepeated,
    OneApplyThread,
    OneEncoding,
    OperatorIsAdmin,
    PartitionsNotAwaited,
    PasswordLogged,
    PathsUnrestricted,
    PauseDelaysPin,
    PutBackOverwritesJob,
    RangeEndUnchecked,
    ReadCheckedOnce,
    RebuildIgnored,
    ReleaseAfterCommit,
    ReplacementKeepsRevision,
    ReplacementUnauthorized,
    RepliesUnbounded,
    ReplyOutlivesRun,
    RestartEndsSnapshot,
    RestartMovesLeaders,
    ResultsUncounted,
    RestoreOmitsKeys,
    RestoreOmitsUsers,
    RetentionUnprivileged,
    RetryAfterCommit,
    RetryIgnoresHold,
    RetryRenumbered,
    RoundOutlivesTerm,
    RouterReadsLicence,
    TakeOverwritesJob,
    WorkUnbounded,
    /// A new partition hashes its parent's data before it has swept it (LIVE-17).
    SealedBeforeSweep,
    /// The seals of a node's replicas advance together, so that none finishes early (LIVE-20).
    SealsTakeTurns,
    SecondClusterAccepted,
    SecondKeyUnchecked,
    SetupUnlimited,
    ShrinkIgnored,
    SilentMemberLost,
    SessionNumbersReused,
    SlotHidesOwnRecord,
    SlowRootAbandoned,
    SnapshotMoves,
    SnapshotReadsLatest,
    SnapshotUnconfirmed,
    SocketFollowsPolicy,
    SourceUnsealed,
    /// A snapshot replaces a replica that has committed entries which the snapshot lacks (TL-9).
    ForkReplaced,
    /// Appends that contradict a committed entry are passed to Raft (TL-9).
    ForkUnnoticed,
    /// A replica discards its state although no majority holds a newer one (TL-10).
    DiscardsAlone,
    /// A replica discards its state although it has applied more entries since the decision (TL-10).
    DiscardsNewer,
    SplitDividesExpiry,
    SplitIgnoresHolds,
    SplitIgnoresMemory,
    StaleBlockAccepted,
    StaleHello,
    StaleReport,
    StampBeforeFinish,
    StarvedIsHung,
    StreamedMemoryUnlimited,
    SupersededKeyExecuted,
    TailCachePerGroup,
    TicketPassesRound,
    TicketTrailsRound,
    TtlShortened,
    UncertainSlotReused,
    UncertaintyForgotten,
    UnfitSuccessor,
    /// A meta leader keeps leading for as long as it does not know the data group's leader (LIVE-16).
    UnknownLeaderAwaited,
    UnlistedCallKills,
    UnlistedMembers,
    UnsoughtProposals,
    ReportsUnverified,
    RemovalMisdirected,
    UnknownPolicyOpen,
    KeysLogged,
    LoopbackTrusted,
    ProofReplayed,
    RelayedRequestsTrusted,
    StatusUnredacted,
    StrangerGetsData,
    /// The data files keep the permissions that the umask has given them (SEC-20).
    FilesReadable,
    UnlistedRouteServed,
    /// A range takes its ticket although a partition still takes revisions from its clock (PART-6).
    UnmigratedRevisionUsed,
    /// A follower that has missed the election counts as caught up, however long it has lacked entries (LIVE-18).
    UnsampledLagIgnored,
    UsersMarkerIgnored,
    WatchChangeDropped,
    WatchCheckedOnce,
    WatchCompactedEarly,
    WatchEventsUnpaced,
    WatchMemoryUnreserved,
    WatchResumesAtNewest,
    WeakKey,
    WriteIgnoresHolds,
    WritersStarve,
    ZonesIgnored,
}

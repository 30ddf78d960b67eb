//! The table of all faults, with the names that `--faults` accepts.

use mareedb_testbed::cluster::DaemonName;

/// The duration of a long fault, in ms. It exceeds the limits of LIVE-2 and HEALTH-1 by more than their checks allow for
/// a busy machine. A cluster that recovers only when a fault ends would pass with a shorter one.
pub const LONG_MS: (u64, u64) = (9_000, 10_000);

/// The action that a fault performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Sends SIGKILL to a daemon.
    Kill(DaemonName),
    /// Sends SIGSTOP to a daemon, and later SIGCONT unless the supervisor has killed it by then.
    Stop(DaemonName),
    /// Sends SIGKILL to a daemon each time it restarts.
    CrashLoop(DaemonName),
    /// Sends SIGKILL to all three daemons of a node.
    KillDaemons,
    /// Sends SIGSTOP to the supervisor. Half of the time, also kills a daemon while the supervisor is stopped.
    StopSupervisor,
    /// Sends SIGKILL to the supervisor, which takes down the node.
    KillNode,
    /// Stops a node with SIGTERM and starts it again.
    RestartNode,
    /// Sends SIGSTOP to all four processes of a node.
    StopNode,
    /// Sends SIGKILL to all nodes simultaneously.
    KillAll,
    /// Sends SIGKILL to a majority of the nodes.
    KillMajority,
    /// Isolates a minority, which may include the leader, from the other nodes.
    Halves,
    /// Isolates the leader from all other nodes.
    IsolateLeader,
    /// Drops packets from a node to one or all of its peers, but not in the opposite direction.
    OneWay,
    /// Cuts the link between the meta group's leader and one other node.
    CutLink,
    /// Splits the network into two halves, with one node that can reach both.
    Bridge,
    /// Repeatedly cuts and restores all links of a node.
    Flap,
    /// Adds latency to all links of a node.
    Delay,
    /// Limits the bandwidth of all links of a node.
    Slow,
    /// Adds packet loss to all links of a node.
    Loss,
    /// Resets the connections of a node.
    Reset,
    /// Refuses connections to a node as if it were down, which makes the other nodes start an election.
    Refuse,
    /// Drops the packets of connections that peers open to the leader, like a firewall that has lost its state.
    DeafLeader,
    /// Gives all links high latency and low bandwidth.
    Wan,
    /// Temporarily freezes a node's file system.
    StallDisk,
    /// Repeatedly freezes and thaws a node's file system.
    StutterDisk,
    /// Fills a node's file system.
    FillDisk,
    /// Delays each log write.
    SlowWrites,
    /// Fails a log write with EIO. The node stays down until an operator removes the disk fault marker.
    FailWrite,
    /// Makes the creation of log segments fail.
    FailCreate,
    /// Crashes storaged halfway through a write.
    TearWrite,
    /// Crashes storaged just before a write.
    LoseWrite,
    /// Blocks the threads that apply entries on one node, for one group or for all.
    StallApply,
    /// Blocks the threads that apply entries on all nodes.
    FreezeApply,
    /// Steps a node's wall clock.
    JumpClock,
    /// Overwrites an index or a record in a ring.
    CorruptRing,
    /// Stops storaged while clients write more than its ring can hold.
    FillRing,
    /// Limits a daemon's memory to slightly more than its current usage.
    LimitMemory,
    /// Starts a node without its data. The cluster must reject the node.
    RemoveData,
    /// Starts a node on a copy of its data. An incomplete copy must be rejected.
    CopyData,
    /// Corrupts one byte of a table. The replica must be rebuilt.
    EditTree,
    /// Makes a state machine diverge at one entry. The replica must be rebuilt.
    Diverge,
    /// Kills a member of a separate cluster during bootstrap.
    KillForming,
    /// Stops a member of a separate cluster during bootstrap.
    StopForming,
    /// Kills a member of a separate cluster during discovery.
    KillDiscovering,
    /// Adds a node, kills its consensusd while it joins, and removes it.
    Join,
    /// Adds a node, moves it to another address, and removes it.
    Move,
    /// Erases a member's disk and replaces the member with an empty node.
    Replace,
    /// Splits a partition among the clients' keys. Half of the time, also kills a daemon or a node.
    SplitPartition,
    /// Moves a replica to another node. Half of the time, also kills a daemon or a node.
    MoveReplica,
    /// Transfers the leadership of a partition.
    MoveLeader,
}

/// A capability that a fault requires of the machine or the executable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// No requirement.
    Nothing,
    /// Nodes in network namespaces.
    Network,
    /// A file system for each node.
    Disk,
    /// Control groups that limit memory.
    ControlGroups,
    /// An executable with injectable faults.
    InjectableFaults,
    /// A cluster that was started with `--partitions`.
    Partitions,
}

/// The part of the cluster that a fault can make unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A daemon, which its supervisor restarts immediately.
    Daemon,
    /// A node, or its connections to the others.
    Node,
    /// Enough nodes to lose the quorum.
    Cluster,
}

impl Scope {
    /// Returns the guaranteed bound on the write pause after a single fault of this scope, in ms. The bounds are those
    /// of LIVE-1, and of LIVE-2 with default settings (lease + election timeout + 500 ms).
    pub fn gap_limit_ms(self) -> Option<u64> {
        match self {
            Scope::Daemon => Some(200),
            Scope::Node => Some(2_500),
            Scope::Cluster => None,
        }
    }

    /// Returns the invariant id and the pause in ms above which it counts as violated, even on a busy machine.
    pub fn gap_alarm_ms(self) -> Option<(&'static str, u64)> {
        match self {
            Scope::Daemon => Some(("LIVE-1", 2_000)),
            Scope::Node => Some(("LIVE-2", 5_000)),
            Scope::Cluster => None,
        }
    }
}

/// Looks up a fault by name.
pub fn by_name(name: &str) -> Option<&'static Fault> {
    FAULTS.iter().find(|fault| fault.name == name)
}

/// An entry in the fault table.
#[derive(Debug)]
pub struct Fault {
    /// The name used in `--faults` and in the results.
    pub name: &'static str,
    /// The action to perform.
    pub action: Action,
    /// The fault's prerequisite. The fault is skipped if this is not met.
    pub requirement: Requirement,
    /// The part of the cluster that the fault can make unavailable.
    pub scope: Scope,
    /// The minimum and maximum duration in ms, or `(0, 0)` if the fault has no duration.
    pub duration_ms: (u64, u64),
    /// Relative frequency among the faults of a schedule.
    pub weight: u64,
}

impl Fault {
    /// Whether the fault sometimes lasts for [`LONG_MS`]. The other faults are single events, are ended by the
    /// supervisor, always outlast the limits, or keep a node down just as `node-kill` does.
    pub fn can_be_long(&self) -> bool {
        use Action::{
            FailCreate, JumpClock, KillMajority, KillNode, LimitMemory, RestartNode, SlowWrites, StallApply,
            StopSupervisor,
        };
        self.name.starts_with("net-")
            || self.requirement == Requirement::Disk
            || matches!(self.action, KillNode | RestartNode | KillMajority | StopSupervisor | LimitMemory)
            || matches!(self.action, SlowWrites | FailCreate | StallApply | JumpClock)
    }
}

const fn fault(name: &'static str, action: Action, scope: Scope, duration_ms: (u64, u64), weight: u64) -> Fault {
    let requirement = match action {
        Action::Halves
        | Action::IsolateLeader
        | Action::OneWay
        | Action::CutLink
        | Action::Bridge
        | Action::Flap
        | Action::Delay
        | Action::Slow
        | Action::Loss
        | Action::Reset
        | Action::Refuse
        | Action::DeafLeader
        | Action::Wan
        | Action::KillDiscovering => Requirement::Network,
        // A node on an incomplete copy must not reach the cluster.
        Action::CopyData => Requirement::Network,
        Action::StallDisk | Action::StutterDisk | Action::FillDisk => Requirement::Disk,
        Action::LimitMemory => Requirement::ControlGroups,
        Action::SlowWrites
        | Action::FailWrite
        | Action::FailCreate
        | Action::TearWrite
        | Action::LoseWrite
        | Action::StallApply
        | Action::FreezeApply
        | Action::Diverge
        | Action::JumpClock => Requirement::InjectableFaults,
        Action::SplitPartition | Action::MoveReplica | Action::MoveLeader => Requirement::Partitions,
        _ => Requirement::Nothing,
    };
    Fault { name, action, requirement, scope, duration_ms, weight }
}

/// All faults.
pub const FAULTS: &[Fault] = &[
    fault("kill-gatewayd", Action::Kill("gatewayd"), Scope::Daemon, (0, 0), 12),
    fault("kill-consensusd", Action::Kill("consensusd"), Scope::Daemon, (0, 0), 12),
    fault("kill-storaged", Action::Kill("storaged"), Scope::Daemon, (0, 0), 12),
    fault("kill-daemons", Action::KillDaemons, Scope::Node, (0, 0), 6),
    fault("stop-gatewayd", Action::Stop("gatewayd"), Scope::Node, (20, 1600), 4),
    fault("stop-consensusd", Action::Stop("consensusd"), Scope::Node, (20, 1600), 4),
    fault("stop-storaged", Action::Stop("storaged"), Scope::Node, (20, 1600), 4),
    fault("loop-gatewayd", Action::CrashLoop("gatewayd"), Scope::Node, (300, 1500), 1),
    fault("loop-consensusd", Action::CrashLoop("consensusd"), Scope::Node, (300, 1500), 1),
    fault("loop-storaged", Action::CrashLoop("storaged"), Scope::Node, (300, 1500), 1),
    fault("node-kill", Action::KillNode, Scope::Node, (0, 2500), 5),
    fault("node-stop", Action::StopNode, Scope::Node, (50, 3000), 4),
    fault("node-freeze", Action::StopNode, Scope::Node, (6000, 8000), 2),
    fault("node-restart", Action::RestartNode, Scope::Node, (0, 1000), 3),
    fault("supervisor-stop", Action::StopSupervisor, Scope::Node, (100, 2500), 3),
    fault("all-kill", Action::KillAll, Scope::Cluster, (0, 500), 2),
    fault("majority-kill", Action::KillMajority, Scope::Cluster, (0, 1500), 1),
    fault("net-halves", Action::Halves, Scope::Node, (300, 4000), 5),
    fault("net-leader", Action::IsolateLeader, Scope::Node, (300, 4000), 5),
    fault("net-oneway", Action::OneWay, Scope::Node, (300, 4000), 4),
    fault("net-link", Action::CutLink, Scope::Node, (300, 4000), 5),
    fault("net-bridge", Action::Bridge, Scope::Node, (300, 4000), 3),
    fault("net-flap", Action::Flap, Scope::Node, (800, 4000), 3),
    fault("net-delay", Action::Delay, Scope::Node, (500, 4000), 3),
    fault("net-slow", Action::Slow, Scope::Node, (500, 4000), 2),
    fault("net-loss", Action::Loss, Scope::Node, (500, 3000), 3),
    fault("net-reset", Action::Reset, Scope::Node, (50, 1000), 4),
    fault("net-refuse", Action::Refuse, Scope::Node, (200, 2000), 2),
    fault("net-deaf", Action::DeafLeader, Scope::Node, (3000, 8000), 2),
    fault("net-far", Action::Wan, Scope::Node, (1000, 6000), 2),
    fault("disk-stall", Action::StallDisk, Scope::Node, (50, 4000), 4),
    fault("disk-stutter", Action::StutterDisk, Scope::Node, (300, 3000), 2),
    fault("disk-full", Action::FillDisk, Scope::Node, (200, 2500), 3),
    fault("io-slow", Action::SlowWrites, Scope::Node, (100, 3000), 3),
    fault("io-fail", Action::FailWrite, Scope::Node, (0, 1000), 2),
    fault("io-nospace", Action::FailCreate, Scope::Node, (300, 3000), 2),
    fault("io-tear", Action::TearWrite, Scope::Node, (0, 0), 4),
    fault("io-lose", Action::LoseWrite, Scope::Node, (0, 0), 4),
    fault("apply-stall", Action::StallApply, Scope::Node, (300, 4000), 5),
    fault("apply-freeze", Action::FreezeApply, Scope::Cluster, LONG_MS, 1),
    fault("clock-jump", Action::JumpClock, Scope::Node, (50, 6000), 4),
    fault("ring-corrupt", Action::CorruptRing, Scope::Node, (100, 300), 4),
    fault("ring-full", Action::FillRing, Scope::Node, (200, 950), 1),
    fault("memory-limit", Action::LimitMemory, Scope::Node, (200, 2500), 2),
    fault("data-removed", Action::RemoveData, Scope::Node, (0, 500), 1),
    fault("data-copied", Action::CopyData, Scope::Node, (200, 2000), 1),
    fault("tree-edited", Action::EditTree, Scope::Node, (0, 0), 2),
    fault("odd-outcome", Action::Diverge, Scope::Node, (0, 0), 2),
    // These have scope `Cluster` because write pauses are not meaningful while three extra nodes start.
    fault("form-kill", Action::KillForming, Scope::Cluster, (0, 1500), 1),
    fault("form-stop", Action::StopForming, Scope::Cluster, (0, 1500), 1),
    fault("form-discover", Action::KillDiscovering, Scope::Cluster, (0, 1500), 1),
    fault("member-join", Action::Join, Scope::Node, (0, 1500), 2),
    fault("member-move", Action::Move, Scope::Cluster, (0, 1500), 1),
    fault("member-replace", Action::Replace, Scope::Node, (0, 1000), 2),
    fault("partition-split", Action::SplitPartition, Scope::Node, (0, 150), 50),
    fault("partition-move", Action::MoveReplica, Scope::Node, (0, 400), 25),
    fault("partition-lead", Action::MoveLeader, Scope::Node, (0, 0), 10),
];

/// Parses a comma-separated list of fault names, families such as `net`, `all` or `none`. Returns the faults in table
/// order.
///
/// # Errors
/// Returns an error that lists the valid names if an item matches no fault.
pub fn parse_list(list: &str) -> Result<Vec<&'static Fault>, String> {
    let words: Vec<&str> = list.split(',').map(str::trim).collect();
    let names = |word: &str, fault: &Fault| {
        let rest = fault.name.strip_prefix(word);
        word == "all" || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    };
    for word in &words {
        if *word != "none" && !FAULTS.iter().any(|fault| names(word, fault)) {
            let known: Vec<&str> = FAULTS.iter().map(|fault| fault.name).collect();
            return Err(format!("--faults: unknown fault '{word}'; valid names are all, none, {}", known.join(", ")));
        }
    }
    Ok(FAULTS.iter().filter(|fault| words.iter().any(|word| names(word, fault))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_has_names_families_or_all() {
        let names = |list| parse_list(list).unwrap().iter().map(|f| f.name).collect::<Vec<_>>();
        assert_eq!(names("all").len(), FAULTS.len());
        assert_eq!(names("node-kill, kill-storaged"), ["kill-storaged", "node-kill"]);
        assert_eq!(names("node"), ["node-kill", "node-stop", "node-freeze", "node-restart"]);
        assert_eq!(names("none"), Vec::<&str>::new());
        assert!(parse_list("node-").is_err());
        assert!(parse_list("kill-gate").unwrap_err().contains("kill-gatewayd"));
    }

    #[test]
    fn names_are_unique() {
        let mut names: Vec<&str> = FAULTS.iter().map(|fault| fault.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), FAULTS.len());
    }
}

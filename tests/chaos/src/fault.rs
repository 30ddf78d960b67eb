//! The table of all faults, with the names that `--faults` takes.

use mareedb_testbed::cluster::DaemonName;

/// What a fault does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// SIGKILL of a daemon.
    Kill(DaemonName),
    /// SIGSTOP of a daemon, then SIGCONT, unless the supervisor has killed it meanwhile.
    Stop(DaemonName),
    /// SIGKILL of a daemon each time that it runs again.
    CrashLoop(DaemonName),
    /// SIGKILL of all three daemons of a node.
    KillDaemons,
    /// SIGSTOP of the supervisor; half of the time a daemon is killed meanwhile.
    StopSupervisor,
    /// SIGKILL of the supervisor, which ends the node.
    KillNode,
    /// SIGTERM, then a start.
    RestartNode,
    /// SIGSTOP of all four processes.
    StopNode,
    /// SIGKILL of all nodes at once.
    KillAll,
    /// SIGKILL of a majority.
    KillMajority,
    /// A minority without the leader, or with it, cut off from the rest.
    Halves,
    /// The leader cut off from all.
    IsolateLeader,
    /// Packets from one node to one or all others are dropped, those to it are not.
    OneWay,
    /// Two halves that cannot reach each other; one node reaches both.
    Bridge,
    /// All links of a node are cut and restored again and again.
    Flap,
    /// All links of a node take longer.
    Delay,
    /// All links of a node have little bandwidth.
    Slow,
    /// All links of a node lose packets.
    Loss,
    /// The connections of a node are reset.
    Reset,
    /// A node refuses connections as if it was dead, which makes others start an election.
    Refuse,
    /// Packets of connections that others open to the leader are dropped, as by a firewall that has lost its state.
    DeafLeader,
    /// All links have high latency and little bandwidth.
    Far,
    /// The node's file system is frozen for a while.
    StallDisk,
    /// The node's file system is frozen again and again.
    StutterDisk,
    /// The node's file system is full.
    FillDisk,
    /// Each write of the log takes longer.
    SlowWrites,
    /// A write of the log fails with EIO: the node ends until an operator has removed its mark.
    FailWrite,
    /// No segment of the log can be created.
    FailCreate,
    /// storaged dies after half of a write.
    TearWrite,
    /// storaged dies before a write.
    LoseWrite,
    /// A node's wall clock jumps.
    JumpClock,
    /// A word or a record in a ring is overwritten.
    CorruptRing,
    /// storaged is stopped while more is written than its ring holds.
    FillRing,
    /// A daemon's memory is limited to little more than it uses.
    LimitMemory,
    /// A node is started without its data, and must be refused.
    RemoveData,
    /// A node is started on a copy of its data; if a part is missing, it must be refused.
    CopyData,
    /// One byte of a table is changed, and the node must be rebuilt.
    EditTree,
    /// A state machine differs in one entry, and the node must be rebuilt.
    OddOutcome,
    /// A member of another cluster is killed while that forms.
    KillForming,
    /// A member of another cluster is stopped while that forms.
    StopForming,
    /// A member of another cluster is killed while its nodes discover each other.
    KillDiscovering,
    /// A node joins, is killed meanwhile, and leaves.
    Join,
    /// A node joins, moves to another address, and leaves.
    Move,
    /// A member's disk is lost, and an empty node takes its place.
    Replace,
    /// Another cluster is upgraded from release 0.1.0, and a member is killed while that is finished.
    Raise,
    /// A partition is split among the clients' keys; half of the time a daemon or a node is killed meanwhile.
    SplitPartition,
    /// A replica is moved to another node, with the same.
    MoveReplica,
    /// Another node is made the leader of a partition.
    MoveLeader,
}

/// What a fault needs from the machine or the executable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requirement {
    /// Nothing.
    Nothing,
    /// Nodes in network namespaces.
    Network,
    /// A file system for each node.
    Disk,
    /// Control groups that limit memory.
    ControlGroups,
    /// An executable with injectable faults.
    InjectableFaults,
    /// The executable of release 0.1.0.
    FirstRelease,
    /// A cluster that was started with `--partitions`.
    Partitions,
}

/// How much of the cluster a fault can stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A daemon, which its supervisor restarts at once.
    Daemon,
    /// A node, or its connections to the others.
    Node,
    /// So many nodes that there is no quorum.
    Cluster,
}

impl Scope {
    /// Longest promised pause of writes after one such fault, in ms: LIVE-1, and LIVE-2 with default settings (lease, election timeout, 500 ms).
    pub fn gap_limit_ms(self) -> Option<u64> {
        match self {
            Scope::Daemon => Some(200),
            Scope::Node => Some(2_500),
            Scope::Cluster => None,
        }
    }

    /// The promise, and the pause in ms that breaks it even on a busy machine.
    pub fn gap_alarm_ms(self) -> Option<(&'static str, u64)> {
        match self {
            Scope::Daemon => Some(("LIVE-1", 2_000)),
            Scope::Node => Some(("LIVE-2", 5_000)),
            Scope::Cluster => None,
        }
    }
}

/// The fault with this name.
pub fn by_name(name: &str) -> Option<&'static Fault> {
    FAULTS.iter().find(|fault| fault.name == name)
}

/// A fault, as the table has it.
#[derive(Debug)]
pub struct Fault {
    /// Its name, for `--faults` and in results.
    pub name: &'static str,
    /// What it does.
    pub action: Action,
    /// What it needs; faults whose need is not met are left out.
    pub need: Requirement,
    /// How much of the cluster it can stop.
    pub scope: Scope,
    /// Shortest and longest duration, in ms; (0, 0): it has none.
    pub duration_ms: (u64, u64),
    /// Relative frequency among the faults of a schedule.
    pub weight: u64,
}

const fn fault(name: &'static str, action: Action, scope: Scope, duration_ms: (u64, u64), weight: u64) -> Fault {
    let need = match action {
        Action::Halves
        | Action::IsolateLeader
        | Action::OneWay
        | Action::Bridge
        | Action::Flap
        | Action::Delay
        | Action::Slow
        | Action::Loss
        | Action::Reset
        | Action::Refuse
        | Action::DeafLeader
        | Action::Far
| Action::KillDiscovering
// A node on an incomplete copy must not reach the cluster.
        | Action::CopyData => Requirement::Network,
        Action::StallDisk | Action::StutterDisk | Action::FillDisk => Requirement::Disk,
        Action::LimitMemory => Requirement::ControlGroups,
        Action::SlowWrites
        | Action::FailWrite
        | Action::FailCreate
        | Action::TearWrite
        | Action::LoseWrite
        | Action::OddOutcome
        | Action::JumpClock => Requirement::InjectableFaults,
        Action::Raise => Requirement::FirstRelease,
        Action::SplitPartition | Action::MoveReplica | Action::MoveLeader => Requirement::Partitions, _ => Requirement::Nothing,
    };
    Fault { name, action, need, scope, duration_ms, weight }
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
    fault("net-bridge", Action::Bridge, Scope::Node, (300, 4000), 3),
    fault("net-flap", Action::Flap, Scope::Node, (800, 4000), 3),
    fault("net-delay", Action::Delay, Scope::Node, (500, 4000), 3),
    fault("net-slow", Action::Slow, Scope::Node, (500, 4000), 2),
    fault("net-loss", Action::Loss, Scope::Node, (500, 3000), 3),
    fault("net-reset", Action::Reset, Scope::Node, (50, 1000), 4),
    fault("net-refuse", Action::Refuse, Scope::Node, (200, 2000), 2),
    // Long enough to show a cluster that does not recover.
    fault("net-deaf", Action::DeafLeader, Scope::Node, (3000, 8000), 2),
    fault("net-far", Action::Far, Scope::Node, (1000, 6000), 2),
    fault("disk-stall", Action::StallDisk, Scope::Node, (50, 4000), 4),
    fault("disk-stutter", Action::StutterDisk, Scope::Node, (300, 3000), 2),
    fault("disk-full", Action::FillDisk, Scope::Node, (200, 2500), 3),
    fault("io-slow", Action::SlowWrites, Scope::Node, (100, 3000), 3),
    fault("io-fail", Action::FailWrite, Scope::Node, (0, 1000), 2),
    fault("io-nospace", Action::FailCreate, Scope::Node, (300, 3000), 2),
    fault("io-tear", Action::TearWrite, Scope::Node, (0, 0), 4),
    fault("io-lose", Action::LoseWrite, Scope::Node, (0, 0), 4),
    fault("clock-jump", Action::JumpClock, Scope::Node, (50, 6000), 4),
    fault("ring-corrupt", Action::CorruptRing, Scope::Node, (100, 300), 4),
    fault("ring-full", Action::FillRing, Scope::Node, (200, 950), 1),
    fault("memory-limit", Action::LimitMemory, Scope::Node, (200, 2500), 2),
    fault("data-removed", Action::RemoveData, Scope::Node, (0, 500), 1),
    fault("data-copied", Action::CopyData, Scope::Node, (200, 2000), 1),
    fault("tree-edited", Action::EditTree, Scope::Node, (0, 0), 2),
    fault("odd-outcome", Action::OddOutcome, Scope::Node, (0, 0), 2),
    // Scope `Cluster`: pauses say nothing while three more nodes start.
    fault("form-kill", Action::KillForming, Scope::Cluster, (0, 1500), 1),
    fault("form-stop", Action::StopForming, Scope::Cluster, (0, 1500), 1),
    fault("form-discover", Action::KillDiscovering, Scope::Cluster, (0, 1500), 1),
    fault("member-join", Action::Join, Scope::Node, (0, 1500), 2),
    fault("member-move", Action::Move, Scope::Cluster, (0, 1500), 1),
    fault("member-replace", Action::Replace, Scope::Node, (0, 1000), 2),
    fault("member-raise", Action::Raise, Scope::Cluster, (0, 500), 1),
    fault("partition-split", Action::SplitPartition, Scope::Node, (0, 150), 50),
    fault("partition-move", Action::MoveReplica, Scope::Node, (0, 400), 25),
    fault("partition-lead", Action::MoveLeader, Scope::Node, (0, 0), 10),
];

/// The faults in a comma-separated list of names, families such as `net`, `all` or `none`; in the table's order.
///
/// # Errors
/// A word names no fault; the message lists all names.
pub fn parse_list(list: &str) -> Result<Vec<&'static Fault>, String> {
    let words: Vec<&str> = list.split(',').map(str::trim).collect();
    let names = |word: &str, fault: &Fault| {
        let rest = fault.name.strip_prefix(word);
        word == "all" || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
    };
    for word in &words {
        if *word != "none" && !FAULTS.iter().any(|fault| names(word, fault)) {
            let known: Vec<&str> = FAULTS.iter().map(|fault| fault.name).collect();
            return Err(format!("--faults: '{word}' names none of all, none, {}", known.join(", ")));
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

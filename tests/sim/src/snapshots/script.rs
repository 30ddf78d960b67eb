//! The steps from which the schedules are built. Each runs the cluster until it has taken effect.

use super::stage::Rule;
use super::{Crash, NODES};
use crate::cluster::Cluster;
use crate::executor::Panicked;
use crate::gateway::connection_broke;
use crate::network::ConnectionKey;
use crate::partitions;
use crate::run::{RECOVERY_TIMEOUT_NS, SECOND};
use mareedb_consensusd::messages::raft::AppendRequest;
use mareedb_consensusd::raft::Raft;
use mareedb_consensusd::replica::Replica;
use mareedb_ipc::Role;
use mareedb_ipc::wire::stable::command::{Command, Stamp, encode_command};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, LogPosition, META_GROUP, Revision};
use mareedb_storaged::log::index::Group;
use mareedb_storaged::shard::simulated::{SimShard, Thread};
use std::cell::Cell;
use std::rc::Rc;

/// The interval between campaigns. The voters reject them until the previous leader's lease has expired.
const CAMPAIGN_INTERVAL_NS: u64 = SECOND / 5;
/// How long the follower's disk stalls, so that a restarted daemon finds the installation still unrecorded.
const STALL_NS: u64 = SECOND / 5;
/// Stands for the position of a log or a state that is empty or not running.
const NOWHERE: LogPosition = LogPosition { term: 0, index: 0 };

/// The reason why a script ends early.
pub(super) enum Halt {
    Panicked(Panicked),
    /// A violation has been reported.
    Violated,
}

/// A running script.
pub(super) struct Script<'a> {
    pub(super) cluster: &'a Rc<Cluster>,
    /// All nodes. The first leads the meta group, so it is the only one that would not hand over the data group.
    pub(super) nodes: [usize; NODES],
    /// The term of the latest election.
    term: Cell<u64>,
}

impl<'a> Script<'a> {
    pub(super) fn start(cluster: &'a Rc<Cluster>) -> Result<Script<'a>, Halt> {
        let stage = &cluster.stage;
        stage.is_open.set(true);
        let mut script = Script { cluster, nodes: std::array::from_fn(|node| node), term: Cell::new(0) };
        let meta_leader = || cluster.node_of(partitions::view(cluster)?.group(META_GROUP)?.leader?);
        script.wait("all replicas run", || stage.replicas.borrow().len() == NODES && meta_leader().is_some())?;
        script.nodes.rotate_left(meta_leader().expect("the meta group has a leader"));
        script.term.set(script.settle()?.term);
        Ok(script)
    }

    pub(super) fn note(&self, step: &str) {
        self.cluster.world.note(|| format!("script: {step}"));
    }

    /// Runs the cluster for at most `limit_ns`, and returns whether `condition` holds.
    fn run(&self, limit_ns: u64, condition: impl Fn() -> bool) -> Result<bool, Halt> {
        let cluster = self.cluster;
        cluster.world.run(limit_ns, &|| cluster.is_violated() || condition()).map_err(Halt::Panicked)?;
        if cluster.is_violated() { Err(Halt::Violated) } else { Ok(condition()) }
    }

    fn check(&self, id: &'static str, holds: bool, claim: &str) -> Result<(), Halt> {
        if !holds {
            self.cluster.report_violation(id, format!("expected that {claim}"));
            return Err(Halt::Violated);
        }
        self.note(claim);
        Ok(())
    }

    /// Checks a precondition of the schedule.
    pub(super) fn require(&self, holds: bool, claim: impl AsRef<str>) -> Result<(), Halt> {
        self.check("STAGE", holds, claim.as_ref())
    }

    /// Runs the cluster until `condition`, which `claim` describes, holds.
    pub(super) fn wait(&self, claim: &str, condition: impl Fn() -> bool) -> Result<(), Halt> {
        self.require(self.run(RECOVERY_TIMEOUT_NS, condition)?, claim)
    }

    /// Drops all requests of the data group except those of `speaker`. Its appends must also satisfy `appends`, which
    /// gets the receiving node.
    pub(super) fn allow(&self, speaker: usize, appends: impl Fn(usize, &AppendRequest) -> bool + 'static) {
        self.cluster.stage.rule.replace(Some(Rule { speaker, appends: Box::new(appends) }));
    }

    /// Breaks a node's connections to another, so that it resends lost requests without waiting for a timeout.
    pub(super) fn reconnect(&self, from: usize, to: usize) {
        for bulk in [false, true] {
            connection_broke(self.cluster, ConnectionKey { from, to, bulk });
        }
    }

    pub(super) fn kill_node(&self, node: usize) {
        self.cluster.stage.replicas.borrow_mut().remove(&node);
        self.cluster.kill_node(node, false);
        self.cluster.count_fault();
    }

    fn running_replica(&self, node: usize) -> Option<Replica> {
        self.cluster.stage.replicas.borrow().get(&node).cloned()
    }

    pub(super) fn replica(&self, node: usize) -> Replica {
        self.running_replica(node).expect("the replica should be running")
    }

    /// Returns the end of a node's log, as its consensusd sees it.
    pub(super) fn last(&self, node: usize) -> LogPosition {
        self.running_replica(node).and_then(|replica| replica.log().last()).unwrap_or(NOWHERE)
    }

    /// Returns the last entry that a node's consensusd knows to be applied.
    pub(super) fn applied(&self, node: usize) -> LogPosition {
        self.running_replica(node).and_then(|replica| replica.status().applied).unwrap_or(NOWHERE)
    }

    /// Calls `use_shard` with the only shard of a node's storaged, if that is running.
    fn with_shard<T>(&self, node: usize, use_shard: impl FnOnce(&mut SimShard) -> T) -> Option<T> {
        let storage = self.cluster.nodes[node].storage.borrow().clone()?;
        Some(use_shard(storage.borrow_mut().shard_mut(0)))
    }

    /// Reads the data group's log in a node's storaged, unless a write is in flight.
    fn read_durable<T>(&self, node: usize, read: impl FnOnce(&Group) -> Option<T>) -> Option<T> {
        self.with_shard(node, |shard| {
            let log = shard.log();
            log.index.groups.get(&FIRST_DATA_GROUP).filter(|_| log.durable() == log.issued()).and_then(read)
        })?
    }

    pub(super) fn is_durable(&self, node: usize, last: LogPosition) -> bool {
        self.read_durable(node, |log| log.last) == Some(last)
    }

    /// Returns the position of an entry in the log of a node's storaged.
    pub(super) fn stored_entry(&self, node: usize, index: u64) -> Option<LogPosition> {
        self.with_shard(node, |shard| {
            Some(shard.log().index.groups.get(&FIRST_DATA_GROUP)?.entries.get(&index)?.position)
        })?
    }

    /// Starts an operation in a node's consensusd. Its failure is a violation.
    fn call(&self, node: usize, operation: impl AsyncFnOnce(Raft) -> Result<(), String> + 'static) {
        let (cluster, raft) = (self.cluster.clone(), self.replica(node).raft().clone());
        self.cluster.world.spawn(self.cluster.nodes[node].daemon(Role::Consensus), async move {
            if let Err(error) = operation(raft).await {
                cluster.report_violation("STAGE", format!("an operation of node{} failed: {error}", node + 1));
            }
        });
    }

    /// Lets a node campaign until it wins, and returns its term.
    pub(super) fn elect(&self, node: usize) -> Result<u64, Halt> {
        let won = || self.replica(node).raft().leading_term().filter(|term| *term > self.term.get());
        for _ in 0..RECOVERY_TIMEOUT_NS / CAMPAIGN_INTERVAL_NS {
            self.call(node, async |raft| raft.campaign().await);
            if self.run(CAMPAIGN_INTERVAL_NS, || won().is_some())? {
                break;
            }
        }
        self.require(won().is_some(), format!("node{} is elected", node + 1))?;
        self.term.set(won().expect("the node has won"));
        Ok(self.term.get())
    }

    /// Waits until all replicas have applied the same log, including the leader's first command. Returns its end.
    fn settle(&self) -> Result<LogPosition, Halt> {
        self.wait("all replicas have applied the same log", || {
            let last = self.last(0);
            let before = last.index.checked_sub(1).and_then(|index| self.stored_entry(0, index));
            // The leader's first command follows its blank entry.
            let has_command = last.term >= self.term.get().max(1) && before.is_some_and(|it| it.term == last.term);
            has_command && (0..NODES).all(|node| self.last(node) == last && self.applied(node) == last)
        })?;
        Ok(self.last(0))
    }

    /// Makes a node the leader of replicas with equal logs, and returns the end of those.
    pub(super) fn elect_and_settle(&self, node: usize) -> Result<LogPosition, Halt> {
        self.allow(node, |_, _| true);
        self.elect(node)?;
        self.settle()
    }

    /// Appends commands to the leader's log, and returns the position of the last.
    pub(super) fn propose(&self, leader: usize, commands: Vec<Command>) -> Result<LogPosition, Halt> {
        let end = self.last(leader).index + commands.len() as u64;
        let stamped = commands.into_iter().map(|command| Stamp::at(Revision(0)).prepend_to(&encode_command(&command)));
        self.call(leader, async |raft| raft.propose_all(stamped).await.map(drop));
        self.wait("the leader has appended the commands", || self.last(leader).index >= end)?;
        Ok(self.last(leader))
    }

    /// Commits a membership entry, and returns its position. The members stay the same, so that the coordinator has
    /// nothing to undo.
    pub(super) fn repeat_membership(&self, leader: usize) -> Result<LogPosition, Halt> {
        let since = || self.replica(leader).raft().members().since();
        let before = since();
        self.call(leader, async |raft| {
            let members = raft.members();
            raft.change_members(&members, members.to_membership()).await
        });
        self.wait("a membership entry is committed", || since() != before && since() == Some(self.applied(leader)))?;
        Ok(self.applied(leader))
    }

    /// Purges a node's log up to an applied index. Like the log's retention, the schedules never purge the last entry.
    pub(super) fn purge(&self, node: usize, upto: u64) -> Result<(), Halt> {
        let status = || self.replica(node).status();
        let reaches = |position: Option<LogPosition>| position.is_some_and(|it| it.index >= upto);
        self.call(node, async |raft| raft.snapshot().await);
        self.wait("a snapshot is built", || reaches(status().snapshot))?;
        self.call(node, async move |raft| raft.purge(upto).await);
        self.wait("the log is purged", || reaches(status().purged))
    }

    /// Waits until the leader sends the last chunk of a snapshot to a running replica, and returns the snapshot's
    /// position. That chunk is lost.
    pub(super) fn await_snapshot(&self, follower: usize) -> Result<LogPosition, Halt> {
        let offered = || self.cluster.stage.offered.get().filter(|(to, _)| *to == follower);
        let has_leader = || self.running_replica(follower).is_some_and(|it| it.status().leader.is_some());
        self.wait("the leader sends a snapshot", || offered().is_some() && has_leader())?;
        Ok(offered().expect("a snapshot was sent").1)
    }

    /// Delivers the snapshot, and injects `crash` during its installation. The follower's log agrees with the leader's
    /// up to `common`.
    pub(super) fn install(
        &self,
        leader: usize,
        follower: usize,
        snapshot: LogPosition,
        common: LogPosition,
        crash: Crash,
    ) -> Result<(), Halt> {
        let (cluster, node) = (self.cluster, &self.cluster.nodes[follower]);
        let state = || node.store()?.applied(FIRST_DATA_GROUP)?.last_applied;
        cluster.stage.completes_snapshots.set(true);
        self.reconnect(leader, follower);
        // The script takes the place of the apply thread, so that it continues before the shard's main loop does.
        node.is_apply_stalled.set(true);
        while state().is_none_or(|applied| applied.index < snapshot.index) {
            let has_job = || self.with_shard(follower, |shard| shard.has_work(Thread::Apply)) == Some(true);
            self.wait("the follower's apply thread has a job", has_job)?;
            let worked = self.with_shard(follower, |shard| shard.work(Thread::Apply).map(drop));
            self.require(matches!(worked, Some(Ok(()))), format!("the job succeeds: {worked:?}"))?;
        }
        node.is_apply_stalled.set(false);
        self.require(state() == Some(snapshot), format!("the snapshot at {snapshot} is installed"))?;

        // The installation has waited until all earlier log operations were durable, so a crash leaves this log.
        let ends = self.with_shard(follower, |shard| shard.log().index.groups[&FIRST_DATA_GROUP].last);
        let last = ends.flatten().unwrap_or(NOWHERE);
        let has_no_conflict = last.index < snapshot.index && last.term <= snapshot.term;
        let claim = format!("the log, which ends at {last}, has kept {common} and does not conflict with {snapshot}");
        self.check("RAFT-9", has_no_conflict && last >= common, &claim)?;

        let id = self.replica(follower).id();
        self.crash(follower, snapshot, crash)?;
        let matched = || *self.replica(leader).status().matched.get(&id)?;
        let is_confirmed = self.run(RECOVERY_TIMEOUT_NS, || matched().is_some())?;
        self.check("LIVE", is_confirmed, "the follower confirms the installation")?;
        self.catch_up(leader, follower, snapshot)
    }

    /// Checks that the follower continues from the snapshot with appends. A later snapshot could hide a damaged log.
    fn catch_up(&self, leader: usize, follower: usize, snapshot: LogPosition) -> Result<(), Halt> {
        self.allow(leader, |_, _| true);
        (0..NODES).filter(|other| *other != leader).for_each(|other| self.reconnect(leader, other));
        let end = self.propose(leader, vec![Command::Tick])?;
        let purged = || self.replica(follower).status().purged;
        let follows = self.run(RECOVERY_TIMEOUT_NS, || self.applied(follower) >= end)? && purged() == Some(snapshot);
        self.check("LIVE", follows, "the follower applies the entries after the snapshot")
    }

    fn crash(&self, follower: usize, snapshot: LogPosition, crash: Crash) -> Result<(), Halt> {
        let cluster = self.cluster;
        match crash {
            Crash::Nothing => {}
            Crash::Daemon(role) => {
                cluster.nodes[follower].stalled_until.set(cluster.world.now_ns() + STALL_NS);
                cluster.stage.replicas.borrow_mut().remove(&follower);
                cluster.kill_and_restart(follower, role);
                cluster.count_fault();
            }
            Crash::Node => {
                self.kill_node(follower);
                cluster.power_on(follower);
                cluster.kill(follower, Role::Consensus);
                let is_recorded = || self.read_durable(follower, |log| log.purged) == Some(snapshot);
                let claim = "storaged records the installation in the log without consensusd";
                self.check("RAFT-10", self.run(RECOVERY_TIMEOUT_NS, is_recorded)?, claim)?;
                cluster.start(follower, Role::Consensus);
            }
        }
        Ok(())
    }
}

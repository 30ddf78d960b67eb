//! `cargo sim --snapshots`: stages a snapshot for a follower whose log conflicts with it (RAFT-9), and a crash during
//! the installation (RAFT-10). Random faults hardly ever produce these schedules.
//!
//! The scripts drop requests, kill daemons, and call a replica's own operations. They alter no message and no
//! stored data. A step that does not happen is the violation `STAGE`, so a run that passes has reached its schedule.

mod script;
mod stage;

pub use stage::Stage;

use crate::cluster::Cluster;
use crate::executor::Panicked;
use crate::plan::Plan;
use bytes::Bytes;
use mareedb_consensusd::messages::raft::AppendRequest;
use mareedb_ipc::Role;
use mareedb_ipc::wire::stable::command::{Command, Op, SessionRef, Txn};
use mareedb_ipc::wire::{LogPosition, RandomId};
use script::{Halt, Script};
use std::cell::Cell;
use std::rc::Rc;

const NODES: usize = 5;
/// More entries than one append request holds.
const LONG_TAIL: usize = 600;
/// The size of a log segment. storaged ends a batch once it exceeds a quarter of that.
const SEGMENT_BYTES: u64 = 512 << 10;
/// The number and size of the values that together exceed such a batch, but fit in one append request.
const LARGE_TAIL: (usize, usize) = (16, 10 << 10);

/// The way in which the follower's log conflicts with the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// The log is shorter than the snapshot, but ends in a later term.
    LaterTerm,
    /// The log has another entry at the snapshot's last index, and a committed membership after its commit position.
    AfterMembership,
}

/// What is killed when the follower has installed the snapshot, but its log has not recorded that yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Nothing is killed.
    Nothing,
    /// One daemon is killed, and the rings survive.
    Daemon(Role),
    /// The node is killed with its rings.
    Node,
}

/// The schedule that a run stages.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The follower's log.
    pub conflict: Conflict,
    /// The crash during the installation.
    pub crash: Crash,
}

/// Generates the plan for a seed. Any eight consecutive seeds cover all schedules.
pub fn plan(seed: u64) -> Plan {
    let conflict = if seed.is_multiple_of(2) { Conflict::LaterTerm } else { Conflict::AfterMembership };
    let crash = match seed / 2 % 4 {
        0 => Crash::Nothing,
        1 => Crash::Daemon(Role::Consensus),
        2 => Crash::Daemon(Role::Storage),
        _ => Crash::Node,
    };
    Plan {
        snapshot: Some(Schedule { conflict, crash }),
        nodes: NODES,
        spares: 0,
        migration: None,
        drift_ppm: vec![0; NODES],
        joins_ns: None,
        honest: None,
        fault_free: true,
        faulty_s: 1,
        think_ms: 150,
        value_bytes: 0,
        timing_ms: (0, 500, 1_000),
        delay_us: 200,
        byte_ns: 0,
        write_us: 300,
        ring_bytes: 2 << 20,
        log_bytes: 2 << 20,
        bulk_bytes: 2 << 20,
        segment_bytes: SEGMENT_BYTES,
        // Only the script writes entries and purges logs.
        seal_interval_ms: 86_400_000,
        collects: false,
        retain_bytes: 8 << 20,
        ..Plan::of(seed)
    }
}

/// Runs the schedule on a cluster that has just formed, and then heals it.
pub fn check(cluster: &Rc<Cluster>, schedule: Schedule) -> Result<(), Panicked> {
    let result = Script::start(cluster).and_then(|script| match schedule.conflict {
        Conflict::LaterTerm => later_term(&script, schedule.crash),
        Conflict::AfterMembership => after_membership(&script, schedule.crash),
    });
    cluster.stage.close();
    match result {
        Err(Halt::Panicked(panicked)) => Err(panicked),
        Ok(()) | Err(Halt::Violated) => Ok(()),
    }
}

fn is_heartbeat(request: &AppendRequest) -> bool {
    request.entries.is_empty()
}

/// The snapshot must end with an entry that was committed only after the follower's term, and its sender must not have
/// applied the entry that committed it. This takes four more elections.
fn later_term(script: &Script, crash: Crash) -> Result<(), Halt> {
    let [sender, follower, author, relay, _] = script.nodes;
    let common = script.elect_and_settle(author)?;

    script.note("the leader writes a long tail that it does not replicate");
    script.allow(author, |_, request| is_heartbeat(request));
    script.propose(author, vec![Command::Tick; LONG_TAIL])?;

    script.note("the follower is elected, and does not replicate its first entry");
    script.allow(follower, |_, _| false);
    let later_term = script.elect(follower)?;
    script.wait("the follower logs an entry of its term", || script.last(follower).term == later_term)?;

    script.note("the tail is committed; the sender gets only a part, and the relay does not learn of the commit");
    let sent = Cell::new(common.index);
    script.allow(author, move |to, request| {
        // The other requests to the sender only search for the end of its log.
        if to == sender && request.previous.is_none_or(|it| it.index <= sent.get()) {
            let Some(last) = request.entries.last().map(|it| it.position) else { return true };
            if last.term > common.term {
                return false;
            }
            sent.set(sent.get().max(last.index));
        }
        to != follower && !(to == relay && request.committed > Some(common))
    });
    script.elect(author)?;
    let beyond_follower = script.last(follower).index + 1;
    script.wait("the sender applies a part of the tail", || script.applied(sender).index > beyond_follower)?;
    script.purge(sender, beyond_follower)?;

    script.note("the sender gets the rest from the relay, which cannot commit anything");
    script.allow(relay, move |to, request| to == sender || (to != follower && is_heartbeat(request)));
    let relays_term = script.elect(relay)?;
    script.wait("the sender has the relay's log", || script.last(sender).term == relays_term)?;

    script.note("the sender is elected, and replicates only to the follower");
    script.allow(sender, move |to, request| to == follower || is_heartbeat(request));
    script.elect(sender)?;
    let snapshot = script.await_snapshot(follower)?;
    let last = script.last(follower);
    script.require(
        last.index < snapshot.index && last.term > snapshot.term,
        format!("the log, which ends at {last}, is shorter than the snapshot at {snapshot} and has a later term"),
    )?;
    script.install(sender, follower, snapshot, common, crash)
}

/// The follower must lose the commit position that came with two membership entries. The next leader must purge its own
/// first entry before it reaches the follower, because its search for a common entry would truncate the follower's log.
fn after_membership(script: &Script, crash: Crash) -> Result<(), Halt> {
    let [sender, follower, author, ..] = script.nodes;
    script.elect_and_settle(author)?;

    script.note("two membership entries are committed without the follower");
    script.allow(author, move |to, request| to != follower || is_heartbeat(request));
    let first = script.repeat_membership(author)?;
    let second = script.repeat_membership(author)?;
    script.wait("the sender has both entries", || script.last(sender) == second)?;

    script.note("only the follower gets them with a large tail, and crashes before it logs the commit position");
    script.allow(author, |_, request| is_heartbeat(request));
    let tail = script.propose(author, vec![large_write(); LARGE_TAIL.0])?;
    script.allow(author, move |to, request| to == follower || is_heartbeat(request));
    script.reconnect(author, follower);
    script.wait("the tail is durable on the follower", || script.is_durable(follower, tail))?;
    script.kill_node(follower);

    script.note("the sender is elected, and purges the entry at which the logs diverge");
    script.allow(sender, |_, _| true);
    script.elect(sender)?;
    script.wait("the sender applies two entries", || script.applied(sender).index >= second.index + 2)?;
    script.purge(sender, second.index + 1)?;

    script.cluster.power_on(follower);
    let snapshot = script.await_snapshot(follower)?;
    let status = script.replica(follower).status();
    // The second membership entry proves to the follower that the first is committed.
    script.require(
        status.members.since() == Some(second) && status.committed < Some(first),
        format!("the memberships at {first} and {second} follow the commit position {:?}", status.committed),
    )?;
    let own = script.stored_entry(follower, snapshot.index);
    script.require(
        own == Some(LogPosition { term: tail.term, ..snapshot }) && snapshot.term > tail.term,
        format!("the follower's entry {own:?} conflicts with the snapshot at {snapshot}"),
    )?;
    script.install(sender, follower, snapshot, second, crash)
}

/// Returns a write that is never committed.
fn large_write() -> Command {
    let put = Op::Put { key: "uncommitted".into(), value: Bytes::from(vec![0; LARGE_TAIL.1]) };
    Command::Write {
        origin: SessionRef { session: RandomId(1), sequence: 1, low_water: 1 },
        epoch: 1,
        idempotency: None,
        txn: Txn { success: vec![put], ..Txn::default() },
    }
}

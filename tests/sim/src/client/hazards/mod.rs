//! Stages the hazards of transactions across partitions (ADR 70), one after another and before the random faults start.
//! Most need a delay at one exact step, which random faults hardly ever produce.
//!
//! Each transaction writes a new key in the first partition and one in the last. If the cluster does not follow the
//! script, a hazard is skipped or has no effect, so the checks do not depend on the timing.

mod stage;

use super::request::WriteResult;
use super::{Client, Clients, EPOCH, STAGER, get};
use crate::cluster::Cluster;
use crate::gateway;
use futures::future::join;
use mareedb_history::{Call, MicroOp, Response};
use mareedb_ipc::once::Failure;
use mareedb_ipc::two_phase::Step;
use mareedb_ipc::wire::gateway::{Deadline, ToConsensus};
use mareedb_ipc::wire::stable::command::{Command, IdempotencyKey, Op, Outcome, encode_command};
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::stable::two_phase::{Decision, HOLD_MS};
use mareedb_ipc::wire::{FIRST_DATA_GROUP, META_GROUP, Revision};
use stage::{FIRST, LAST, Stage, keys_of, sleep_ms};
use std::rc::Rc;

/// The number of late attempts after which holds last long enough for any hazard.
const LONG_HOLDS: u8 = 3;
/// The time after which a leader with holds takes tickets so rarely that a script can act between two of them.
const QUIET_MS: u64 = 170;

/// Splits the keys, and stages each hazard.
pub async fn stage_hazards(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64) {
    let mut stage = Stage::new(Client::new(cluster, clients.clone(), seed, STAGER));
    if stage.prepare().await.is_some() {
        Box::pin(read_before_delayed_write(&mut stage)).await;
        Box::pin(get_during_delayed_write(&mut stage)).await;
        Box::pin(read_and_repeat_finish(&mut stage)).await;
        Box::pin(retry_before_commit(&mut stage)).await;
        Box::pin(give_up_during_commit(&mut stage)).await;
        Box::pin(write_during_round(&mut stage)).await;
        Box::pin(close_while_ticket_is_delayed(&mut stage)).await;
        Box::pin(commit_after_deadline(&mut stage)).await;
        Box::pin(elect_twice_during_round(&mut stage)).await;
        Box::pin(split_during_and_before_hold(&mut stage)).await;
        Box::pin(outlast_election_and_abandon_retry(&mut stage)).await;
    }
    clients.are_hazards_staged.set(true);
}

/// PART-10: a write's ticket is delayed until a reader has closed a later one.
async fn read_before_delayed_write(stage: &mut Stage) -> Option<()> {
    let (cluster, group) = (stage.client.cluster.clone(), stage.group_of(LAST));
    let (link, step_ms) = ((stage.leader(META_GROUP)?, stage.leader(group)?), stage.client.step_ns() / 1_000_000 + 10);
    // This opens the session.
    stage.put().await?;
    let (put, mut issuer, mut reader) = (stage.put(), stage.sender_to(META_GROUP), stage.sender_to(group));
    cluster.cut(vec![link]);
    let read = async {
        sleep_ms(step_ms).await;
        let mut found = None;
        if let Ok(ticket) = issuer.take_ticket().await {
            found = reader.read(&get(LAST, Some(ticket.0))).await.ok().map(|items| (ticket, items));
        }
        let delayed = cluster.network.borrow_mut().heal(vec![link]);
        cluster.send_held(delayed);
        found
    };
    let (ticket, before) = join(put, read).await.1?;
    let after = reader.read(&get(LAST, Some(ticket.0))).await.ok()?;
    if after != before {
        stage.report("PART-10", format!("{LAST} has changed at the closed revision {ticket}"));
    }
    Some(())
}

/// LIN-5: a write's ticket is delayed until a client has read another partition at a later one, and then gets the key.
/// The script only records the three operations, and leaves it to the list checker to find their cycle.
async fn get_during_delayed_write(stage: &mut Stage) -> Option<()> {
    let (cluster, group) = (stage.client.cluster.clone(), stage.group_of(LAST));
    let (link, step_ms) = ((stage.leader(META_GROUP)?, stage.leader(group)?), stage.client.step_ns() / 1_000_000 + 10);
    let [written, other] = [LAST, FIRST].map(|prefix| format!("{prefix}.list"));
    let (mut writer, mut reader) = (stage.sender_to(group).into_temporary(), stage.sender_to(group).into_temporary());
    let (mut issuer, mut lister) = (stage.sender_to(META_GROUP), stage.sender_for(FIRST).into_temporary());
    let lists = |results, revision| mareedb_history::Outcome::Ok(Response::Lists { results, revision });
    cluster.cut(vec![link]);
    let append = async {
        let (start_ns, put) = (cluster.world.now_ns(), Op::Put { key: written.clone().into(), value: "1".into() });
        let outcome = match writer.send(put.into(), EPOCH, None).await {
            WriteResult::Done(result) => lists(vec![None], Some(result.revision.0)),
            WriteResult::Rejected(reason) | WriteResult::Unknown(reason) => mareedb_history::Outcome::Unknown(reason),
        };
        writer.record(start_ns, Call::Lists(vec![MicroOp::Append { key: written.clone(), element: 1 }]), outcome);
    };
    let read = async {
        sleep_ms(step_ms).await;
        let start_ns = cluster.world.now_ns();
        if let Ok(ticket) = issuer.take_ticket().await
            && lister.read(&get(&other, Some(ticket.0))).await.is_ok()
        {
            let listed = lists(vec![Some(Vec::new())], Some(ticket.0));
            lister.record(start_ns, Call::Lists(vec![MicroOp::Read { key: other }]), listed);
        }
        sleep_ms(1).await;
        let start_ns = cluster.world.now_ns();
        if let Ok(items) = reader.read(&get(&written, None)).await {
            let got = lists(vec![Some(items.iter().map(|_| 1).collect())], None);
            reader.record(start_ns, Call::Lists(vec![MicroOp::Read { key: written.clone() }]), got);
        }
        let delayed = cluster.network.borrow_mut().heal(vec![link]);
        cluster.send_held(delayed);
    };
    Box::pin(join(append, read)).await;
    Some(())
}

/// TXN-6, TXN-9: the keys are read before their partitions know the decision. TXN-4: a `Finish` is then logged again
/// after a later write, as when a leader has stopped waiting for the outcome of the first.
async fn read_and_repeat_finish(stage: &mut Stage) -> Option<()> {
    let transaction = stage.transaction();
    let held = stage.hold(&transaction, 0).await?;
    sleep_ms(QUIET_MS).await;
    let outcome = stage.commit(&held).await;
    stage.check(&transaction, outcome.as_ref()).await;

    let Outcome::Committed { revision } = outcome? else { return None };
    let written = stage.put().await?;
    let decision = Box::new(Decision { revision, id: held.id, succeeded: true, writers: Vec::new(), result: None });
    let mut sender = stage.sender_for(LAST);
    sender.propose(encode_command(&Command::Finish { decision, after: Revision(0) })).await.ok()?;
    let clock = sender.read_page(&get(LAST, None)).await.ok()?.revision;
    if clock < written {
        stage.report("TXN-4", format!("a repeated Finish has set the clock back from {written} to {clock}"));
    }
    Some(())
}

/// TXN-2: a retry arrives before the commit. The transaction only reads, so nothing but its idempotency key conflicts.
async fn retry_before_commit(stage: &mut Stage) -> Option<()> {
    let mut transaction = stage.transaction();
    transaction.txn.success = keys_of(&transaction).into_iter().map(|key| Op::Get { key: key.into() }).collect();
    transaction.idempotency = Some(IdempotencyKey { key: "hazard".into(), fingerprint: 1 });
    let first = stage.hold(&transaction, 0).await?;
    let retry = stage.hold(&transaction, 0).await;
    let outcomes = [stage.commit(&first).await?, stage.commit(&retry?).await?];
    if outcomes.iter().all(|outcome| matches!(outcome, Outcome::Committed { .. })) {
        stage.report("ONCE-1", format!("a transaction and its retry have both committed: {outcomes:?}"));
    }
    Some(())
}

/// TXN-10: the gateway gives up while its commit is still on its way.
async fn give_up_during_commit(stage: &mut Stage) -> Option<()> {
    let transaction = stage.transaction();
    let mut held = stage.hold(&transaction, 0).await?;
    if let Step::End { release, .. } = held.coordinator.on_result(META_GROUP, Err(Failure::OutcomeUnknown))? {
        stage.client.release(held.id, release).await;
    }
    let outcome = stage.commit(&held).await;
    stage.check(&transaction, outcome.as_ref()).await;
    Some(())
}

/// TXN-7: the disks delay a round, and a participant takes a ticket when the time has passed the round's.
async fn write_during_round(stage: &mut Stage) -> Option<()> {
    const STALL_MS: u64 = 60;
    let (cluster, transaction) = (stage.client.cluster.clone(), stage.transaction());
    let held = stage.hold(&transaction, 0).await?;
    for node in &cluster.nodes {
        node.stalled_until.set(cluster.world.now_ns() + STALL_MS * 1_000_000);
    }
    let (commit, put) = (stage.commit(&held), stage.put());
    let later_put = async {
        sleep_ms(STALL_MS / 3).await;
        put.await
    };
    let (outcome, _) = join(commit, later_put).await;
    stage.check(&transaction, outcome.as_ref()).await;
    Some(())
}

/// TXN-9: a write's ticket is delayed until the transaction has committed, and a reader has begun to close a later one.
async fn close_while_ticket_is_delayed(stage: &mut Stage) -> Option<()> {
    let (cluster, transaction) = (stage.client.cluster.clone(), stage.transaction());
    let (group, step_ms) = (stage.group_of(LAST), stage.client.step_ns() / 1_000_000 + 10);
    let (meta_leader, leader) = (stage.leader(META_GROUP)?, stage.leader(group)?);
    let held = stage.hold(&transaction, 0).await?;
    let (put, commit, mut reader) = (stage.put(), stage.commit(&held), stage.sender_to(META_GROUP));
    cluster.cut(vec![(meta_leader, leader)]);
    let commit_and_close = async {
        sleep_ms(step_ms).await;
        let outcome = commit.await;
        if let Ok(revision) = reader.take_ticket().await {
            let _closing = gateway::call(&cluster, leader, |call| ToConsensus::Close { call, group, revision });
            sleep_ms(step_ms).await;
        }
        let delayed = cluster.network.borrow_mut().heal(vec![(meta_leader, leader)]);
        cluster.send_held(delayed);
        outcome
    };
    let (_, outcome) = join(put, commit_and_close).await;
    stage.check(&transaction, outcome.as_ref()).await;
    Some(())
}

/// TXN-3: the gateway pauses until the partitions have dropped its holds, and then commits.
async fn commit_after_deadline(stage: &mut Stage) -> Option<()> {
    let (cluster, transaction) = (stage.client.cluster.clone(), stage.transaction());
    let held = stage.hold(&transaction, 0).await?;
    if stage.until(4 * HOLD_MS, || !crate::holds::exist(cluster.nodes.iter())).await.is_none() {
        stage.report("TXN-3", format!("the holds of {} do not expire", held.id));
    }
    let outcome = stage.commit(&held).await;
    stage.check(&transaction, outcome.as_ref()).await;
    Some(())
}

/// TXN-3: a round waits for a higher ceiling, which its leader is slow to apply. Meanwhile another node leads and
/// issues a ticket to a participant, and the first node is elected again.
async fn elect_twice_during_round(stage: &mut Stage) -> Option<()> {
    /// A jump that revisions follow at once, and that passes a ceiling which has not been raised for a moment.
    const JUMP_MS: i64 = 490;
    let (cluster, transaction, group) = (stage.client.cluster.clone(), stage.transaction(), stage.group_of(LAST));
    let (first, second) = (stage.leader(META_GROUP)?, stage.leader(group)?);
    let held = stage.hold(&transaction, LONG_HOLDS).await?;
    cluster.nodes[first].is_apply_stalled.set(true);
    sleep_ms(50).await;
    cluster.world.set_wall(first, JUMP_MS);
    let deadline = Deadline::after(cluster.world.up_us_of(first), super::request::PROPOSAL_TTL);
    let propose = |call| ToConsensus::Propose { call, group: META_GROUP, command: held.commit.clone(), deadline };
    let _unanswered = gateway::call(&cluster, first, propose);
    sleep_ms(20).await;
    cluster.world.set_wall(first, 0);
    if stage.transfer_meta(first, second).await.is_some() {
        stage.put().await;
        stage.transfer_meta(second, first).await;
    }
    cluster.nodes[first].is_apply_stalled.set(false);
    let outcome = stage.commit(&held).await;
    stage.check(&transaction, outcome.as_ref()).await;
    Some(())
}

/// TXN-5: a participant is told to split while it has a hold. Another gateway then plans with the old boundaries.
async fn split_during_and_before_hold(stage: &mut Stage) -> Option<()> {
    /// The time within which a split that does not wait has begun.
    const SPLIT_MS: u64 = 700;
    let (during, after, old_partitions) = (stage.transaction(), stage.transaction(), stage.client.partitions());
    let held = stage.hold(&during, LONG_HOLDS).await?;
    let (split, commit) = (stage.request(PartitionAction::Split { at: "p".into() }), stage.commit(&held));
    let later_commit = async {
        sleep_ms(SPLIT_MS).await;
        commit.await
    };
    let (_, outcome) = join(split, later_commit).await;
    let is_split = stage.await_partitions(old_partitions.len() + 1).await;
    stage.check(&during, outcome.as_ref()).await;

    is_split?;
    let held = stage.hold_in(&after, old_partitions, 0).await?;
    let outcome = stage.commit(&held).await;
    stage.check(&after, outcome.as_ref()).await;
    Some(())
}

/// TXN-3: a retry with long holds is slow, and a participant gets a new leader meanwhile. Its holds must last. Those of
/// a second retry must end soon after its gateway has died.
async fn outlast_election_and_abandon_retry(stage: &mut Stage) -> Option<()> {
    let (cluster, slow, abandoned) = (stage.client.cluster.clone(), stage.transaction(), stage.transaction());
    let are_resolved = || !crate::holds::exist(cluster.nodes.iter());
    // The end of another abandoned hold would overtake these.
    stage.until(2 * HOLD_MS, are_resolved).await?;
    let start_ns = cluster.world.now_ns();
    let held = stage.hold(&slow, LONG_HOLDS).await?;
    // The last partition has just been split, so its leader would stay for some seconds.
    stage.replace_leader(FIRST_DATA_GROUP).await;
    sleep_ms(3 * HOLD_MS / 2).await;
    let outcome = stage.commit(&held).await;
    let took_ms = (cluster.world.now_ns() - start_ns) / 1_000_000;
    if outcome == Some(Outcome::Aborted) && took_ms < 6 * HOLD_MS {
        stage.report("TXN-3", format!("{} was aborted after {took_ms} ms although its gateway is alive", held.id));
    }
    stage.check(&slow, outcome.as_ref()).await;

    let id = stage.hold(&abandoned, LONG_HOLDS).await?.id;
    if stage.until(2 * HOLD_MS, are_resolved).await.is_none() {
        stage.report("TXN-3", format!("the holds of {id} outlast their gateway by more than two seconds"));
    }
    Some(())
}

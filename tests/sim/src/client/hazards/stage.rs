//! The steps from which the hazards are staged. They run the real coordinator, but stop it before its commit.

use crate::client::request::WriteResult;
use crate::client::{Client, EPOCH, get, txn_of};
use crate::operator::Operator;
use crate::{gateway, partitions};
use bytes::Bytes;
use futures::future::{LocalBoxFuture, join_all};
use mareedb_history::{Call, Random};
use mareedb_ipc::once::Request;
use mareedb_ipc::two_phase::{Acquisition, Coordinator, Partition, Step, Transaction};
use mareedb_ipc::wire::gateway::{AdminRequest, ToConsensus};
use mareedb_ipc::wire::stable::command::{Op, Outcome, Txn};
use mareedb_ipc::wire::stable::members::MembersAction;
use mareedb_ipc::wire::stable::partition::PartitionAction;
use mareedb_ipc::wire::stable::two_phase::TxnId;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::wire::{GroupId, META_GROUP, RandomId, Revision};
use mareedb_ipc::world::Timer;
use std::rc::Rc;
use std::time::Duration;

/// The prefix of the keys in the first partition.
pub(super) const FIRST: &str = "b.hazard";
/// The prefix of the keys in the last partition, and the key that its ordinary writes use.
pub(super) const LAST: &str = "t.hazard";
/// The time after which a script stops waiting for a split or a new leader.
const CHANGE_MS: u64 = 8_000;
const POLL_MS: u64 = 10;

pub(super) async fn sleep_ms(ms: u64) {
    Timer::after(Duration::from_millis(ms)).await;
}

pub(super) fn keys_of(transaction: &Transaction) -> Vec<String> {
    transaction.txn.ops().filter_map(|op| Some(String::from_utf8_lossy(op.keys()?.0).into_owned())).collect()
}

/// An attempt that has all of its holds.
pub(super) struct Held<'a> {
    pub(super) id: TxnId,
    pub(super) coordinator: Coordinator<'a>,
    /// The encoded commit, which has not been sent.
    pub(super) commit: Bytes,
    _request: Request,
    _alive: Rc<()>,
}

pub(super) struct Stage {
    pub(super) client: Client,
    transactions: u64,
}

impl Stage {
    pub(super) fn new(client: Client) -> Stage {
        Stage { client, transactions: 0 }
    }

    /// Splits the keys, and has the last partition led by another node than the meta group.
    pub(super) async fn prepare(&mut self) -> Option<()> {
        self.request(PartitionAction::Split { at: partitions::FIRST_BOUNDARY.into() }).await;
        self.await_partitions(2).await?;
        let (view, group) = (partitions::view(&self.client.cluster)?, self.group_of(LAST));
        let meta_leader = view.group(META_GROUP)?.leader?;
        let partition = view.group(group)?;
        // The current leader comes first, because a new one keeps its group for some seconds.
        let other =
            partition.leader.into_iter().chain(partitions::voters(partition)).find(|node| *node != meta_leader)?;
        self.request(PartitionAction::Lead { group, node: view.member(other)?.name.clone() }).await;
        let other = self.client.cluster.node_of(other)?;
        self.until(CHANGE_MS, || self.leader(group) == Some(other)).await
    }

    pub(super) fn report(&self, id: &'static str, message: String) {
        self.client.cluster.report_violation(id, message);
    }

    /// Waits for a condition, but returns `None` after about `ms` milliseconds.
    pub(super) async fn until(&self, ms: u64, condition: impl Fn() -> bool) -> Option<()> {
        for _ in 0..ms / POLL_MS {
            if condition() {
                return Some(());
            }
            sleep_ms(POLL_MS).await;
        }
        self.client.cluster.world.note(|| "the cluster does not follow the script".into());
        None
    }

    /// Sends an operator's request.
    pub(super) fn request(&mut self, action: PartitionAction) -> LocalBoxFuture<'static, bool> {
        let mut operator = Operator::new(self.client.cluster.clone(), Random::of(self.client.rng.next_u64(), 23));
        Box::pin(async move { operator.submit(MembersAction::Partition(action)).await })
    }

    /// Waits until there are `count` partitions that accept writes, and adopts their boundaries.
    pub(super) async fn await_partitions(&mut self, count: usize) -> Option<()> {
        let cluster = self.client.cluster.clone();
        let is_done = |view: ClusterView| {
            let all = view.partitions();
            all.len() == count
                && all.iter().all(|it| it.leader.is_some() && it.partition.as_ref().is_some_and(|it| !it.is_splitting))
        };
        self.until(CHANGE_MS, || partitions::view(&cluster).is_some_and(is_done)).await?;
        self.client.learn_routes(&partitions::view(&cluster)?);
        Some(())
    }

    /// Returns the node whose own view shows it as the leader of a group.
    pub(super) fn leader(&self, group: GroupId) -> Option<usize> {
        (0..self.client.cluster.nodes.len()).find(|node| self.leads(*node, group))
    }

    fn leads(&self, node: usize, group: GroupId) -> bool {
        let gateway = self.client.cluster.nodes[node].gateway.borrow();
        let leader = gateway.view.as_ref().and_then(|view| view.group(group)?.leader);
        leader.is_some() && leader == gateway.id()
    }

    /// Has another node lead a partition, and waits briefly for that.
    pub(super) async fn replace_leader(&mut self, group: GroupId) -> Option<()> {
        let view = partitions::view(&self.client.cluster)?;
        let partition = view.group(group)?;
        let other = partitions::voters(partition).find(|node| Some(*node) != partition.leader)?;
        self.request(PartitionAction::Lead { group, node: view.member(other)?.name.clone() }).await;
        let other = self.client.cluster.node_of(other)?;
        self.until(CHANGE_MS / 4, || self.leader(group) == Some(other)).await
    }

    /// Transfers the leadership of the meta group between two nodes.
    pub(super) async fn transfer_meta(&self, from: usize, to: usize) -> Option<()> {
        let cluster = &self.client.cluster;
        let request = AdminRequest::TransferLeadership { to: cluster.nodes[to].gateway.borrow().id() };
        let reply = gateway::call(cluster, from, |call| ToConsensus::Admin { call, request })?.await;
        cluster.world.note(|| format!("the meta group is transferred to node{}: {reply:?}", to + 1));
        self.until(CHANGE_MS, || self.leads(to, META_GROUP)).await
    }

    pub(super) fn group_of(&mut self, key: &str) -> GroupId {
        self.client.route(key.as_bytes());
        self.client.routes.group
    }

    /// Returns a client whose first request reaches the leader of a group.
    pub(super) fn sender_to(&mut self, group: GroupId) -> Client {
        let sender = self.client.sender_to(group);
        Client { leader: self.leader(group).unwrap_or(sender.leader), is_patient: true, ..sender }
    }

    pub(super) fn sender_for(&mut self, key: &str) -> Client {
        let group = self.group_of(key);
        self.sender_to(group)
    }

    /// Returns a transaction that writes two new keys.
    pub(super) fn transaction(&mut self) -> Transaction {
        self.transactions += 1;
        let put = |prefix| Op::Put { key: format!("{prefix}.{}", self.transactions).into(), value: Bytes::new() };
        Transaction { txn: Txn { success: [FIRST, LAST].map(put).into(), ..Txn::default() }, ..Transaction::default() }
    }

    /// Starts an attempt, and runs it until it would commit. Returns `None` if it ends earlier.
    pub(super) async fn hold<'a>(&mut self, transaction: &'a Transaction, times_late: u8) -> Option<Held<'a>> {
        let partitions = self.client.partitions();
        self.hold_in(transaction, partitions, times_late).await
    }

    /// Like [`Stage::hold`], but with other boundaries than the current ones.
    pub(super) async fn hold_in<'a>(
        &mut self,
        transaction: &'a Transaction,
        partitions: Vec<Partition>,
        times_late: u8,
    ) -> Option<Held<'a>> {
        let (id, mut meta) = (TxnId(RandomId::generate()), self.sender_to(META_GROUP));
        meta.open_session().await.then_some(())?;
        let (mut coordinator, mut step) =
            Coordinator::start(transaction, id, partitions, Acquisition::Parallel, times_late);
        let alive = meta.keep_holds(id, &coordinator, times_late);
        loop {
            let mut proposals = match step {
                Step::Propose { proposals, .. } => proposals,
                Step::End { release, end } => {
                    self.client.cluster.world.note(|| format!("the staged {id} ends: {end:?}"));
                    self.client.release(id, release).await;
                    return None;
                }
            };
            if proposals[0].group == META_GROUP {
                self.client.cluster.world.note(|| format!("the staged {id} holds {:?}", keys_of(transaction)));
                let request = meta.session.start_request();
                let commit = proposals[0].encode(request.origin);
                return Some(Held { id, coordinator, commit, _request: request, _alive: alive });
            }
            let sending = Vec::from_iter(proposals.into_iter().map(|proposal| {
                let mut sender = self.sender_to(proposal.group);
                async move { (proposal.group, sender.send_proposal(proposal).await) }
            }));
            let mut next = None;
            for (group, result) in join_all(sending).await {
                next = coordinator.on_result(group, result);
            }
            step = next.expect("the coordinator continues once all proposals have a result");
        }
    }

    /// Sends a commit, and returns its outcome if that is known.
    pub(super) fn commit(&mut self, held: &Held<'_>) -> LocalBoxFuture<'static, Option<Outcome>> {
        let (mut sender, commit) = (self.sender_to(META_GROUP), held.commit.clone());
        Box::pin(async move { sender.propose(commit).await.ok() })
    }

    /// Writes a key of the last partition that no transaction holds, and returns the revision.
    pub(super) fn put(&mut self) -> LocalBoxFuture<'static, Option<Revision>> {
        let (mut sender, txn) = (self.sender_for(LAST), txn_of(&Call::Put { key: LAST.into(), value: String::new() }));
        Box::pin(async move {
            let WriteResult::Done(result) = sender.send(txn, EPOCH, None).await else { return None };
            Some(result.revision)
        })
    }

    /// TXN-1: checks that both keys have the revision of their commit, or that neither exists after an abort.
    pub(super) async fn check(&mut self, transaction: &Transaction, outcome: Option<&Outcome>) {
        let expected = match outcome {
            Some(Outcome::Committed { revision }) => Some(*revision),
            Some(Outcome::Aborted) => None,
            _ => return,
        };
        let reads = Vec::from_iter(keys_of(transaction).into_iter().map(|key| {
            let mut reader = self.sender_for(&key);
            async move { (reader.read(&get(&key, None)).await, key) }
        }));
        for (read, key) in join_all(reads).await {
            if let Ok(found) = read.map(|items| items.first().map(|item| item.mod_revision))
                && found != expected
            {
                self.report("TXN-1", format!("{key} has the revision {found:?} after {outcome:?}"));
            }
        }
    }
}

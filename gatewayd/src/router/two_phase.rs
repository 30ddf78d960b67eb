//! Drives the [`Coordinator`] of a transaction across partitions: sends its commands, and repeats its attempts (ADR
//! 70). One that is blocked waits in a [queue](super::contention), which usually makes its next attempt.

use super::contention::{Contender, Turn};
use super::errors::outcome_error;
use super::outage::{LeaderWait, TransactionWait};
use super::trace::Trace;
use super::write::{blocked, classify, final_error, interrupted};
use super::{AttemptError, Leader, PartitionRef, RETRY_DELAY, Router};
use crate::limits::pauses::ConnectedAt;
use crate::limits::responses::{no_capacity, results};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::once::{Attempt, Failure, Request, WriteState};
use mareedb_ipc::two_phase::{self, Acquisition, Coordinator, End, Partition, Proposal, Retry, Step, Transaction};
use mareedb_ipc::wire::stable::command::{Command, Outcome, TxnResult, encode_command};
use mareedb_ipc::wire::stable::two_phase::{HEARTBEAT_MS, HOLD_MS, PARTICIPANTS_MAX, TxnId, hold_ms};
use mareedb_ipc::wire::{GroupId, META_GROUP, RandomId, encoded_len};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

/// The time after which a release is given up. The holds of a first attempt have expired by then.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(2 * HOLD_MS);
/// The time that releases get even after the request's deadline, because other requests would wait for the holds.
const RELEASE_GRACE: Duration = Duration::from_millis(50);

/// The size of a hold's pieces if `limits.request_bytes_max` is lower. It fits the smallest rings and log segments.
const PIECE_BYTES_MIN: usize = 128 << 10;

const _: () = assert!(
    two_phase::RESULT_BYTES_MAX == mareedb_config::bounds::OUTCOME_BYTES_MAX,
    "a transaction may read as much across partitions as within one"
);

/// A transaction or a series in progress.
pub(super) struct Driver<'a> {
    router: &'a Router,
    /// The trace of the client's request. A series has none.
    trace: Option<Trace<'a>>,
    connected_at: ConnectedAt,
    deadline: Instant,
    /// How often the lifetime of the holds has been doubled, because attempts were too slow for it.
    times_late: u8,
    waits: TransactionWait<'a>,
}

/// A command for which no outcome has arrived.
#[derive(Clone)]
pub(super) struct Unanswered {
    pub(super) failure: Failure,
    attempt: Attempt,
    error: AttemptError,
    /// Whether the time has run out although the command was proposed, and the group has kept a working leader. So
    /// has the meta group, for whose ticket a hold waits.
    is_slow: bool,
}

impl Unanswered {
    /// Returns a commit that is still in flight.
    pub(super) fn commit() -> Unanswered {
        let (failure, attempt) = (Failure::OutcomeUnknown, Attempt::Unanswered);
        Unanswered { failure, attempt, error: AttemptError::Uncertain, is_slow: false }
    }
}

/// Releases the holds of an attempt whose request is cancelled, as when its client disconnects. They would otherwise
/// block their keys until they expire.
struct ReleaseOnCancel<'a> {
    router: &'a Router,
    id: TxnId,
    /// The partitions that may have a hold, as long as it may be released.
    groups: BTreeSet<GroupId>,
}

impl Drop for ReleaseOnCancel<'_> {
    fn drop(&mut self) {
        if !self.groups.is_empty()
            && let Some(router) = self.router.me.upgrade()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let holds = Vec::from_iter(self.groups.iter().map(|group| (*group, self.id)));
            runtime.spawn(async move { router.release_holds(holds, Instant::now() + RELEASE_TIMEOUT).await });
        }
    }
}

impl Router {
    /// Applies an authorized transaction once, at one revision in all of its partitions. `allow_retry` is awaited
    /// before each further attempt. The errors are those of [`Router::write`].
    pub(super) async fn transact_across<F: Future<Output = Result<(), ApiError>>>(
        &self,
        operation: &'static str,
        transaction: &Transaction,
        allow_retry: impl Fn() -> F,
        deadline: Instant,
    ) -> Result<TxnResult, ApiError> {
        self.await_metadata(deadline).await?;
        let (home, extent) = (two_phase::home_key(&transaction.txn), two_phase::extent(&transaction.txn));
        let trace = Some(Trace::start(self, operation, &home));
        let mut driver = Driver { trace, ..Driver::new(self, self.pauses.connection(), deadline, 0) };
        let (leader_wait, mut adopters) = (LeaderWait::new(self), BTreeSet::new());
        let (mut id, mut contender) = (TxnId(RandomId::generate()), Contender::new(self, transaction, &extent));
        let mut times_blocked = 0;
        loop {
            id = id.plus(1);
            let partitions = self.partitions_of(&extent);
            let (end, unanswered) = match driver.next_turn(&mut contender, &partitions, &allow_retry).await? {
                Turn::Taken(end, unanswered) => (end, unanswered),
                Turn::Own(acquisition) => tokio::select! {
                    biased;
                    ended = driver.attempt(transaction, id, &partitions, acquisition) => ended?,
                    never = self.keep_holds(id, &partitions), if driver.times_late > 0 => match never {},
                },
            };
            let is_late = end == End::Retry(Retry::Late);
            let (error, contended) = match end {
                End::Done(result) => {
                    #[cfg(feature = "faults")]
                    driver.stall("transactions-stall-after-commit").await;
                    return Ok(result);
                }
                End::TooManyPartitions(count) => return Err(too_many_partitions(count, transaction)),
                End::Unknown => return Err(outcome_unknown(unanswered)),
                End::Rejected(mut rejections) => {
                    if !driver.adopt_leases(transaction, &partitions, &rejections, &mut adopters).await? {
                        return Err(outcome_error(rejections.swap_remove(0).1));
                    }
                    allow_retry().await?;
                    continue;
                }
                End::Retry(_) if results::has_missed() => {
                    (AttemptError::NotProposed(ErrorCode::Overloaded, no_capacity().message), None)
                }
                End::Retry(Retry::Blocked(key)) => (blocked(), Some(key)),
                End::Retry(Retry::Outdated) => (not_ready("one of its partitions is being split or migrated"), None),
                End::Retry(Retry::Late) => {
                    driver.times_late = driver.times_late.saturating_add(1);
                    (not_ready("it did not commit before its holds expired"), None)
                }
                End::Retry(Retry::Unanswered(group)) => {
                    driver.waits.add(group);
                    if unanswered.as_ref().is_some_and(|command| command.is_slow) {
                        // The hold has taken twice its lifetime, so doubling that would not be enough.
                        driver.times_late = driver.times_late.saturating_add(2);
                    }
                    (leader_wait.limit(group, not_applied(group, unanswered)), None)
                }
            };
            if let AttemptError::Final(error) = error {
                return Err(error);
            }
            driver.trace.iter().for_each(Trace::on_wait);
            if let Some(key) = contended {
                times_blocked += 1;
                contender.on_blocked(&key);
                // Below level 6, two takes in opposite directions would keep colliding if they paused equally long.
                let half = two_phase::pause_after(times_blocked) / 2;
                pause(half + half * u32::from(RandomId::generate().0.to_le_bytes()[0]) / 255, deadline).await;
            } else {
                // PART-9: the others in the queue may not need the partition that this transaction waits for.
                if !is_late {
                    contender.leave_queue();
                }
                self.wait_to_retry(RETRY_DELAY, deadline).await;
                results::wait(deadline).await;
            }
            if Instant::now() >= deadline {
                return Err(error.into_api_error());
            }
            allow_retry().await?;
        }
    }

    /// Sends the heartbeats without which the leaders end an attempt's holds as early as those of a first one.
    async fn keep_holds(&self, id: TxnId, partitions: &[PartitionRef]) -> Infallible {
        loop {
            // Boxed, because most transactions do not get here.
            Box::pin(sleep(Duration::from_millis(HEARTBEAT_MS))).await;
            partitions.iter().for_each(|partition| self.keep_hold(partition.group, id));
        }
    }

    /// Sends one heartbeat.
    pub(super) fn keep_hold(&self, group: GroupId, id: TxnId) {
        match self.leader_of(group) {
            Ok(Leader::Local) => self.calls.keep_hold(group, id, None),
            Ok(Leader::Remote(_, addr)) => self.calls.keep_hold(group, id, Some(addr)),
            Err(_) => {}
        }
    }

    /// Drops the holds of an attempt that cannot commit. Those that this misses expire.
    pub(super) async fn release_holds(&self, holds: Vec<(GroupId, TxnId)>, deadline: Instant) {
        if holds.is_empty() {
            return;
        }
        let now = Instant::now();
        let (connected_at, until) =
            (self.pauses.connected_now(), deadline.clamp(now + RELEASE_GRACE, now + RELEASE_TIMEOUT));
        let release = |(group, id)| async move {
            if !self.is_down(group) {
                let command = encode_command(&Command::Release { id });
                let _ = timeout_at(until, self.propose(None, group, command, connected_at, until)).await;
            }
        };
        join_all(holds.into_iter().map(release)).await;
    }
}

impl<'a> Driver<'a> {
    pub(super) fn new(router: &'a Router, connected_at: ConnectedAt, deadline: Instant, times_late: u8) -> Driver<'a> {
        Driver { router, trace: None, connected_at, deadline, times_late, waits: TransactionWait::new(router) }
    }

    /// Waits in the transaction's queue, if it has one.
    async fn next_turn<F: Future<Output = Result<(), ApiError>>>(
        &self,
        contender: &mut Contender<'_>,
        partitions: &[PartitionRef],
        allow_retry: &impl Fn() -> F,
    ) -> Result<Turn, ApiError> {
        if let Some(acquisition) = contender.own_turn() {
            return Ok(Turn::Own(acquisition));
        }
        let partitions = to_planned(partitions);
        // PART-9: a transaction that needs an unavailable group would stall all others in its series.
        let mut groups = partitions.iter().map(|partition| partition.group).chain([META_GROUP]);
        if groups.any(|group| self.router.is_down(group)) {
            return Ok(Turn::Own(Acquisition::Parallel));
        }
        self.check_disk_space(contender.transaction, &partitions)?;
        // Boxed, because most transactions do not get here.
        Box::pin(contender.wait(partitions, (self.connected_at, self.deadline, self.times_late), allow_retry)).await
    }

    /// Makes one attempt. If a command has not been answered, it is returned too.
    async fn attempt(
        &self,
        transaction: &Transaction,
        id: TxnId,
        partitions: &[PartitionRef],
        acquisition: Acquisition,
    ) -> Result<(End, Option<Unanswered>), ApiError> {
        let (mut coordinator, mut step) =
            Coordinator::start(transaction, id, to_planned(partitions), acquisition, self.times_late);
        if matches!(step, Step::Propose { .. }) {
            // PART-9: holds that cannot commit would only block other requests.
            if let Some((group, error)) = self.find_leaderless(coordinator.partitions()) {
                let (failure, attempt) = (Failure::NotApplied, Attempt::NotProposed);
                let unanswered = Unanswered { failure, attempt, error, is_slow: false };
                return Ok((End::Retry(Retry::Unanswered(group)), Some(unanswered)));
            }
            self.check_disk_space(transaction, coordinator.partitions())?;
        }
        let (mut unanswered, mut held_bytes) = (None, 0);
        let mut on_cancel = ReleaseOnCancel { router: self.router, id, groups: BTreeSet::new() };
        loop {
            let (delay, proposals) = match step {
                Step::Propose { delay, proposals } => (delay, proposals),
                Step::End { release, end } => {
                    let holds = release.into_iter().map(|group| (group, id)).collect();
                    self.router.release_holds(holds, self.deadline).await;
                    on_cancel.groups.clear();
                    return Ok((end, unanswered));
                }
            };
            if proposals[0].group == META_GROUP {
                // TXN-10: the commit may be logged from now on.
                on_cancel.groups.clear();
            } else {
                on_cancel.groups.extend(proposals.iter().map(|proposal| proposal.group));
            }
            pause(delay, self.deadline).await;
            #[cfg(feature = "faults")]
            if proposals[0].group == META_GROUP {
                self.stall("transactions-stall-before-commit").await;
            }
            let (mut in_flight, mut next) = (FuturesUnordered::new(), None);
            for proposal in proposals {
                in_flight.push(async move { (proposal.group, self.propose_in_pieces(proposal).await) });
            }
            while let Some((group, result)) = in_flight.next().await {
                let mut result = result.map_err(|command| unanswered.insert(command).failure);
                if let Ok(Outcome::Held(held)) = &result {
                    held_bytes += encoded_len(held);
                    // BODY-3: a hold whose results do not fit in memory is treated as lost, and so released.
                    if !results::cover_held(held_bytes) {
                        result = Err(Failure::OutcomeUnknown);
                    }
                }
                next = coordinator.on_result(group, result);
            }
            step = next.expect("each proposal has a result");
        }
    }

    /// Never returns if the data directory has this file, so that a test can kill the gateway between two steps.
    #[cfg(feature = "faults")]
    async fn stall(&self, file: &str) {
        if std::path::Path::new(&self.router.config.server.data_dir).join(file).exists() {
            tracing::warn!(file, "a transaction is stalled");
            std::future::pending::<()>().await;
        }
    }

    fn find_leaderless(&self, partitions: &[Partition]) -> Option<(GroupId, AttemptError)> {
        let mut groups = partitions.iter().map(|partition| partition.group).chain([META_GROUP]);
        groups.find_map(|group| Some((group, self.router.leader_of(group).err()?)))
    }

    fn check_disk_space(&self, transaction: &Transaction, partitions: &[Partition]) -> Result<(), ApiError> {
        // As within a partition, keys expire however full the disks are.
        let mut checked = partitions.iter().filter(|_| !transaction.ignores_quota);
        checked.try_for_each(|partition| self.router.check_disk_space(&partition.range.start, &transaction.txn))
    }

    /// Proposes a command in pieces that are no larger than a request, for which all members have room.
    async fn propose_in_pieces(&self, proposal: Proposal) -> Result<Outcome, Unanswered> {
        let request_bytes = usize::try_from(self.router.config.limits.request_bytes_max).unwrap_or(usize::MAX);
        let mut pieces = proposal.into_pieces(request_bytes.max(PIECE_BYTES_MIN)).into_iter();
        let mut is_first = true;
        loop {
            match self.propose(pieces.next().expect("a piece remains")).await {
                Ok(Outcome::Held(_)) if !pieces.as_slice().is_empty() => is_first = false,
                // The earlier pieces have left a hold, which the coordinator has to release.
                Err(command) if !is_first => return Err(Unanswered { failure: Failure::OutcomeUnknown, ..command }),
                result => return result,
            }
        }
    }

    /// Proposes a command as a new request, and resends it until its outcome is known (ONCE-1).
    pub(super) async fn propose(&self, mut proposal: Proposal) -> Result<Outcome, Unanswered> {
        let (router, group, connected_at) = (self.router, proposal.group, self.connected_at);
        // A hold is given up once the attempt's other holds have expired.
        let hold_timeout = Duration::from_millis(2 * hold_ms(self.times_late));
        let until = if group == META_GROUP { self.deadline } else { self.deadline.min(Instant::now() + hold_timeout) };
        let mut state = WriteState::<(Request, Bytes)>::Unnumbered;
        let needed = [group, META_GROUP];
        let leaders = || needed.map(|group| router.view().and_then(|view| view.group(group)?.leader));
        let first_leaders = leaders();
        loop {
            let attempt = async {
                if state.request().is_none() {
                    let request = router.start_request(group, connected_at).await?;
                    let command = proposal.encode(request.origin);
                    self.trace.iter().for_each(|trace| trace.set_route(group, Some(request.origin.into())));
                    state.number((request, command));
                }
                let (request, command) = state.request().expect("the command has been numbered");
                let outcome = router.propose(self.trace.as_ref(), group, command.clone(), connected_at, until).await?;
                router.sessions.on_outcome(group, request.origin.session, &outcome);
                Ok::<_, AttemptError>(outcome)
            };
            let result = timeout_at(until, attempt).await;
            let (attempt, error) = match result.unwrap_or_else(|_| Err(interrupted(&state))) {
                Ok(Outcome::SessionUnknown) => {
                    (Attempt::SessionUnknown, not_ready("the gateway's session had expired"))
                }
                Ok(outcome) => return Ok(outcome),
                Err(error) => classify(error),
            };
            state = match state.after(attempt) {
                Ok(next) if Instant::now() < until => next,
                Ok(next) => {
                    let failure = next.failure();
                    let are_working = leaders() == first_leaders && !needed.iter().any(|it| router.is_down(*it));
                    let is_slow = failure == Failure::OutcomeUnknown && are_working;
                    return Err(Unanswered { failure, attempt, error, is_slow });
                }
                Err(failure) => return Err(Unanswered { failure, attempt, error, is_slow: false }),
            };
            self.waits.add(group);
            router.wait_to_retry(RETRY_DELAY, until).await;
        }
    }

    /// Lets each partition that has rejected a lease adopt the transaction's leases, but only once. Returns whether any
    /// has.
    async fn adopt_leases(
        &self,
        transaction: &Transaction,
        partitions: &[PartitionRef],
        rejections: &[(GroupId, Outcome)],
        adopters: &mut BTreeSet<GroupId>,
    ) -> Result<bool, ApiError> {
        let mut has_adopted = false;
        for PartitionRef { group, range } in partitions {
            let lacks_lease =
                rejections.iter().any(|it| it.0 == *group && matches!(it.1, Outcome::LeaseUnknown { .. }));
            if lacks_lease && adopters.insert(*group) {
                has_adopted |= self.router.adopt_leases(&range.start, &transaction.txn, self.deadline).await?;
            }
        }
        Ok(has_adopted)
    }
}

fn to_planned(partitions: &[PartitionRef]) -> Vec<Partition> {
    partitions.iter().map(|it| Partition { group: it.group, range: it.range.clone() }).collect()
}

/// Sleeps for `delay`, but not beyond `deadline`. Unlike a timer, a zero delay does not wait for the next millisecond.
pub(super) async fn pause(delay: Duration, deadline: Instant) {
    if !delay.is_zero() {
        sleep_until(deadline.min(Instant::now() + delay)).await;
    }
}

fn not_ready(reason: &str) -> AttemptError {
    AttemptError::NotProposed(ErrorCode::NotReady, format!("the transaction was not executed: {reason}"))
}

/// Returns the error for an attempt that has ended before its commit, so that even an unanswered command has no effect.
fn not_applied(group: GroupId, unanswered: Option<Unanswered>) -> AttemptError {
    match unanswered.map(|command| command.error) {
        None | Some(AttemptError::Uncertain) => {
            AttemptError::NotProposed(ErrorCode::NoQuorum, format!("the leader of {group} did not respond in time"))
        }
        Some(error) => error,
    }
}

fn outcome_unknown(commit: Option<Unanswered>) -> ApiError {
    match commit {
        Some(Unanswered { failure, attempt, error, .. }) => final_error(failure, attempt, error),
        None => outcome_error(Outcome::BelowLowWater),
    }
}

fn too_many_partitions(count: usize, transaction: &Transaction) -> ApiError {
    let mut reason = format!(
        "the transaction was not executed because its keys and ranges are in {count} partitions; the limit is \
         {PARTICIPANTS_MAX}"
    );
    if transaction.idempotency.is_some() {
        reason.push_str("; if this was a retry, an attempt before the last split may have been applied");
    }
    ApiError::new(ErrorCode::TxnSpansPartitions, reason).with_remedy(
        "Divide the transaction, or use narrower ranges. Run maree-db-cli partition list to see the boundaries.",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemons::tests::later;
    use crate::router::tests::{TestNode, split_view};
    use mareedb_ipc::wire::gateway::{FromConsensus, ToConsensus};
    use mareedb_ipc::wire::stable::command::{Op, OpResult, Txn};
    use mareedb_ipc::wire::stable::forwarded::ConsensusError;
    use mareedb_ipc::wire::stable::two_phase::{Branch, Held};
    use mareedb_ipc::wire::view::ClusterView;
    use mareedb_ipc::wire::{NodeId, ReplicaId, Revision, decode};
    use std::future::{pending, ready};
    use std::pin::pin;

    /// Splits the keys, and returns a transaction across both partitions.
    fn split(node: &mut TestNode, second_leader: Option<NodeId>) -> Transaction {
        let mut view = split_view();
        view.groups.iter_mut().for_each(|group| group.replicas = vec![(ReplicaId(1), NodeId(1), true)]);
        view.groups[2].leader = second_leader;
        node.consensus_sends(&FromConsensus::View(Box::new(view)));
        let success = vec![Op::Delete { key: "a".into() }, Op::Delete { key: "z".into() }];
        Transaction { txn: Txn { success, ..Txn::default() }, ..Transaction::default() }
    }

    /// Cancels a transaction across two partitions once it has proposed its holds, or else its commit.
    async fn cancel_transaction(node: &mut TestNode, commits: bool) {
        let transaction = split(node, Some(NodeId(1)));
        let held = Outcome::Held(Box::new(Held {
            deadline: Revision(1),
            succeeded: true,
            success: Branch::Done(vec![OpResult::Delete { deleted: true }]),
            failure: Branch::Done(Vec::new()),
        }));
        let (router, mut holds) = (node.router.clone(), 0);
        let mut request = Box::pin(router.transact_across("txn", &transaction, || ready(Ok(())), later()));
        while holds < 2 {
            let (call, command) = node.next_proposal(request.as_mut()).await;
            match decode::<Command>(&command).unwrap() {
                Command::OpenSession { .. } => node.respond_to_proposal(call, Ok(&Outcome::SessionOpen)),
                Command::Hold(_) if commits => node.respond_to_proposal(call, Ok(&held)),
                Command::Hold(_) => holds += 1,
                Command::Commit(_) => return,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Lets the holds of a first attempt time out, and returns the lifetime of the next ones.
    async fn lifetime_after_timeout(loses_meta_leader: bool) -> u64 {
        let mut node = TestNode::new(Default::default());
        let (transaction, router) = (split(&mut node, Some(NodeId(1))), node.router.clone());
        let mut request = Box::pin(router.transact_across("txn", &transaction, || ready(Ok(())), later()));
        // Without readings of its clock, the gateway would assume that it had been paused.
        let (running, mut ticks) = (router.clone(), tokio::time::interval(Duration::from_millis(20)));
        tokio::spawn(async move {
            loop {
                ticks.tick().await;
                running.pauses.check();
            }
        });
        let (mut first_id, mut holds) = (None, 0);
        loop {
            let (call, command) = node.next_proposal(request.as_mut()).await;
            match decode::<Command>(&command).unwrap() {
                Command::OpenSession { .. } => node.respond_to_proposal(call, Ok(&Outcome::SessionOpen)),
                Command::Hold(hold) if *first_id.get_or_insert(hold.id) != hold.id => return hold_ms(hold.times_late),
                Command::Hold(_) => {
                    holds += 1;
                    if holds == 2 && loses_meta_leader {
                        let mut view = ClusterView::clone(&router.view().unwrap());
                        view.groups[0].leader = None;
                        node.consensus_sends(&FromConsensus::View(Box::new(view)));
                    }
                }
                Command::Release { .. } => {
                    split(&mut node, Some(NodeId(1)));
                    node.respond_to_proposal(call, Ok(&Outcome::Ticked));
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_hold_that_times_out_under_a_working_leader_is_retried_with_a_longer_lifetime() {
        assert_eq!(lifetime_after_timeout(false).await, 4_000);
    }

    #[tokio::test]
    async fn a_hold_that_times_out_without_the_meta_group_keeps_its_lifetime() {
        assert_eq!(lifetime_after_timeout(true).await, 1_000);
    }

    #[tokio::test]
    async fn a_retry_after_a_late_attempt_sends_heartbeats_to_all_participants() {
        let mut node = TestNode::new(Default::default());
        let (transaction, router) = (split(&mut node, Some(NodeId(1))), node.router.clone());
        let mut request = Box::pin(router.transact_across("txn", &transaction, || ready(Ok(())), later()));
        let (mut retry, mut kept) = (None, BTreeSet::new());
        while kept.len() < 2 {
            match node.next_call(request.as_mut()).await {
                ToConsensus::Propose { call, command, .. } => match decode::<Command>(&command).unwrap() {
                    Command::OpenSession { .. } => node.respond_to_proposal(call, Ok(&Outcome::SessionOpen)),
                    Command::Hold(hold) if hold.times_late > 0 => retry = Some(hold.id),
                    _ => node.respond_to_proposal(call, Ok(&Outcome::Aborted)),
                },
                ToConsensus::KeepHold { group, id, leader } => {
                    assert_eq!((Some(id), leader), (retry, None));
                    kept.insert(group);
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn the_earlier_pieces_of_a_hold_are_released_if_a_later_one_is_not_proposed() {
        let mut config = mareedb_config::Config::default();
        config.limits.request_bytes_max = PIECE_BYTES_MIN.try_into().unwrap();
        let mut node = TestNode::new(config);
        let (mut transaction, router) = (split(&mut node, Some(NodeId(1))), node.router.clone());
        transaction.txn.success[1] = Op::Put { key: "z".into(), value: vec![0; PIECE_BYTES_MIN].into() };
        let (success, failure) = (Branch::Done(Vec::new()), Branch::Done(Vec::new()));
        let held = Outcome::Held(Box::new(Held { deadline: Revision(1), succeeded: true, success, failure }));
        let mut request = Box::pin(router.transact_across("txn", &transaction, || ready(Ok(())), later()));
        let mut has_rejected = false;
        loop {
            let (call, command) = node.next_proposal(request.as_mut()).await;
            match decode::<Command>(&command).unwrap() {
                Command::OpenSession { .. } => node.respond_to_proposal(call, Ok(&Outcome::SessionOpen)),
                Command::Hold(hold) if hold.piece.is_none() => node.respond_to_proposal(call, Ok(&Outcome::Aborted)),
                Command::Hold(hold) if hold.replaces => {
                    has_rejected = true;
                    node.respond_to_proposal(call, Err(ConsensusError::TooLarge(String::new())));
                }
                Command::Hold(_) if !has_rejected => node.respond_to_proposal(call, Ok(&held)),
                Command::Release { .. } if has_rejected => return,
                _ => panic!("the pieces were not released"),
            }
        }
    }

    #[tokio::test]
    async fn a_transaction_is_counted_while_it_waits_for_a_leader() {
        let mut node = TestNode::new(Default::default());
        let (transaction, router) = (split(&mut node, None), node.router.clone());
        let mut request = Box::pin(router.transact_across("txn", &transaction, || ready(Ok(())), later()));
        assert!(futures::poll!(request.as_mut()).is_pending());
        assert_eq!(Vec::from_iter(router.waiting_transactions()), [(GroupId(2), 1)]);
        drop(request);
        assert!(router.waiting_transactions().is_empty());
    }

    #[tokio::test]
    async fn txn_10_a_cancelled_transaction_releases_its_holds_unless_it_may_have_committed() {
        let mut node = TestNode::new(Default::default());
        cancel_transaction(&mut node, false).await;
        for _ in 0..2 {
            let (_, command) = node.next_proposal(pin!(pending::<()>())).await;
            assert!(matches!(decode::<Command>(&command).unwrap(), Command::Release { .. }));
        }
        cancel_transaction(&mut node, true).await;
        tokio::task::yield_now().await;
        assert!(node.has_no_call(), "TXN-10");
    }
}

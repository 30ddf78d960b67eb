//! The client of the etcd group. It grants a lease, attaches a key, and then revokes the lease or lets it expire.
//!
//! It is the group's only writer, and it resends each command until it has the outcome. It therefore knows every
//! revision and version in advance, and detects a write that is lost or applied twice.

use super::{Client, Clients, EPOCH};
use crate::checks::Violation;
use crate::cluster::Cluster;
use mareedb_ipc::wire::ETCD_GROUP;
use mareedb_ipc::wire::stable::command::{Command, Op, OpResult, Outcome, encode_command};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, EtcdResult, Rejection, Step, StepResult};
use mareedb_ipc::world::Timer;
use std::rc::Rc;
use std::time::Duration;

const NUMBER: usize = 94;
/// All leases have this id, so a grant succeeds only if the previous lease is gone.
const LEASE: u64 = 7;
const PAUSE_NS: u64 = 150_000_000;
/// The share of its TTL for which a lease must live. Simulated clocks run fast by a few percent.
const LIFETIME_MIN_PERCENT: u64 = 90;

struct Writer {
    client: Client,
    /// The revision of the key space.
    revision: u64,
    /// The version of the key, or 0 if it does not exist.
    version: u64,
    /// The earliest time at which the lease may expire.
    live_until_ns: u64,
}

/// Writes to the etcd group, once it exists, until [`Clients::stopping`] is set.
pub async fn write_etcd(cluster: Rc<Cluster>, clients: Rc<Clients>, seed: u64) {
    let mut client = Client::new(cluster.clone(), clients.clone(), seed, NUMBER);
    client.routes.group = ETCD_GROUP;
    client.session = clients.session((NUMBER, None, ETCD_GROUP));
    let mut writer = Writer { client, revision: 1, version: 0, live_until_ns: 0 };
    while !clients.stopping.get() {
        let mut gateways = cluster.nodes.iter().map(|node| &node.gateway);
        if gateways.any(|it| it.borrow().view.as_ref().is_some_and(|view| view.group(ETCD_GROUP).is_some())) {
            // LEASE-2: if the lease never expires, the client stays busy, which fails the run.
            clients.busy.set(clients.busy.get() + 1);
            if let Err(Violation { id, message }) = writer.use_lease().await {
                return cluster.report_violation(id, format!("the etcd client {message}"));
            }
            clients.busy.set(clients.busy.get() - 1);
        }
        Timer::after(Duration::from_nanos(PAUSE_NS)).await;
    }
}

fn unexpected(id: &'static str, expected: impl std::fmt::Display, found: impl std::fmt::Debug) -> Violation {
    Violation { id, message: format!("expected {expected}, but got {found:?}") }
}

impl Writer {
    async fn use_lease(&mut self) -> Result<(), Violation> {
        let ttl_ms = self.client.rng.within(1_000..3_000);
        let lifetime_ns = ttl_ms * 1_000_000 * LIFETIME_MIN_PERCENT / 100;
        self.live_until_ns = self.now_ns() + lifetime_ns;
        match self.request(EtcdRequest::Grant { lease: LEASE, ttl_ms }).await? {
            EtcdResult::Done => {}
            other => return Err(unexpected("ONCE-1", "a new lease", other)),
        }
        for _ in 0..self.client.rng.within(1..6) {
            self.put().await?;
            if self.client.rng.chance(300) {
                let sent_ns = self.now_ns();
                match self.request(EtcdRequest::Renew(vec![(LEASE, None)])).await? {
                    EtcdResult::Renewed(ttls) if ttls == [Ok(ttl_ms)] => self.live_until_ns = sent_ns + lifetime_ns,
                    _ => self.check_may_have_expired()?,
                }
            }
        }
        if self.version == 0 || self.client.rng.chance(600) {
            match self.request(EtcdRequest::Revoke { lease: LEASE, restriction: None }).await? {
                EtcdResult::Revoked { .. } => return Ok(()),
                _ => self.check_may_have_expired()?,
            }
        }
        self.await_expiry().await
    }

    async fn put(&mut self) -> Result<(), Violation> {
        let value = Some(self.revision.to_string().into());
        let steps = vec![Step::Put { key: "leased".into(), value, lease: Some(LEASE), previous: true }];
        match self.request(EtcdRequest::Steps { steps, restriction: None }).await? {
            EtcdResult::Steps(results) => match &results[..] {
                [(_, StepResult::Keys(old))] if old.items.first().map_or(0, |item| item.version) == self.version => {
                    self.version += 1;
                    Ok(())
                }
                other => Err(unexpected("ONCE-1", format!("to replace version {}", self.version), other)),
            },
            EtcdResult::Rejected(Rejection::LeaseNotFound) => self.check_may_have_expired(),
            other => Err(unexpected("ANSWER", "the result of a put", other)),
        }
    }

    /// Proposes expiry, as the leader's gateway does, until the key is deleted.
    async fn await_expiry(&mut self) -> Result<(), Violation> {
        loop {
            let (revision, _) = self.send(Op::ExpireDue).await?;
            if self.version == 0 || revision != self.revision {
                let had_key = std::mem::take(&mut self.version) > 0;
                self.check_revision(revision, had_key)?;
                return self.check_may_have_expired();
            }
        }
    }

    /// Sends a request and checks its revision.
    async fn request(&mut self, request: EtcdRequest) -> Result<EtcdResult, Violation> {
        let (revision, result) = match self.send(Op::Etcd(Box::new(request))).await? {
            (revision, OpResult::Etcd(result)) => (revision, result),
            other => return Err(unexpected("ANSWER", "an etcd result", other)),
        };
        let changes_key = match result {
            EtcdResult::Steps(_) => true,
            EtcdResult::Revoked { .. } => std::mem::take(&mut self.version) > 0,
            _ => false,
        };
        self.check_revision(revision, changes_key).map(|()| result)
    }

    /// Proposes an operation until it has an outcome. Returns the revision and the result.
    async fn send(&mut self, op: Op) -> Result<(u64, OpResult), Violation> {
        let client = &mut self.client;
        let request = client.session.start_request();
        let origin = request.origin;
        let command = encode_command(&Command::Write { origin, epoch: EPOCH, idempotency: None, txn: op.into() });
        loop {
            Timer::after(Duration::from_nanos(client.rng.around(PAUSE_NS))).await;
            if client.open_session().await
                && let Ok(outcome) = client.propose(command.clone()).await
            {
                return match outcome {
                    Outcome::Done(mut done) if done.results.len() == 1 => Ok((done.revision.0, done.results.remove(0))),
                    other => Err(unexpected("ANSWER", "one result", other)),
                };
            }
        }
    }

    fn check_revision(&mut self, revision: u64, changes_key: bool) -> Result<(), Violation> {
        self.revision += u64::from(changes_key);
        if revision != self.revision {
            return Err(unexpected("ETCD-1", format!("revision {}", self.revision), revision));
        }
        Ok(())
    }

    fn check_may_have_expired(&self) -> Result<(), Violation> {
        match self.live_until_ns.checked_sub(self.now_ns()) {
            Some(ns) => Err(Violation { id: "LEASE-1", message: format!("lost its lease {ns} ns too early") }),
            None => Ok(()),
        }
    }

    fn now_ns(&self) -> u64 {
        self.client.cluster.world.now_ns()
    }
}

//! A contender for a lock of etcd's Lock service. The revision of its key is its fencing token.

use super::{Client, LEASE_TTL};
use crate::client::etcd::{get_request, revision_of, txn_request};
use crate::client::{Compare, Step};
use crate::programs::STEP_INTERVAL;
use futures::channel::mpsc;
use mareedb_api::etcd as pb;
use parking_lot::Mutex;
use pb::lock_client::LockClient;
use tokio::time::{Instant, sleep};
use tonic::Status;

struct Lease {
    id: i64,
    /// The time at which the last acknowledged grant or renewal was sent.
    renewed: Mutex<Instant>,
}

struct Lock {
    key: String,
    token: u64,
    /// The index of the recorded holding period.
    hold: usize,
}

pub(super) async fn contend(mut client: Client, first_turn: usize) {
    for turn in first_turn..usize::MAX {
        if let Err(status) = take_turn(&client, turn).await {
            client.fail_over("lock holder failed", &status);
        }
        sleep(STEP_INTERVAL).await;
    }
}

/// Acquires the lock and writes while holding it. On every third turn, lets the lease expire and keeps trying to write.
async fn take_turn(client: &Client, turn: usize) -> Result<(), Status> {
    let renewed = Mutex::new(Instant::now());
    let lease = Lease { id: client.grant().await?, renewed };
    let lock = tokio::select! {
        lock = hold(client, &lease) => lock?,
        ended = keep_alive(client, &lease) => return ended,
    };
    if turn % 3 != 2 {
        return client.leases().lease_revoke(pb::LeaseRevokeRequest { id: lease.id }).await.map(drop);
    }
    while write_fenced(client, &lock).await? {
        sleep(STEP_INTERVAL).await;
    }
    Ok(())
}

/// Renews a lease until it has expired or the stream ends.
async fn keep_alive(client: &Client, lease: &Lease) -> Result<(), Status> {
    let (requests, receiver) = mpsc::unbounded();
    let renew = || {
        let sent = Instant::now();
        // If the stream is closed, the next read returns the reason.
        let _ = requests.unbounded_send(pb::LeaseKeepAliveRequest { id: lease.id });
        sent
    };
    let mut sent = renew();
    let mut responses = client.leases().lease_keep_alive(receiver).await?.into_inner();
    while responses.message().await?.is_some_and(|response| response.ttl > 0) {
        *lease.renewed.lock() = sent;
        sleep(LEASE_TTL / 3).await;
        sent = renew();
    }
    Ok(())
}

async fn hold(client: &Client, lease: &Lease) -> Result<Lock, Status> {
    let shared = &client.shared;
    let request = pb::LockRequest { name: shared.lock_name().into(), lease: lease.id };
    let key = LockClient::new(client.channel.clone()).lock(request).await?.into_inner().key;
    let key = String::from_utf8_lossy(&key).into_owned();
    let pair = client.kv().range(get_request(key.clone())).await?.into_inner().kvs.pop();
    let token = pair.ok_or_else(|| Status::aborted("the lock has already expired"))?.create_revision.cast_unsigned();
    let lock = Lock { key, token, hold: shared.record_hold(token) };
    for _ in 0..3 {
        write_fenced(client, &lock).await?;
        let now_ns = shared.now_ns();
        if lease.renewed.lock().elapsed() < LEASE_TTL {
            shared.seen().holds[lock.hold].held_until_ns = Some(now_ns);
        }
        sleep(STEP_INTERVAL).await;
    }
    Ok(lock)
}

/// Writes a key if the lock's key still exists. Returns whether it did.
async fn write_fenced(client: &Client, lock: &Lock) -> Result<bool, Status> {
    let is_held = Compare::Revision(lock.key.clone(), lock.token);
    let put = Step::Put(client.shared.fenced_key(), lock.token.to_string());
    let response = client.kv().txn(txn_request(vec![is_held], vec![put])).await?.into_inner();
    let revision = revision_of(response.header)?;
    client.shared.seen().holds[lock.hold].writes.extend(response.succeeded.then_some(revision));
    Ok(response.succeeded)
}

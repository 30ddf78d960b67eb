//! The programs that use the Rust client.

use super::compactions::Compaction;
use super::observations::{Contents, Shared};
use super::{HOLDERS, STEP_INTERVAL, TIMEOUT, Tasks};
use crate::checks::{Finding, HEAL_TIMEOUT};
use crate::cluster::TestCluster;
use crate::partitions::is_settled;
use mareedb_client::{Client, Connection, Error, ErrorCode, Event, Watch, prefix, v1};
use mareedb_history::check::events;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const LEASE_TTL: Duration = Duration::from_secs(1);
const KEY_TTL: Duration = Duration::from_millis(700);
/// Twice the default timeout of a request. The programs' own timeout is shorter, and is divided among the nodes.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a client that tries the endpoint with this number first.
pub(super) fn connect(endpoints: &[String], number: usize) -> Client {
    let security = endpoints[0].parse().map(mareedb_testbed::tls::security).unwrap_or_default();
    let first = endpoints[number % endpoints.len()].clone();
    Connection::secured(endpoints.to_vec(), TIMEOUT, security).with_first(first).into()
}

/// Starts the programs, and returns a client for [`settle`].
pub(super) async fn start(
    cluster: &TestCluster,
    shared: &Arc<Shared>,
    endpoints: &[String],
    tasks: &mut Tasks,
) -> Result<Client, String> {
    let client = |number| connect(endpoints, number);
    let Tasks { watching, working } = tasks;
    for number in 0..endpoints.len() {
        let client = client(number);
        let opened = open_first_watch(cluster, shared, &client, number).await?;
        watching.spawn(keep_watching(shared.clone(), client, number, opened));
    }
    for number in 0..HOLDERS {
        let (shared, client) = (shared.clone(), client(number));
        working.spawn(async move {
            for turn in number..usize::MAX {
                if let Err(error) = hold(&shared, &client, turn).await {
                    record_error(&shared, "lock holder failed", &error);
                }
                sleep(STEP_INTERVAL).await;
            }
        });
    }
    let (own, writer) = (shared.clone(), client(1));
    working.spawn(async move {
        for number in 0..u64::MAX {
            if let Err(error) = put_expiring(&own, &writer, number).await {
                record_error(&own, "put with a TTL failed", &error);
            }
            sleep(STEP_INTERVAL).await;
        }
    });
    Ok(client(0).with_timeout(HEAL_TIMEOUT))
}

/// Waits until all keys with a TTL or lease have expired and all watches have caught up. Records the round's remaining
/// keys as writes that the watches must have seen, and returns them.
pub(super) async fn settle(shared: &Shared, client: &Client) -> Result<Contents, Error> {
    let [round, own] = &shared.prefixes;
    // LEASE-2
    while client.list(prefix(own)).await?.items.iter().any(|item| item.expires_unix_ms != 0 || item.lease != 0) {
        sleep(STEP_INTERVAL).await;
    }
    let list = client.list(prefix(round)).await?;
    let listing = list.items.iter().map(|item| (item.key.to_vec(), (item.mod_revision, item.value.to_vec()))).collect();
    shared.record_listing(&listing);
    shared.await_watches(list.revision).await;
    client.delete_range(prefix(own)).await?;
    Ok(listing)
}

fn to_change(change: v1::Change) -> events::Change {
    events::Change {
        revision: change.revision,
        key: change.key.into(),
        value: change.item.map(|item| item.value.into()),
        previous: change.previous.map(|item| item.mod_revision),
    }
}

/// Records a finding unless a fault can explain the error.
pub(super) fn record_error(shared: &Shared, context: &str, error: &Error) {
    shared.record_retry(context, error);
    // Leases expire, and a full disk rejects puts while another node is offline.
    let expected = [ErrorCode::NotFound, ErrorCode::QuotaExceeded];
    if !error.is_temporary() && error.code().is_none_or(|code| !expected.contains(&code)) {
        shared.seen().findings.push(Finding::new("ANSWER", format!("{context}: {error}")));
    }
}

/// A watch, and the time at which it was requested.
type Opened = (Watch, u64);

/// Opens and registers a watch of the changes from now on.
async fn open_watch(shared: &Shared, client: &Client, number: usize) -> Result<Opened, Error> {
    let ranges = shared.prefixes.iter().map(prefix).collect();
    let request = v1::WatchRequest { ranges, previous: true, progress_ms: 200, ..v1::WatchRequest::default() };
    let opened_ns = shared.now_ns();
    let watch = client.watch_by(request).await;
    let watch = watch.inspect_err(|error| record_compaction(shared, client, number, opened_ns, 0, error))?;
    shared.add_watch(number, &shared.prefixes, watch.revision());
    Ok((watch, opened_ns))
}

/// Opens a watch before the faults start. It retries only errors that are documented as retryable, and for longer than
/// [`OPEN_TIMEOUT`] only while a partition is seen to be split or moved.
async fn open_first_watch(
    cluster: &TestCluster,
    shared: &Shared,
    client: &Client,
    number: usize,
) -> Result<Opened, String> {
    let mut settled_at = Instant::now();
    loop {
        let error = match open_watch(shared, client, number).await {
            Ok(opened) => return Ok(opened),
            Err(error) => error,
        };
        let partitions = cluster.partitions(0).await.unwrap_or_default();
        if cluster.has_partitions && !partitions.iter().all(is_settled) {
            settled_at = Instant::now();
        }
        let is_retryable = error.code().map_or(error.is_temporary(), ErrorCode::retryable);
        if !is_retryable || settled_at.elapsed() >= OPEN_TIMEOUT || shared.started.elapsed() >= HEAL_TIMEOUT {
            return Err(format!(
                "cannot open a watch on a healthy cluster: {error}; the partitions are {partitions:?}"
            ));
        }
        shared.seen().open_errors.push(format!("watch {number} failed to open: {error}"));
        sleep(STEP_INTERVAL).await;
    }
}

fn is_compacted(error: &Error) -> bool {
    error.code() == Some(ErrorCode::RevisionCompacted)
}

/// Records a watch's error if it is `REVISION_COMPACTED`. Only that watch may use `client`.
fn record_compaction(shared: &Shared, client: &Client, watch: usize, opened_ns: u64, progress: u64, error: &Error) {
    if is_compacted(error) {
        let (failed_ns, response) = (shared.now_ns(), error.to_string());
        // A connection stays with a node that has returned a permanent error.
        let connection = client.connection();
        let node = connection.endpoints().take_while(|it| *it != connection.endpoint()).count();
        shared.seen().compactions.push(Compaction { watch, node, opened_ns, failed_ns, progress, response });
    }
}

/// Replaces the watch whenever it ends with `REVISION_COMPACTED`. The checks decide whether that was justified.
async fn keep_watching(shared: Arc<Shared>, client: Client, number: usize, opened: Opened) {
    let mut error = follow(&shared, &client, number, opened).await;
    while is_compacted(&error) {
        match open_watch(&shared, &client, number).await {
            Ok(opened) => error = follow(&shared, &client, number, opened).await,
            Err(failure) if failure.is_temporary() || is_compacted(&failure) => sleep(STEP_INTERVAL).await,
            Err(failure) => error = failure,
        }
    }
    shared.seen().findings.push(Finding::new("ANSWER", format!("watch failed: {error}")));
    shared.end_watch(number);
}

/// Records the watch's events, and returns the error that ends it.
async fn follow(shared: &Shared, client: &Client, number: usize, (mut watch, opened_ns): Opened) -> Error {
    loop {
        let (revision, changes) = match watch.next().await {
            Ok(Event::Changes { revision, changes }) => (revision, changes),
            Ok(Event::Progress(revision)) => (revision, Vec::new()),
            Ok(Event::Interrupted(error)) => {
                shared.record_retry(&format!("watch {number} was interrupted"), &error);
                continue;
            }
            Err(error) => {
                record_compaction(shared, client, number, opened_ns, watch.revision(), &error);
                return error;
            }
        };
        for change in changes.iter().filter(|change| change.expired) {
            shared.record_expiry(&change.key);
        }
        shared.record_message(number, revision, changes.into_iter().map(to_change).collect());
    }
}

/// Acquires the lock and writes while holding it. On every third turn, lets the lease expire and keeps trying to
/// write.
async fn hold(shared: &Shared, client: &Client, turn: usize) -> Result<(), Error> {
    let lease = client.lease(LEASE_TTL).await?;
    let lock = client.lock(shared.lock_name(), &lease).await?;
    let at = shared.record_hold(lock.token());
    let write = async || {
        let key = shared.fenced_key();
        let result = client.txn().when(lock.is_held()).put(&key, lock.token().to_string()).await?;
        shared.seen().holds[at].writes.extend(result.succeeded.then_some(result.revision));
        Ok::<_, Error>(result.succeeded)
    };
    for _ in 0..3 {
        write().await?;
        let now_ns = shared.now_ns();
        if !lease.is_lost() {
            shared.seen().holds[at].held_until_ns = Some(now_ns);
        }
        sleep(STEP_INTERVAL).await;
    }
    if turn % 3 != 2 {
        return lease.revoke().await;
    }
    drop(lease);
    while write().await? {
        sleep(STEP_INTERVAL).await;
    }
    Ok(())
}

async fn put_expiring(shared: &Shared, client: &Client, number: u64) -> Result<(), Error> {
    let (key, started_ns) = (shared.new_expiring_key(number, KEY_TTL), shared.now_ns());
    let revision = client.put(&key, "v").ttl(KEY_TTL).await?;
    shared.seen().timed_writes.push((started_ns, revision));
    shared.record_write(revision, key.as_bytes(), b"v");
    Ok(())
}

//! Programs that use the Rust client alongside a round's workload: watches on all its keys, contenders for one lock,
//! expiring keys, and backups.
//!
//! The `events` and `locks` checkers validate their observations. A backup must match the state that a watch observed
//! at the backup's revision.

use crate::checks::{Finding, HEAL_TIMEOUT, violations};
use mareedb_client::{Client, Connection, Error, ErrorCode, Event, backup, prefix, v1};

use mareedb_history::check::{events, locks};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(3);
const LEASE_TTL: Duration = Duration::from_secs(1);
const KEY_TTL: Duration = Duration::from_millis(700);
/// Delay between two steps of a program.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const BACKUP_INTERVAL: Duration = Duration::from_secs(2);
const HOLDERS: usize = 3;

/// Maps each key to the revision of its last write and its value.
type Contents = BTreeMap<Vec<u8>, (u64, Vec<u8>)>;

#[derive(Default)]
struct Observations {
    watches: BTreeMap<usize, events::Watch>,
    writes: Vec<events::Change>,
    holds: Vec<locks::Hold>,
    /// The earliest time at which each key may expire, in ns since the start.
    earliest_expiry_ns: BTreeMap<Vec<u8>, u64>,
    expirations: Vec<locks::Expiry>,
    backups: Vec<(u64, Contents)>,
    findings: Vec<Finding>,
}

struct Shared {
    /// The key prefixes of the round's workload and of the programs.
    prefixes: [String; 2],
    started: Instant,
    seen: Mutex<Observations>,
    /// Notified when a watch receives a message or terminates.
    progress: watch::Sender<()>,
}

/// The programs of a round.
pub struct Programs {
    shared: Arc<Shared>,
    client: Client,
    watching: JoinSet<()>,
    working: JoinSet<()>,
}

fn to_change(change: v1::Change) -> events::Change {
    events::Change {
        revision: change.revision,
        key: change.key.into(),
        value: change.item.map(|item| item.value.into()),
        previous: change.previous.map(|item| item.mod_revision),
    }
}

impl Shared {
    fn seen(&self) -> MutexGuard<'_, Observations> {
        self.seen.lock().expect("the mutex is not poisoned")
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records a finding unless a fault can explain the error.
    fn record_error(&self, context: &str, error: &Error) {
        if !error.is_temporary() && !matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::RevisionCompacted)) {
            self.seen().findings.push(Finding::new("ANSWER", format!("{context}: {error}")));
        }
    }

    async fn watch(self: Arc<Self>, number: usize, mut watch: mareedb_client::Watch) {
        loop {
            let (revision, changes) = match watch.next().await {
                Ok(Event::Changes { revision, changes }) => (revision, changes),
                Ok(Event::Progress(revision)) => (revision, Vec::new()),
                Ok(Event::Interrupted(_)) => continue,
                Err(error) => {
                    self.record_error("watch failed", &error);
                    // Discard the watch's events, which may have been incorrect (WATCH-6).
                    self.seen().watches.remove(&number);
                    return self.progress.send_replace(());
                }
            };
            let (seen_ns, mut seen) = (self.now_ns(), self.seen());
            for change in changes.iter().filter(|change| change.expired) {
                if let Some(not_before_ns) = seen.earliest_expiry_ns.remove(&change.key[..]) {
                    seen.expirations.push(locks::Expiry {
                        key: change.key.escape_ascii().to_string(),
                        not_before_ns,
                        seen_ns,
                    });
                }
            }
            seen.watches
                .entry(number)
                .or_default()
                .messages
                .push((revision, changes.into_iter().map(to_change).collect()));
            self.progress.send_replace(());
        }
    }

    /// Acquires the lock and writes while holding it. On every third turn, lets the lease expire and keeps trying to
    /// write.
    async fn hold(&self, client: &Client, turn: usize) -> Result<(), Error> {
        let lease = client.lease(LEASE_TTL).await?;
        let lock = client.lock(format!("{}lock", self.prefixes[1]), &lease).await?;
        let at = {
            let holds = &mut self.seen().holds;
            holds.push(locks::Hold {
                token: lock.token(),
                from_ns: self.now_ns(),
                held_until_ns: None,
                writes: Vec::new(),
            });
            holds.len() - 1
        };
        let write = async || {
            let key = format!("{}fenced", self.prefixes[1]);
            let result = client.txn().when(lock.is_held()).put(&key, lock.token().to_string()).await?;
            self.seen().holds[at].writes.extend(result.succeeded.then_some(result.revision));
            Ok::<_, Error>(result.succeeded)
        };
        for _ in 0..3 {
            write().await?;
            let now_ns = self.now_ns();
            if !lease.is_lost() {
                self.seen().holds[at].held_until_ns = Some(now_ns);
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

    async fn put_expiring(&self, client: &Client, number: u64) -> Result<(), Error> {
        let key = format!("{}ttl/{number}", self.prefixes[1]).into_bytes();
        let not_before_ns = self.now_ns() + u64::try_from(KEY_TTL.as_nanos()).unwrap_or(0);
        self.seen().earliest_expiry_ns.insert(key.clone(), not_before_ns);
        let revision = client.put(&key, "v").ttl(KEY_TTL).await?;
        self.seen().writes.push(events::Change { revision, key, value: Some("v".into()), previous: None });
        Ok(())
    }

    async fn back_up(&self, client: &Client, path: &std::path::Path) -> Result<(), backup::BackupError> {
        client.backup(path, None, |_, _| {}).await?;
        let (mut reader, mut contents) = (backup::open(path, None)?, Contents::new());
        while let Some(page) = reader.page()? {
            for record in page.records {
                if let Some(v1::backup_record::Record::Item(item)) = record.record
                    && self.prefixes.iter().any(|prefix| item.key.starts_with(prefix.as_bytes()))
                {
                    contents.insert(item.key.into(), (item.mod_revision, item.value.into()));
                }
            }
        }
        self.seen().backups.push((reader.moment.revision, contents));
        Ok(())
    }
}

impl Programs {
    /// Starts the programs. The cluster must be healthy and have no keys under `label`. Each watch initially connects
    /// to a different endpoint.
    ///
    /// # Errors
    /// Returns an error if a watch cannot be opened.
    pub async fn start(endpoints: &[String], label: &str) -> Result<Programs, String> {
        let prefixes = [format!("{label}/"), format!("programs-{label}/")];
        let shared = Arc::new(Shared {
            prefixes,
            started: Instant::now(),
            seen: Mutex::default(),
            progress: watch::Sender::new(()),
        });
        let client = |number: usize| {
            Client::from(
                Connection::secured(
                    endpoints.to_vec(),
                    TIMEOUT,
                    endpoints[0].parse().map(mareedb_testbed::tls::security).unwrap_or_default(),
                )
                .with_first(endpoints[number % endpoints.len()].clone()),
            )
        };
        let (mut watching, mut working) = (JoinSet::new(), JoinSet::new());
        for number in 0..endpoints.len() {
            let ranges = shared.prefixes.iter().map(prefix).collect();
            let request = v1::WatchRequest { ranges, previous: true, progress_ms: 200, ..v1::WatchRequest::default() };
            // Retry, because on a busy machine a newly split partition may not be ready within one request timeout.
            let watch = loop {
                match client(number).watch_by(request.clone()).await {
                    Err(error) if error.is_temporary() && shared.started.elapsed() < crate::checks::HEAL_TIMEOUT => {
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                    opened => break opened.map_err(|error| format!("cannot open a watch: {error}"))?,
                }
            };
            let prefixes = shared.prefixes.clone().map(String::into_bytes).into();
            let seen =
                events::Watch { name: number.to_string(), prefixes, from: watch.revision(), messages: Vec::new() };
            shared.seen().watches.insert(number, seen);
            watching.spawn(shared.clone().watch(number, watch));
        }
        for number in 0..HOLDERS {
            let (shared, client) = (shared.clone(), client(number));
            working.spawn(async move {
                for turn in number.. {
                    if let Err(error) = shared.hold(&client, turn).await {
                        shared.record_error("lock holder failed", &error);
                    }
                    sleep(STEP_INTERVAL).await;
                }
            });
        }
        let (own, writer) = (shared.clone(), client(1));
        working.spawn(async move {
            for number in 0.. {
                if let Err(error) = own.put_expiring(&writer, number).await {
                    own.record_error("put with a TTL failed", &error);
                }
                sleep(STEP_INTERVAL).await;
            }
        });
        let (own, reader, dir) = (shared.clone(), client(2), tempfile::tempdir().map_err(|error| error.to_string())?);
        working.spawn(async move {
            loop {
                sleep(BACKUP_INTERVAL).await;
                match own.back_up(&reader, &dir.path().join("backup")).await {
                    Err(backup::BackupError::Cluster(error)) => own.record_error("backup failed", &error),
                    Err(error) => own.seen().findings.push(Finding::new("BACKUP", error.to_string())),
                    Ok(()) => {}
                }
            }
        });
        Ok(Programs { shared, client: client(0).with_timeout(HEAL_TIMEOUT), watching, working })
    }

    /// Stops all programs except the watches.
    pub async fn stop(&mut self) {
        self.working.shutdown().await;
    }

    /// Waits until all keys with a TTL or lease have expired and all watches have caught up. Returns the round's
    /// remaining keys.
    async fn settle(&self) -> Result<Vec<v1::Item>, Error> {
        let [round, own] = &self.shared.prefixes;
        let mut progress = self.shared.progress.subscribe();
        // LEASE-2
        while self.client.list(prefix(own)).await?.items.iter().any(|item| item.expires_unix_ms != 0 || item.lease != 0)
        {
            sleep(STEP_INTERVAL).await;
        }
        let list = self.client.list(prefix(round)).await?;
        while self.shared.seen().watches.values().any(|watch| watch.progress() < list.revision) {
            let _ = progress.changed().await;
        }
        self.client.delete_range(prefix(own)).await?;
        Ok(list.items)
    }

    /// Checks the programs' observations on a healed cluster. Returns the findings and the number of items checked of
    /// each kind. `is_tampered` means that a replica was deliberately corrupted and may have returned arbitrary data.
    pub async fn check(mut self, is_tampered: bool) -> (Vec<Finding>, BTreeMap<String, u64>) {
        let settled = timeout(HEAL_TIMEOUT, self.settle()).await;
        self.watching.shutdown().await;
        let mut seen = std::mem::take(&mut *self.shared.seen());
        match settled {
            Ok(Ok(items)) => seen.writes.extend(items.into_iter().map(|item| events::Change {
                revision: item.mod_revision,
                key: item.key.into(),
                value: Some(item.value.into()),
                previous: None,
            })),
            Ok(Err(error)) => seen
                .findings
                .push(Finding::new("LIVE-4", format!("cannot list keys after the cluster was healed: {error}"))),
            Err(_) => seen
                .findings
                .push(Finding::new("LIVE-4", "keys did not expire, or watches stalled, after the cluster was healed")),
        }
        let watches: Vec<events::Watch> = seen.watches.into_values().filter(|_| !is_tampered).collect();
        let mut backups = 0;
        for (revision, contents) in &seen.backups {
            let Some(watch) = watches.iter().find(|watch| watch.progress() >= *revision) else {
                continue;
            };
            backups += 1;
            if let Some(key) = find_mismatch(contents, watch, *revision) {
                seen.findings.push(Finding::new(
                    "BACKUP",
                    format!("'{}' in the backup does not match its state at revision {revision}", key.escape_ascii()),
                ));
            }
        }
        let reports = vec![events::check(&watches, &seen.writes), locks::check(&seen.holds, &seen.expirations)];
        seen.findings.extend(violations(&reports));
        let checked = reports.iter().map(|it| (it.checker.into(), it.operations));
        (seen.findings, checked.chain([("backups".into(), backups)]).collect())
    }
}

/// Returns a key whose state in the backup differs from what the watch observed at `revision`.
fn find_mismatch(backup: &Contents, watch: &events::Watch, revision: u64) -> Option<Vec<u8>> {
    let mut expected: Contents =
        backup.iter().filter(|(_, (at, _))| *at <= watch.from).map(|(key, it)| (key.clone(), it.clone())).collect();
    for change in watch.changes().take_while(|change| change.revision <= revision) {
        match &change.value {
            Some(value) => expected.insert(change.key.clone(), (change.revision, value.clone())),
            None => expected.remove(&change.key),
        };
    }
    backup.keys().chain(expected.keys()).find(|key| backup.get(*key) != expected.get(*key)).cloned()
}

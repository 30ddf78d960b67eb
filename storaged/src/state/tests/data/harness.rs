//! A harness that applies the same entries to a store and to its model.

use super::*;
use mareedb_ipc::wire::stable::command::{Cause, WATCH_LEVEL};
use mareedb_ipc::wire::stable::local_query::ReplicaStatus;

pub(super) const HISTORY_MS: u64 = 2_000;

pub(super) struct Harness {
    pub(super) store: Store,
    dir: TempDir,
    pub(super) model: Model,
    pub(super) unix_ms: u64,
    log: Vec<LogEntry>,
    /// The expected outcome of each entry.
    outcomes: Vec<Outcome>,
}

fn rules() -> Rules {
    Rules { history_ms: HISTORY_MS, idempotency_ttl_ms: 1 << 40, ..options(Path::new("")).initial_rules }
}

fn open(dir: &Path) -> Store {
    let store = Store::open(StoreOptions { initial_rules: rules(), ..options(dir) }).unwrap();
    store.create_replica(GROUP, ReplicaId(1), KeyRange::full()).unwrap();
    store
}

impl Harness {
    /// Creates an empty group at format level 3.
    pub(super) fn new() -> Harness {
        let dir = TempDir::new().unwrap();
        let mut harness = Harness {
            store: open(dir.path()),
            dir,
            model: Model::default(),
            unix_ms: 1_000_000,
            log: Vec::new(),
            outcomes: Vec::new(),
        };
        let level = WATCH_LEVEL;
        harness.log(0, &Command::Raise { level }, Outcome::Raised { level });
        harness.model.since = harness.model.revision;
        harness.log(0, &open_session(), Outcome::SessionOpen);
        harness
    }

    pub(super) fn raise(&mut self, level: u32) {
        self.log(0, &Command::Raise { level }, Outcome::Raised { level });
    }

    fn append(&mut self, elapsed_ms: u32, command: &Command) {
        self.model.advance(self.unix_ms, elapsed_ms);
        self.log.push(entry_after(self.log.len() as u64, self.unix_ms, elapsed_ms, command));
    }

    fn append_write(&mut self, elapsed_ms: u32, idempotency: Option<IdempotencyKey>, txn: Txn) {
        let number = self.log.len() as u64;
        self.append(elapsed_ms, &write(number, number, idempotency, txn));
    }

    fn log(&mut self, elapsed_ms: u32, command: &Command, outcome: Outcome) {
        self.append(elapsed_ms, command);
        self.outcomes.push(outcome);
    }

    /// Logs a new leader's first entry, after a period without a leader.
    pub(super) fn lead(&mut self) {
        self.unix_ms += 3_000;
        let lead = Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules: rules() };
        self.log(0, &lead, Outcome::Led);
    }

    /// Logs a write after `elapsed_ms`, without applying it to the store. Returns the model's outcome.
    pub(super) fn propose(&mut self, elapsed_ms: u32, txn: impl Into<Txn>) -> Outcome {
        let txn = txn.into();
        self.unix_ms += u64::from(elapsed_ms);
        let number = self.log.len();
        self.model.user = ["", "anna", "bob"][number % 3].into();
        match write(number as u64, number as u64, None, txn.clone()) {
            Command::Write { origin, epoch, idempotency, txn } if !self.model.user.is_empty() => {
                let by = self.model.user.clone();
                self.append(elapsed_ms, &Command::WriteBy { origin, epoch, idempotency, txn, by });
            }
            command => self.append(elapsed_ms, &command),
        }
        let outcome = self.model.transact(&txn);
        self.outcomes.push(outcome.clone());
        outcome
    }

    /// Applies an operation, checks that the store and the model agree, and returns the result.
    pub(super) fn run(&mut self, elapsed_ms: u32, op: Op) -> OpResult {
        let outcome = self.propose(elapsed_ms, op);
        self.apply_pending();
        match outcome {
            Outcome::Done(mut result) => result.results.remove(0),
            rejected => panic!("{rejected:?}"),
        }
    }

    /// Applies a write to the store only. The model just advances its time.
    pub(super) fn run_unmodelled(&mut self, elapsed_ms: u32, idempotency: Option<IdempotencyKey>, op: Op) -> Outcome {
        self.apply_pending();
        self.append_write(elapsed_ms, idempotency, op.into());
        let outcome = outcome(&self.store, self.log.last().unwrap());
        self.outcomes.push(outcome.clone());
        outcome
    }

    /// Applies all pending entries to the store in one batch, and checks their outcomes.
    pub(super) fn apply_pending(&self) {
        let applied = self.store.applied(GROUP).unwrap().last_applied;
        let next = applied.map_or(0, |at| at.index + 1);
        let at = |index: u64| usize::try_from(index).unwrap();
        let outcomes = self.store.apply(GROUP, &self.log[at(next)..], next).unwrap();
        assert_eq!(outcomes.len(), self.log.len() - at(next));
        for (index, outcome) in outcomes {
            assert_eq!(decode::<Outcome>(&outcome).unwrap(), self.outcomes[at(index)], "entry {index}");
        }
    }

    pub(super) fn crash(&mut self) {
        // Drop the old store before reopening its directory.
        self.store = Store::open(options(TempDir::new().unwrap().path())).unwrap();
        self.store = open(self.dir.path());
        self.apply_pending();
    }

    /// Replaces the store with a new one that is initialised from its snapshot.
    pub(super) fn move_by_snapshot(&mut self) {
        let dir = TempDir::new().unwrap();
        let other = open(dir.path());
        copy(&self.store, &other);
        self.store = other;
        self.dir = dir;
    }

    /// Replaces the store with a new one that is initialised from a sealed snapshot, as in BFT mode. Such a snapshot
    /// contains no history.
    pub(super) fn move_by_sealed_snapshot(&mut self) {
        let dir = TempDir::new().unwrap();
        let (other, install) = (open(dir.path()), RandomId::generate());
        let (snapshot, meta) = self.store.open_sealed(GROUP).unwrap();
        let seal = super::super::bft::root(&self.store, snapshot);
        let chunk = self.store.read_snapshot(snapshot, &[], u32::MAX).unwrap();
        other.begin_sealed(GROUP, install, seal).unwrap();
        other.install_chunk(install, 0, &chunk).unwrap();
        other.finish_install(GROUP, install, &meta).unwrap();
        self.store = other;
        self.dir = dir;
        self.model.discard_history();
    }

    /// Randomly crashes, copies, flushes or compacts the store. None of these may change what it returns.
    pub(super) fn disturb(&mut self, rng: &mut SeededRng) {
        match rng.below(16) {
            0 => self.crash(),
            1 => self.move_by_snapshot(),
            2..=9 => {
                self.store.flush(GROUP).unwrap();
                self.store.maintain().unwrap();
            }
            10..=12 => drop(self.store.maintain().unwrap()),
            _ => {}
        }
    }

    /// Checks DET-1: a store that applies all entries in one batch has the same digest.
    pub(super) fn check_digest(&self) {
        let dir = TempDir::new().unwrap();
        let other = open(dir.path());
        other.apply(GROUP, &self.log, u64::MAX).unwrap();
        assert_eq!(other.digest(GROUP), self.store.digest(GROUP), "DET-1");
    }

    pub(super) fn query(
        &self,
        query: LocalQueryKind,
        message_bytes: usize,
    ) -> Result<LocalQueryResponse, LocalQueryError> {
        let request = LocalQuery { group: GROUP, min_index: 0, kind: query, epoch: 0 };
        self.store.local_query(&request, message_bytes)
    }

    pub(super) fn status(&self) -> ReplicaStatus {
        match self.query(LocalQueryKind::Status, usize::MAX) {
            Ok(LocalQueryResponse::Status(status)) => status,
            other => panic!("{other:?}"),
        }
    }

    /// Returns the oldest revision at which all keys under `prefix` are readable, and checks that their history covers
    /// the configured retention.
    pub(super) fn oldest(&self, prefix: &[u8]) -> Revision {
        let (status, model) = (self.status(), &self.model);
        let retained = status.retained.iter().find(|(own, ..)| prefix.starts_with(own));
        let oldest = retained.map_or(status.oldest, |(.., oldest)| *oldest);
        let retentions = model.retained.iter().filter(|(own, _)| prefix.starts_with(own));
        for (ms, since) in retentions.map(|(_, it)| it).chain([&(HISTORY_MS, model.since)]) {
            assert!(oldest <= model.revision_before(*ms).max(*since), "SM-6");
        }
        oldest
    }
}

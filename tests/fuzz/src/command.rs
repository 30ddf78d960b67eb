//! Fuzzes the state machine. Any log must produce the same outcomes, chain and seal on two replicas, regardless of
//! batching, flushing and garbage collection (DET-1, TL-1, SM-6). Reapplying the log must change nothing (ONCE-1).

use super::{next, stream};
use bytes::Bytes;
use mareedb_ipc::wire::stable::command::{
    Cause, Command, Compare, CompareOp, CompareTarget, ETCD_LEVEL, IdempotencyKey, Item, LEVEL, Move, Op, Order, Rules,
    SCALE_LEVEL, SessionRef, Stamp, Take, Txn, WATCH_LEVEL, encode_command,
};
use mareedb_ipc::wire::stable::etcd::{self, EtcdRequest};
use mareedb_ipc::wire::stable::expiry::{ExpiryValue, KeyLifetime, OnExpiry};
use mareedb_ipc::wire::stable::forwarded::{Query, ReadError, ReadRequest, ReadResponse};
use mareedb_ipc::wire::stable::local_query::{ChangesQuery, Detail, Filter, LocalQuery, LocalQueryKind, Position};
use mareedb_ipc::wire::stable::log::{EntryBody, KeyRange, LogEntry};
use mareedb_ipc::wire::stable::partition::Split;
use mareedb_ipc::wire::stable::restore::{Record, Replacement, RestoreStep};
use mareedb_ipc::wire::stable::tamperlock::{CHAIN_LEVEL, Head};
use mareedb_ipc::wire::stable::ticket::Ticket;
use mareedb_ipc::wire::stable::two_phase::{Commit, Hold, HoldSeries, Member, Round, TxnId};
use mareedb_ipc::wire::tamperlock::ChainQuery;
use mareedb_ipc::wire::{ETCD_GROUP, FIRST_DATA_GROUP, GroupId, LogPosition, NodeId, RandomId, ReplicaId, Revision};
use mareedb_storaged::state::{Store, StoreOptions};
use serde::{Deserialize, Serialize};
use std::path::Path;

const GROUP: GroupId = FIRST_DATA_GROUP;

#[derive(Serialize, Deserialize)]
pub(crate) enum Step {
    /// Applies a command after this many milliseconds.
    Apply(u32, Command),
    /// Applies a command at an arbitrary revision.
    At(u64, Command),
    Blank,
    Membership(Bytes),
    /// Increases the term by this amount.
    Term(u8),
    /// Flushes the store. Like `Maintain` and `Reopen`, this affects only the first replica.
    Flush,
    Maintain,
    Reopen,
    /// A read that runs on both replicas at the end.
    Read(Query),
    /// A chain query that runs on both replicas at the end.
    QueryChain(ChainQuery),
    /// Appends this many blank entries, to fill tiles of the chain.
    Blanks(u8),
    /// A local query that runs on both replicas at the end.
    QueryLocal(LocalQueryKind),
    /// As the first step, selects the etcd group instead of a partition.
    Etcd,
    /// Applies a command after this many milliseconds, with a ticket of that time.
    Ticketed(u32, Command),
}

pub(crate) fn open(dir: &Path) -> Store {
    Store::open(StoreOptions {
        dir: dir.to_owned(),
        cache_bytes: 1 << 20,
        unflushed_bytes_max: 1 << 10,
        proofs_bytes: 1 << 20,
        initial_rules: Rules::default(),
    })
    .expect("failed to open the store")
}

pub(crate) fn create(store: &Store) {
    create_group(store, GROUP);
}

fn create_group(store: &Store, group: GroupId) {
    store.create_replica(group, ReplicaId(1), KeyRange::full()).expect("failed to create the replica");
}

/// Restricts a command to a few sessions and usually to the current epoch. Otherwise almost every command would be
/// rejected before its transaction runs.
pub(crate) fn make_plausible(mut command: Command) -> Command {
    match &mut command {
        Command::OpenSession { session, .. } => session.0 %= 4,
        Command::Write { origin, epoch, .. } | Command::WriteBy { origin, epoch, .. } => {
            origin.session.0 %= 4;
            if *epoch % 8 != 7 {
                *epoch = 1;
            }
        }
        Command::Hold(hold) => hold.origin.session.0 %= 4,
        Command::HoldSeries(series) => {
            series.origin.session.0 %= 4;
            for (at, member) in series.members.iter_mut().enumerate() {
                member.holds.iter_mut().for_each(|hold| hold.id = series.id.plus(at));
            }
        }
        // A group stops when its revisions are exhausted.
        Command::Finish { decision, .. } => decision.revision.0 %= 1 << 63,
        // An unknown format level would make the node exit.
        Command::Raise { level } => *level %= LEVEL + 1,
        _ => {}
    }
    command
}

pub(crate) fn read(store: &Store, query: Query) -> Result<ReadResponse, ReadError> {
    store.read(&ReadRequest { group: GROUP, epoch: 0, min_index: 0, query })
}

/// Computes any pending seal and returns the latest one. Asserts that sealing finds no inconsistency in the applied
/// state.
fn seal(store: &Store, group: GroupId) -> Option<Head> {
    // Mark the replica as having peers, because only then is it quarantined for an inconsistency.
    let status = || store.chain_status(group, Some(true)).expect("the replica should exist");
    status();
    while store.compute_seals().expect("failed to compute the seals") {}
    let integrity = status().integrity;
    assert_eq!(integrity.quarantine, None);
    integrity.seal
}

pub fn run(mut bytes: &[u8]) {
    let group = if matches!(next(&mut &*bytes), Some(Step::Etcd)) { ETCD_GROUP } else { GROUP };
    let (first, second) = (tempfile::tempdir(), tempfile::tempdir());
    let (first, second) = (first.expect("failed to create a directory"), second.expect("failed to create a directory"));
    let mut one = open(first.path());
    create_group(&one, group);
    let mut log: Vec<LogEntry> = Vec::new();
    let mut outcomes = Vec::new();
    let mut reads = Vec::new();
    let mut local_queries = vec![LocalQueryKind::Status];
    let mut chain_queries = vec![ChainQuery::Newest { min_index: 0 }];
    let (mut ms, mut term) = (1u64, 1u64);
    while let Some(step) = next::<Step>(&mut bytes) {
        let count = match step {
            Step::Blanks(count) => count,
            _ => 1,
        };
        let body = match step {
            Step::Apply(delay_ms, command) => {
                ms += u64::from(delay_ms);
                let command = encode_command(&make_plausible(command));
                let stamp = Stamp { revision: Revision::from_unix_ms(ms), elapsed_ms: delay_ms };
                EntryBody::Normal(stamp.prepend_to(&command))
            }
            Step::Ticketed(delay_ms, command) => {
                ms += u64::from(delay_ms);
                let (revision, command) = (Revision::from_unix_ms(ms), encode_command(&make_plausible(command)));
                let ticket = Ticket { revision, term, after: Revision(0) };
                EntryBody::Normal(Stamp { revision, elapsed_ms: delay_ms }.prepend_with(Some(ticket), &command))
            }
            // Avoid the highest revisions, because a group stops when its revisions are exhausted.
            Step::At(revision, command) => {
                let command = encode_command(&make_plausible(command));
                EntryBody::Normal(Stamp::at(Revision(revision >> 1)).prepend_to(&command))
            }
            Step::Blank | Step::Blanks(_) => EntryBody::Blank,
            Step::Membership(bytes) => EntryBody::Membership(bytes),
            Step::Term(by) => {
                term += u64::from(by);
                continue;
            }
            Step::Flush => {
                one.flush(group).expect("flush failed");
                continue;
            }
            Step::Maintain => {
                one.maintain().expect("maintenance failed");
                continue;
            }
            Step::Reopen => {
                one.flush(group).expect("flush failed");
                // Compute any pending seal, which a restart would discard.
                seal(&one, group);
                let digest = one.digest(group);
                drop(one);
                one = open(first.path());
                assert_eq!(one.digest(group), digest);
                continue;
            }
            Step::Read(query) => {
                reads.push(query);
                continue;
            }
            // The responses would differ, because each replica generates a random id for its pin.
            Step::QueryLocal(LocalQueryKind::BeginBackup) => continue,
            // These may read compacted revisions, which each replica drops in its own time.
            Step::QueryLocal(
                LocalQueryKind::Changes(_) | LocalQueryKind::EtcdScan(etcd::ScanQuery { is_continued: true, .. }),
            ) if group == ETCD_GROUP => continue,
            Step::Etcd => continue,
            Step::QueryLocal(kind) => {
                local_queries.push(kind);
                continue;
            }
            Step::QueryChain(query) => {
                chain_queries.push(query);
                continue;
            }
        };
        let first = log.len();
        log.extend(
            (first as u64..)
                .take(count.into())
                .map(|index| LogEntry { position: LogPosition { term, index }, body: body.clone() }),
        );
        outcomes.extend(one.apply(group, &log[first..], 0).expect("apply failed"));
    }
    if log.is_empty() {
        return;
    }
    let other = open(second.path());
    create_group(&other, group);
    let same = other.apply(group, &log, 0).expect("apply failed");
    assert_eq!(same, outcomes, "DET-1");
    let digest = one.digest(group);
    assert_eq!(other.digest(group), digest, "DET-1");
    // Reapply the entries, as happens after a restart.
    one.apply(group, &log, 0).expect("apply failed");
    assert_eq!(one.digest(group), digest, "ONCE-1");
    one.maintain().expect("maintenance failed");
    assert_eq!(seal(&one, group), seal(&other, group), "TL-1");
    for query in chain_queries {
        let (here, there) = (one.query_chain(group, query), other.query_chain(group, query));
        assert_eq!(here, there, "TL-1: {query:?}");
    }
    for kind in local_queries {
        let local_query = LocalQuery { group, min_index: 0, epoch: 0, kind };
        let (here, there) = (one.local_query(&local_query, 1 << 10), other.local_query(&local_query, 1 << 10));
        assert_eq!(here, there, "WATCH-2: {local_query:?}");
    }
    reads.push(Query::Range {
        start: Bytes::new(),
        end: Bytes::new(),
        limit: u32::MAX,
        max_bytes: u32::MAX,
        revision: None,
        keys_only: false,
    });
    reads.push(Query::Elections);
    for query in reads {
        let request = ReadRequest { group, epoch: 0, min_index: 0, query };
        assert_eq!(one.read(&request), other.read(&request), "SM-6: {request:?}");
    }
}

fn key(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn put(text: &'static str, value: &'static str) -> Op {
    Op::Put { key: key(text), value: key(value) }
}

pub(crate) fn write(sequence: u64, idempotency: Option<&str>, txn: Txn) -> Command {
    Command::Write {
        origin: SessionRef { session: RandomId(1), sequence, low_water: sequence.saturating_sub(3) },
        epoch: 1,
        idempotency: idempotency.map(|key| IdempotencyKey { key: key.into(), fingerprint: 5 }),
        txn,
    }
}

pub(crate) fn txns() -> Vec<Txn> {
    let success = |ops: Vec<Op>| Txn { success: ops, ..Txn::default() };
    let compare = |target, op| Compare { key: key("a"), target, op };
    vec![
        success(vec![put("a", "1")]),
        success(vec![put("a", "22"), put("b", "x"), put("\0", "")]),
        Txn {
            compare: vec![
                compare(CompareTarget::Value(key("22")), CompareOp::Equal),
                compare(CompareTarget::Version(2), CompareOp::Less),
            ],
            success: vec![put("c", "")],
            failure: vec![
                Op::Get { key: key("a") },
                Op::Delete { key: key("b") },
                Op::Range { start: Bytes::new(), end: key("z"), limit: 2 },
            ],
        },
        success(vec![Op::Delete { key: key("a") }, put("a\0", "v")]),
        success(vec![put("a", "1"), put("a", "2")]),
        success(vec![put("a", "again")]),
    ]
}

/// Returns a restore, followed by every other operation of format level 3.
fn ops_of_level_3() -> Vec<Op> {
    let (lease, ttl_ms) = (1, 100);
    let item = Item {
        key: key("a"),
        value: key("1"),
        create_revision: Revision(1),
        mod_revision: Revision(2),
        version: 2,
        expiry: None,
        by: String::new(),
    };
    let records = vec![Record::Lease { id: lease, ttl_ms, remaining_ms: 50, by: String::new() }, Record::Item(item)];
    let step = RestoreStep { backup: 1, above_unix_ms: 0, first: 0, records, is_last: true };
    let expiring = |text, life| Op::PutExpiring {
        key: key(text),
        value: key("v"),
        lifetime: life,
        on_expiry: Some(Box::new(OnExpiry { key: key("a"), value: ExpiryValue::Own })),
    };
    let (start, end, order) = (|| key("a"), Bytes::new, Order::Newest);
    let to = Some(Move { prefix: key("t"), lifetime: Some(KeyLifetime::Ttl(ttl_ms)), puts_back: true });
    vec![
        Op::Restore(Box::new(step)),
        Op::AbandonRestore,
        Op::Retain { prefix: key("a"), history_ms: 1_000 },
        Op::Put { key: key("a"), value: key("2") },
        Op::Grant { ttl_ms },
        expiring("ab", KeyLifetime::Lease(lease)),
        expiring("b", KeyLifetime::Ttl(ttl_ms)),
        Op::Renew { leases: vec![lease] },
        Op::Sorted { start: start(), end: end(), limit: 2, order },
        Op::Take(Box::new(Take { start: start(), end: end(), order, to })),
        Op::Revoke { lease },
        Op::Count { start: start(), end: end() },
        Op::ExpireDue,
        Op::DeleteRange { start: start(), end: end(), in_parts: true },
        Op::Replace(Box::new(Replacement { backup: 2, deletes_data: true })),
        Op::Replace(Box::new(Replacement { backup: 2, deletes_data: true })),
    ]
}

pub(crate) fn lead(rules: Rules) -> Command {
    Command::Lead { node: NodeId(1), cause: Cause::NoLeader, rules }
}

/// Returns one query of each kind, for a chain that is longer than one tile.
pub(crate) fn chain_queries() -> [ChainQuery; 7] {
    [
        ChainQuery::Newest { min_index: 9 },
        ChainQuery::Head { size: 256 },
        ChainQuery::Find { revision: Revision::from_unix_ms(4) },
        ChainQuery::Inclusion { leaf: 2, size: 257 },
        ChainQuery::Consistency { from: 3, to: 258 },
        ChainQuery::Hashes { level: 1, tile: 0, width: 1 },
        ChainQuery::Leaves { tile: 1, width: 2 },
    ]
}

/// Returns commands that raise the format level to 3, open a session, and run each operation of that level.
pub(crate) fn commands_of_level_3() -> impl Iterator<Item = Command> {
    let first = [Command::Raise { level: WATCH_LEVEL }, Command::OpenSession { session: RandomId(1), node: NodeId(1) }];
    let ops = ops_of_level_3().into_iter().zip(1..);
    first.into_iter().chain(ops.map(|(op, number)| write(number, None, op.into())))
}

/// Returns steps that apply [`commands_of_level_3`] and then run local queries.
pub(crate) fn steps_of_level_3() -> Vec<Step> {
    let delay_ms = [0, 1].into_iter().chain(std::iter::repeat(200));
    let mut watched: Vec<Step> =
        delay_ms.zip(commands_of_level_3()).map(|(ms, command)| Step::Apply(ms, command)).collect();
    let changes = ChangesQuery {
        // The restore advanced the clock by a minute.
        after: Position::after(Revision::from_unix_ms(60_202)),
        until: Revision(u64::MAX),
        filter: Filter::all(),
        detail: Detail::Items { values: true, previous: true },
        target_bytes: 500,
    };
    let versions = LocalQueryKind::Versions { key: key("a"), before: Revision(u64::MAX), limit: 9 };
    watched.extend([Step::Flush, Step::Maintain]);
    watched.extend([LocalQueryKind::Changes(changes), versions].map(Step::QueryLocal));
    watched
}

/// Returns steps that write etcd keys and let their leases expire, at format levels 4 and 5, and then read them.
fn etcd_steps() -> Vec<Step> {
    let span = etcd::Span { start: key("a"), end: key("z") };
    let put = |name, bytes, lease| etcd::Step::Put {
        key: key(name),
        value: Some(vec![7; bytes].into()),
        lease: Some(lease),
        previous: true,
    };
    let mut steps = vec![Step::Etcd, Step::Apply(1, Command::OpenSession { session: RandomId(1), node: NodeId(1) })];
    let mut numbers = 1..;
    for level in [ETCD_LEVEL, SCALE_LEVEL] {
        let grants = [(1, 2_000), (2, 2_000), (3, 60_000)].map(|(lease, ttl_ms)| EtcdRequest::Grant { lease, ttl_ms });
        let delete = etcd::Step::Delete { span: span.clone(), previous: true };
        let writes = [vec![delete], vec![put("c", 4_096, 3), put("b", 1, 2), put("a", 1, 1)]];
        let requests = grants.into_iter().chain(writes.map(|steps| EtcdRequest::Steps { steps, restriction: None }));
        steps.push(Step::Apply(1, Command::Raise { level }));
        for (request, number) in requests.zip(&mut numbers) {
            steps.push(Step::Apply(1, write(number, None, Op::Etcd(Box::new(request)).into())));
        }
        steps.push(Step::Flush);
        for number in (&mut numbers).take(3) {
            steps.push(Step::Apply(1_400, write(number, None, Op::ExpireDue.into())));
        }
        steps.extend([Step::Apply(1, Command::Seal), Step::Reopen]);
    }
    let page = etcd::PageQuery { span, revision: None, limit: 2, keys_only: true, counts: true };
    let scan = |keys| etcd::ScanQuery { page: page.clone(), keys, bytes_max: 500, is_continued: false };
    steps.extend([vec![], vec![key("c"), key("a")]].map(scan).map(LocalQueryKind::EtcdScan).map(Step::QueryLocal));
    steps.extend([LocalQueryKind::EtcdPage(page), LocalQueryKind::Lease { id: 3 }].map(Step::QueryLocal));
    steps
}

/// Returns steps that decide a transaction as the meta group does, and then hold and finish parts as a partition does.
fn two_phase_steps() -> Vec<Step> {
    let origin = |sequence| SessionRef { session: RandomId(1), sequence, low_water: 1 };
    let id = |number: u64| TxnId(RandomId(number.into()));
    let part_of = |number, part| {
        let idempotency = Some(IdempotencyKey { key: format!("k{number}"), fingerprint: 5 });
        Hold {
            origin: origin(number),
            id: id(number),
            part,
            by: String::new(),
            idempotency,
            result: None,
            replaces: false,
            exclusive: false,
            waits: true,
            is_expiry: false,
            ignores_quota: false,
            ends_leases: Vec::new(),
            closed_leases: Vec::new(),
            times_late: 0,
            piece: None,
        }
    };
    let hold = |number, part| Command::Hold(Box::new(part_of(number, part)));
    let members =
        (12..).zip(txns()).map(|(number, part)| Member { holds: vec![part_of(number, part)], succeeded: None });
    let series = HoldSeries { origin: origin(12), id: id(12), members: members.collect() };
    let commit = Commit {
        origin: origin(1),
        id: id(2),
        succeeded: true,
        participants: vec![GROUP, GroupId(2)],
        writers: vec![GROUP, GroupId(2)],
        deadline: Revision::from_unix_ms(1_000),
        result: None,
    };
    let decision = commit.decisions(Revision::from_unix_ms(20)).map(|(_, it)| Box::new(it)).next();
    let decision = decision.expect("the commit has participants");
    let round = |commits, delivered| Command::Round(Box::new(Round { commits, delivered }));
    let first = [
        Command::Raise { level: LEVEL },
        Command::OpenSession { session: RandomId(1), node: NodeId(1) },
        round(vec![commit], Vec::new()),
        round(Vec::new(), vec![(GROUP, Revision::from_unix_ms(9))]),
        Command::BeginSplit(Box::new(Split { at: key("zz"), child: GroupId(2), members: Bytes::new() })),
        Command::EndSplit { child: GroupId(2) },
    ];
    let parts = (2..).zip(txns()).map(|(number, part)| hold(number, part));
    let mut steps = Vec::from_iter(first.into_iter().chain(parts).map(|command| Step::Ticketed(1, command)));
    steps.extend([
        Step::Ticketed(1, write(9, None, put("a", "blocked").into())),
        Step::Reopen,
        Step::Apply(1, Command::Finish { decision, after: Revision(0) }),
        Step::Ticketed(200, hold(10, put("b", "released").into())),
        Step::Apply(1, Command::Release { id: id(10) }),
        Step::Ticketed(1, hold(11, put("c", "expires").into())),
        Step::Apply(1, Command::Seal),
        Step::Ticketed(2_000, Command::Tick),
        Step::Ticketed(1, Command::HoldSeries(Box::new(series))),
    ]);
    steps
}

pub fn seeds() -> Vec<Vec<u8>> {
    let session = || Command::OpenSession { session: RandomId(1), node: NodeId(1) };
    let writes = |idempotency: Option<&'static str>, delay_ms: u32| {
        txns().into_iter().zip(1..).map(move |(txn, number)| Step::Apply(delay_ms, write(number, idempotency, txn)))
    };
    let tight = Rules {
        quota_bytes: 5,
        idempotency_keys_max: 1,
        idempotency_ttl_ms: 100,
        session_ttl_ms: 1000,
        history_ms: 50,
    };
    let read = |revision: u64| Step::Read(Query::Get { key: key("a"), revision: Some(Revision(revision)) });
    let mut plain = vec![Step::Blank, Step::Apply(1, session())];
    plain.extend(writes(None, 1));
    plain.extend([Step::Flush, read(3), Step::Reopen]);
    plain.extend(writes(Some("k"), 400_000));
    plain.extend([Step::Maintain, Step::Apply(700_000, Command::Tick)]);
    let mut ruled = vec![Step::Membership(key("m")), Step::Apply(1, lead(tight)), Step::Apply(1, session())];
    ruled.extend(writes(Some("k"), 60));
    ruled.extend([Step::Flush, Step::Maintain, Step::Term(1)]);
    ruled.extend([
        Step::Apply(9, lead(Rules::default())),
        Step::Apply(0, Command::Split { at: key("m") }),
        Step::At(1 << 40, Command::Tick),
        Step::Apply(5000, Command::Tick),
    ]);
    ruled.extend(writes(None, 1));
    let mut short = vec![Step::Apply(0, session())];
    short.extend(writes(Some("i"), 0).take(2));
    let raise = Command::Raise { level: CHAIN_LEVEL };
    let mut chained = vec![Step::Apply(1, raise), Step::Apply(1, session())];
    chained.extend(writes(Some("k"), 1));
    chained.extend([Step::Apply(1, Command::Seal), Step::Blanks(255)]);
    chained.extend([Step::Reopen, Step::Apply(1, Command::Seal)]);
    chained.extend(chain_queries().map(Step::QueryChain));
    [plain, ruled, short, chained, steps_of_level_3(), etcd_steps(), two_phase_steps()].map(|it| stream(&it)).into()
}

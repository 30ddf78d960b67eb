//! Tests the watchers and their buffer against a reference log, with watches that start at any time and read at any
//! pace. Also tests where a watch starts.

use super::UNBOUNDED;
use super::encodings::SharedChange;
use super::feed::WAIT;
use super::watchers::{Next, Publication, WatchSpec, Watchers};
use crate::auth::Caller;
use crate::daemons::tests::later;
use crate::router::Authorized;
use crate::router::tests::{TestNode, split_view, status_at};
use bytes::Bytes;
use mareedb_api::{ErrorCode, v1};
use mareedb_config::Config;
use mareedb_ipc::wire::gateway::FromConsensus;
use mareedb_ipc::wire::stable::forwarded::ReadError;
use mareedb_ipc::wire::stable::local_query::{
    Change, ChangeKind, ChangeTypeFilter, ChangesPage, ChangesQuery, Detail, Filter, LocalQueryKind,
    LocalQueryResponse, Position,
};
use mareedb_ipc::wire::stable::log::KeyRange;
use mareedb_ipc::wire::view::GroupView;
use mareedb_ipc::wire::{GroupId, Revision};
use proptest::prelude::*;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

#[derive(Clone, Debug)]
enum Step {
    /// A transaction puts these keys, or deletes those that map to `true`. It does so in descending order.
    Write(std::collections::BTreeMap<u8, bool>),
    /// The feed takes its next step. It either matches changes, or publishes them with the items of this many
    /// revisions.
    Feed(usize),
    /// The thread of the watches marks them for the published changes.
    Deliver,
    /// The feed cannot continue reading and skips ahead.
    Skip,
    /// A watch starts the given number of revisions in the past.
    Add(Vec<(u8, u8)>, Option<ChangeTypeFilter>, u64),
    /// The watch at this index reads. The flag indicates whether there is capacity.
    Read(usize, bool),
}

fn key(number: u8) -> Bytes {
    format!("{}/{}", number / 3, number % 3).into()
}

fn a_step() -> impl Strategy<Value = Step> {
    let only = prop_oneof![3 => Just(None), 1 => Just(Some(ChangeTypeFilter::Puts)), 1 => Just(Some(ChangeTypeFilter::Deletions))];
    prop_oneof![
        8 => prop::collection::btree_map(0_u8..9, any::<bool>(), 0..8).prop_map(Step::Write),
        8 => (0_usize..6).prop_map(Step::Feed),
        3 => Just(Step::Deliver),
        1 => Just(Step::Skip),
        2 => (prop::collection::vec((0_u8..9, 0_u8..10), 1..3), only, 0_u64..4).prop_map(|(ranges, only, back)| Step::Add(ranges, only, back)),
        6 => (0_usize..6, prop::bool::weighted(0.8)).prop_map(|(number, fits)| Step::Read(number, fits)),
    ]
}

struct Client {
    id: u64,
    spec: Arc<WatchSpec>,
    from: Revision,
    received: Vec<Change>,
    reported: Revision,
}

#[derive(Default)]
struct World {
    watchers: Watchers,
    log: Vec<Change>,
    newest: Revision,
    matched: Option<(Vec<Change>, Revision)>,
}

impl World {
    fn wanted(&self, client: &Client, upto: Revision) -> Vec<Change> {
        let is_wanted = |it: &&Change| {
            client.from < it.revision && it.revision <= upto && client.spec.filter.matches(&it.key, it.kind)
        };
        self.log.iter().filter(is_wanted).cloned().collect()
    }

    fn feed(&mut self, revisions: usize) {
        let Some((mut read, upto)) = self.matched.take() else {
            let mut new: Vec<Change> =
                self.log.iter().filter(|it| it.revision > self.watchers.published()).cloned().collect();
            let mut are_matching = vec![false; new.len()];
            self.watchers.mark_matching(&new, self.newest, &mut are_matching);
            new.retain(|_| are_matching.remove(0));
            self.matched = Some((new, self.newest));
            return;
        };
        let all: BTreeSet<Revision> = read.iter().map(|it| it.revision).collect();
        let first_unread = all.iter().nth(revisions);
        let unread = read.split_off(read.partition_point(|it| first_unread.is_none_or(|first| it.revision < *first)));
        let (read, capacity) = (SharedChange::all(read), [2_000, 2_000, 0][revisions % 3]);
        self.watchers.announce(Arc::new(Publication { read, unread, upto, capacity }));
    }

    fn read(&mut self, client: &mut Client, fits: bool) {
        let (changes, cursor) = match self.watchers.next(client.id, 200, UNBOUNDED, |_| fits).unwrap() {
            Next::NoCapacity(_) => return,
            Next::Changes(changes, cursor) => (changes.iter().map(|it| client.spec.project(it)).collect(), cursor),
            Next::Behind(cursor) => {
                let revision = cursor.last_complete_revision().next();
                let mut page = self.wanted(client, revision);
                page.retain(|it| it.revision == revision && cursor.key.as_ref().is_none_or(|key| it.key < key));
                let upto = Position { revision, key: (page.len() > 2).then(|| page[1].key.clone()) };
                page.truncate(2);
                self.watchers.advance(client.id, &upto, None).unwrap();
                (page, upto)
            }
        };
        assert!(
            cursor.key.is_none() || changes.iter().all(|it| it.revision == cursor.revision),
            "a partial revision must be alone in its message"
        );
        assert!(cursor.last_complete_revision() >= client.reported, "WATCH-4");
        client.received.extend(changes);
        client.reported = cursor.last_complete_revision();
        let whole = client.received.iter().filter(|it| it.revision <= client.reported);
        assert_eq!(whole.cloned().collect::<Vec<_>>(), self.wanted(client, client.reported), "WATCH-3");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn each_watch_gets_its_changes_once_and_in_order(steps in prop::collection::vec(a_step(), 1..120)) {
        let (mut world, mut clients) = (World::default(), Vec::new());
        for step in steps {
            match step {
                Step::Write(keys) => {
                    world.newest = world.newest.next();
                    world.log.extend(keys.into_iter().rev().map(|(number, is_deletion)| Change {
                        revision: world.newest,
                        key: key(number),
                        kind: ChangeKind { is_deletion, is_expiry: false },
                        item: None,
                        previous: None, by: String::new() }));
                }
                Step::Feed(revisions) => world.feed(revisions),
                Step::Deliver => world.watchers.deliver(),
                Step::Skip if world.matched.is_none() => world.watchers.skip_to(world.newest),
                Step::Skip => {}
                Step::Add(ranges, only, back) => {
                    let filter = Filter::new(ranges.into_iter().map(|(start, end)| (key(start), key(end))).collect(), only);
                    let (spec, from) = (Arc::new(WatchSpec { filter: Authorized::internal(filter), values: true, previous: true }), Revision(world.newest.0.saturating_sub(back)));
                    let id = world.watchers.add(spec.clone(), from, Waker::noop().clone());
                    clients.push(Client { id, spec, from, received: Vec::new(), reported: from });
                }
                Step::Read(number, fits) => if let Some(client) = clients.get_mut(number) {
                    world.read(client, fits);
                },
            }
        }
        (0..3).for_each(|_| world.feed(usize::MAX));
        world.watchers.deliver();
        for client in &mut clients {
            while { world.read(client, true); !world.watchers.is_idle(client.id) } {}
            prop_assert_eq!(&client.received, &world.wanted(client, world.newest));
            world.watchers.remove(client.id);
        }
    }
}

#[test]
fn watch_6_a_rebuild_closes_all_watches() {
    let mut watchers = Watchers::default();
    let spec = Arc::new(WatchSpec { filter: Authorized::internal(Filter::all()), values: true, previous: false });
    let id = watchers.add(spec, Revision(0), Waker::noop().clone());
    watchers.check_rebuild(None);
    assert!(watchers.next(id, 1, UNBOUNDED, |_| true).is_ok());
    watchers.check_rebuild(Some(3));
    assert_eq!(
        watchers.next(id, 1, UNBOUNDED, |_| true).err().map(|error| error.code),
        Some(ErrorCode::RevisionCompacted)
    );
}

#[tokio::test]
async fn a_watch_resumes_on_a_node_that_has_missed_the_first_split() {
    let mut node = TestNode::new(Config::default());
    node.set_leaders(1, 1);
    let (services, filter) = (node.services.clone(), Filter::new(vec![("x".into(), "y".into())], None));
    let request = v1::WatchRequest { from_revision: 9, ..Default::default() };
    let start = super::start_revisions(&services.watches, Caller::internal(), &request, &filter, later());
    let started = node.serve_queries(start, |node, query| match (query.group.0, query.epoch, query.min_index) {
        // The replica applies the split while it catches up with the read index.
        (1, 1, 1) => {
            node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
            Err(ReadError::WrongEpoch { epoch: 2 }.into())
        }
        (1, ..) => Ok(LocalQueryResponse::Status(status_at(5))),
        _ => Ok(LocalQueryResponse::Status(status_at(9))),
    });
    assert_eq!(Box::pin(started).await.unwrap().0, Revision(9));
}

#[tokio::test]
async fn a_watch_across_partitions_advances_although_each_close_is_slow() {
    let mut node = TestNode::new(Config::default());
    node.consensus_sends(&FromConsensus::View(Box::new(split_view())));
    node.close_delay = WAIT * 11 / 10;
    let spec = Arc::new(WatchSpec { filter: Authorized::internal(Filter::all()), values: false, previous: false });
    let (from, feeds) = (Revision(5), node.services.watches.feeds.clone());
    let (_feed, shard, _) = feeds.add(spec, from, Waker::noop().clone(), (from, Duration::ZERO)).unwrap();
    let advanced = tokio::time::timeout(20 * WAIT, async {
        while shard.update(|watchers| watchers.published()) < Revision(9) {
            tokio::task::yield_now().await;
        }
    });
    // The first partition has a change at revision 9, which the idle second one has to close.
    let advanced = node.serve_queries(advanced, |_, query| {
        let newest = if query.group.0 == 1 { Revision(9) } else { from };
        let LocalQueryKind::Changes(wanted) = &query.kind else {
            return Ok(LocalQueryResponse::Status(status_at(newest.0)));
        };
        let kind = ChangeKind { is_deletion: true, is_expiry: false };
        let change = Change { revision: newest, key: "a".into(), kind, by: String::new(), item: None, previous: None };
        Ok(LocalQueryResponse::Changes(ChangesPage {
            changes: Vec::from_iter((wanted.after.revision < newest).then_some(change)),
            upto: Position::after(newest.max(wanted.after.revision)),
            previous_omitted: false,
            applied_index: 1,
            newest,
            rebuild: None,
        }))
    });
    Box::pin(advanced).await.expect("the feed has given up on every close");
}

#[tokio::test]
async fn the_retries_of_a_read_are_spaced_by_its_number_of_partitions() {
    for is_feed in [true, false] {
        let (mut node, mut view) = (TestNode::new(Config::default()), split_view());
        let second = view.groups.remove(2);
        let bound = |id: u8| if id > 20 { Bytes::new() } else { Bytes::from(vec![b'm', id]) };
        view.groups[1].range.end = bound(2);
        let range = |id| KeyRange { start: bound(id), end: bound(id + 1), epoch: 1 };
        let others = (2..=20_u8).map(|id| GroupView { id: GroupId(id.into()), range: range(id), ..second.clone() });
        view.groups.truncate(2);
        view.groups.extend(others);
        node.consensus_sends(&FromConsensus::View(Box::new(view)));

        let (feeds, attempts, started) = (node.services.watches.feeds.clone(), Cell::new(0), Instant::now());
        let read = async {
            let (from, filter) = (Revision(5), Filter::all());
            if is_feed {
                let spec = Arc::new(WatchSpec { filter: Authorized::internal(filter), values: false, previous: false });
                let _watch = feeds.add(spec, from, Waker::noop().clone(), (from, Duration::ZERO)).unwrap();
                std::future::pending::<()>().await;
            } else {
                let after = Position::after(from);
                let query = ChangesQuery { after, until: UNBOUNDED, filter, detail: Detail::Index, target_bytes: 0 };
                drop(feeds.changes(query, later()).await);
            }
        };
        let third_attempt = async {
            while attempts.get() < 3 {
                tokio::task::yield_now().await;
            }
        };
        let both = futures::future::select(Box::pin(read), Box::pin(third_attempt));
        let failing = node.serve_queries(both, |_, query| {
            attempts.set(attempts.get() + usize::from(query.group == GroupId(1)));
            Err(ReadError::NotApplied.into())
        });
        drop(Box::pin(failing).await);
        assert!(started.elapsed() >= Duration::from_millis(400), "{is_feed}: {:?}", started.elapsed());
    }
}

#[tokio::test]
async fn a_watch_starts_at_the_latest_revision_while_the_only_partition_replays_its_log() {
    let mut node = TestNode::new(Config::default());
    node.set_leaders(1, 1);
    let (services, filter) = (node.services.clone(), Filter::new(vec![("x".into(), "y".into())], None));
    let request = v1::WatchRequest::default();
    let start = super::start_revisions(&services.watches, Caller::internal(), &request, &filter, later());
    // After a restart of storaged, a query without a read index sees the state of the last flush.
    let started = node.serve_queries(start, |_, query| {
        Ok(LocalQueryResponse::Status(status_at(if query.min_index == 0 { 5 } else { 9 })))
    });
    assert_eq!(Box::pin(started).await.unwrap().0, Revision(9));
}

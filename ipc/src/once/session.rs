//! A gateway's sessions, which ensure that each command takes effect only once (ONCE-1).
//!
//! The gateway has one session per group. A session that its group no longer knows is replaced and never reopened. The
//! group has discarded its outcomes too, so a retried command would take effect twice.
//!
//! A restarted gateway continues the open sessions of its predecessor, so that its first writes need not wait for a
//! further commit (ADR 75).

use crate::status_page::{Cell, StatusPageWriter};
use crate::wire::stable::command::{Outcome, SessionRef};
use crate::wire::{GroupId, NodeId, RandomId};
use mareedb_planted::planted;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Maximum span of sequence numbers from the oldest open request. The group keeps all of their outcomes in memory, so
/// one long-running request must not pin every later outcome. At the limit, a new session replaces the old one, which
/// then expires.
const OPEN_NUMBERS_MAX: u64 = 16 << 10;
/// A process replaces a session after this many sequence numbers, so its successor knows which ones are unused.
const RUN_NUMBERS: u64 = 1 << 40;
/// A successor skips fewer than this many further numbers, at random. Two copies of a machine that are restored from one
/// memory snapshot thus continue with different numbers.
const SKIPPED_NUMBERS_MAX: u64 = 1 << 52;
/// A session whose numbers start above this is not continued, so that they cannot overflow.
const BASE_MAX: u64 = 1 << 62;
/// Maximum number of sessions on the status page. They always fit into its cell.
const PUBLISHED_MAX: usize = 100;

/// A group, its open session, and the number after which a process has started to use that session.
type Published = (GroupId, RandomId, u64);

/// The sessions of this gateway process, one per group.
pub struct Sessions {
    groups: Mutex<BTreeMap<GroupId, Session>>,
    /// The end of the last pause before these sessions were created. It is written only while `groups` is locked.
    last_pause: AtomicU64,
    /// In BFT mode, this node's id, which prefixes the session ids (BFT-10).
    owner: OnceLock<NodeId>,
    /// The page on which the next process finds the open sessions.
    status_page: Option<StatusPageWriter>,
}

struct Session {
    id: RandomId,
    is_open: bool,
    /// All numbers of this process are above this one.
    base: u64,
    last: u64,
    open_numbers: BTreeSet<u64>,
}

impl Session {
    fn new(owner: Option<&NodeId>) -> Session {
        let id = RandomId::generate();
        Session {
            id: owner.map_or(id, |node| id.owned_by(*node)),
            is_open: false,
            base: 0,
            last: 0,
            open_numbers: BTreeSet::new(),
        }
    }

    /// ONCE-4: continues an open session above all numbers that the previous process may have used.
    fn resume(id: RandomId, previous_base: u64) -> Session {
        let skipped = u64::try_from(RandomId::generate().0 % u128::from(SKIPPED_NUMBERS_MAX)).unwrap_or(0);
        let base = previous_base + RUN_NUMBERS + skipped;
        planted!(SessionNumbersReused => let base = previous_base);
        Session { id, is_open: true, base, last: base, open_numbers: BTreeSet::new() }
    }

    /// Whether the session must be replaced before it numbers another request.
    fn is_exhausted(&self) -> bool {
        self.last - self.base >= RUN_NUMBERS
            || self.open_numbers.first().is_some_and(|oldest| self.last - oldest >= OPEN_NUMBERS_MAX)
    }

    /// Takes the next sequence number. All requests below the lowest open number are complete.
    fn next_origin(&mut self) -> SessionRef {
        self.last += 1;
        self.open_numbers.insert(self.last);
        let low_water = *self.open_numbers.first().expect("just inserted");
        SessionRef { session: self.id, sequence: self.last, low_water }
    }
}

impl Sessions {
    /// Creates an instance with no open sessions.
    pub fn new() -> Arc<Sessions> {
        Arc::new(Sessions::with(BTreeMap::new(), None))
    }

    /// Continues the sessions that the previous process has left on the status page, and leaves its own there.
    pub fn resume(status_page: StatusPageWriter) -> Arc<Sessions> {
        let published: Vec<Published> = status_page.reader().read(Cell::Sessions).unwrap_or_default();
        let usable = published.into_iter().filter(|(_, _, base)| *base <= BASE_MAX);
        let groups = usable.map(|(group, id, base)| (group, Session::resume(id, base))).collect();
        let sessions = Sessions::with(groups, Some(status_page));
        // ONCE-4: the new numbers are published before any of them is used.
        sessions.publish(&sessions.groups.lock());
        Arc::new(sessions)
    }

    fn with(groups: BTreeMap<GroupId, Session>, status_page: Option<StatusPageWriter>) -> Sessions {
        Sessions { groups: Mutex::new(groups), last_pause: AtomicU64::new(0), owner: OnceLock::new(), status_page }
    }

    fn publish(&self, groups: &BTreeMap<GroupId, Session>) {
        if let Some(status_page) = &self.status_page {
            let open = groups.iter().filter(|(_, session)| session.is_open).take(PUBLISHED_MAX);
            let published: Vec<Published> = open.map(|(group, session)| (*group, session.id, session.base)).collect();
            status_page.put(Cell::Sessions, &published);
        }
    }

    /// Sets the node that owns the sessions. Call this before the first session is created.
    pub fn set_owner(&self, node: NodeId) {
        self.owner.get_or_init(|| node);
    }

    /// Replaces all sessions after a pause, which is identified by its end time. A machine restored from a memory
    /// snapshot would otherwise reuse sequence numbers and receive the outcomes of earlier requests (ONCE-1).
    pub fn renew_after(&self, last_pause: u64) {
        // A thread that has read the end of an earlier pause must not replace the sessions again.
        let is_new = || last_pause > self.last_pause.load(Ordering::Acquire);
        if is_new() {
            let mut groups = self.groups.lock();
            if is_new() {
                groups.clear();
                self.last_pause.store(last_pause, Ordering::Release);
            }
        }
    }

    /// Returns a group's session, after replacing it if it is exhausted.
    fn current<'a>(&self, groups: &'a mut BTreeMap<GroupId, Session>, group: GroupId) -> &'a mut Session {
        let session = groups.entry(group).or_insert_with(|| Session::new(self.owner.get()));
        if session.is_exhausted() {
            *session = Session::new(self.owner.get());
        }
        session
    }

    /// Returns the id of a group's session if it still has to be opened.
    pub fn session_to_open(&self, group: GroupId) -> Option<RandomId> {
        let mut groups = self.groups.lock();
        let session = self.current(&mut groups, group);
        (!session.is_open).then_some(session.id)
    }

    /// Records that the group has opened the session.
    pub fn on_opened(&self, group: GroupId, id: RandomId) {
        let mut groups = self.groups.lock();
        if let Some(session) = groups.get_mut(&group)
            && session.id == id
        {
            session.is_open = true;
            self.publish(&groups);
        }
    }

    /// Replaces a session if the outcome of an open request shows that it is no longer usable.
    pub fn on_outcome(&self, group: GroupId, id: RandomId, outcome: &Outcome) {
        // A copy of this machine may have continued the same session with higher numbers. For a session that this
        // process has opened, the outcome means only that the client's slot has a newer key (ONCE-3).
        let is_continued = || self.groups.lock().get(&group).is_some_and(|session| session.base > 0);
        if matches!(outcome, Outcome::SessionUnknown) || (matches!(outcome, Outcome::BelowLowWater) && is_continued()) {
            self.on_unknown(group, id);
        }
    }

    /// Replaces a session that the group does not know, unless it has already been replaced.
    pub fn on_unknown(&self, group: GroupId, id: RandomId) {
        if let Some(session) = self.groups.lock().get_mut(&group)
            && session.id == id
        {
            *session = Session::new(self.owner.get());
        }
    }

    /// Starts a request, unless the group's session still has to be opened. The check and the numbering are one step,
    /// because another thread may replace the session at any time.
    pub fn start_request_if_open(self: &Arc<Self>, group: GroupId) -> Option<Request> {
        let mut groups = self.groups.lock();
        let session = self.current(&mut groups, group);
        session.is_open.then(|| Request { sessions: self.clone(), group, origin: session.next_origin() })
    }

    /// Starts a request even if the session is not open. Threads that share the sessions must use
    /// [`Sessions::start_request_if_open`].
    pub fn start_request(self: &Arc<Self>, group: GroupId) -> Request {
        let mut groups = self.groups.lock();
        let session = groups.entry(group).or_insert_with(|| Session::new(self.owner.get()));
        Request { sessions: self.clone(), group, origin: session.next_origin() }
    }
}

/// An open request. After it is dropped, the group rejects late duplicates.
pub struct Request {
    sessions: Arc<Sessions>,
    /// The group that the request is for.
    pub group: GroupId,
    /// The session reference for the command.
    pub origin: SessionRef,
}

impl Drop for Request {
    fn drop(&mut self) {
        if let Some(session) = self.sessions.groups.lock().get_mut(&self.group)
            && session.id == self.origin.session
        {
            session.open_numbers.remove(&self.origin.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{FIRST_DATA_GROUP, encode};
    use crate::{NodeMemory, RingSizes, Topology};
    use mareedb_planted::{Fault, plant};

    fn status_page() -> StatusPageWriter {
        let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 16) };
        NodeMemory::create(topology, "{}", RandomId::generate()).unwrap().status_page()
    }

    /// Returns the reference of the first request in each of three processes. Only the first one opens a session.
    fn first_requests() -> [SessionRef; 3] {
        let page = status_page();
        let first = Sessions::resume(page.clone());
        first.on_opened(FIRST_DATA_GROUP, first.session_to_open(FIRST_DATA_GROUP).unwrap());
        [first, Sessions::resume(page.clone()), Sessions::resume(page)]
            .map(|sessions| sessions.start_request_if_open(FIRST_DATA_GROUP).unwrap().origin)
    }

    #[test]
    fn once_4_a_successor_continues_a_session_above_all_numbers_of_its_predecessor() {
        let are_apart =
            |all: [SessionRef; 3]| all.windows(2).all(|two| two[1].low_water >= two[0].sequence + RUN_NUMBERS);
        let requests = first_requests();
        assert!(requests.iter().all(|request| request.session == requests[0].session));
        assert!(are_apart(requests));
        assert_ne!(requests[1].sequence, first_requests()[1].sequence, "a copy of the machine picks other numbers");
        plant(Some(Fault::SessionNumbersReused));
        let planted = first_requests();
        plant(None);
        assert!(!are_apart(planted));
    }

    #[test]
    fn once_4_a_process_replaces_a_session_before_it_reaches_the_numbers_of_its_successor() {
        let sessions = Sessions::new();
        sessions.on_opened(FIRST_DATA_GROUP, sessions.session_to_open(FIRST_DATA_GROUP).unwrap());
        sessions.groups.lock().get_mut(&FIRST_DATA_GROUP).unwrap().last = RUN_NUMBERS - 1;
        let next = || sessions.start_request_if_open(FIRST_DATA_GROUP).map(|request| request.origin.sequence);
        assert_eq!([next(), next()], [Some(RUN_NUMBERS), None]);
    }

    #[test]
    fn only_a_continued_session_is_replaced_if_a_request_is_below_the_mark() {
        let page = status_page();
        let first = Sessions::resume(page.clone());
        let id = first.session_to_open(FIRST_DATA_GROUP).unwrap();
        first.on_opened(FIRST_DATA_GROUP, id);
        first.on_outcome(FIRST_DATA_GROUP, id, &Outcome::BelowLowWater);
        assert_eq!(first.session_to_open(FIRST_DATA_GROUP), None, "a client could make the group keep many sessions");
        let sessions = Sessions::resume(page);
        sessions.on_outcome(FIRST_DATA_GROUP, id, &Outcome::QuotaExceeded);
        assert_eq!(sessions.session_to_open(FIRST_DATA_GROUP), None);
        sessions.on_outcome(FIRST_DATA_GROUP, id, &Outcome::BelowLowWater);
        assert!(sessions.session_to_open(FIRST_DATA_GROUP).is_some_and(|next| next != id));
    }

    #[test]
    fn a_session_is_not_continued_if_it_was_never_opened_or_its_numbers_could_overflow() {
        let page = status_page();
        let unopened = Sessions::resume(page.clone()).session_to_open(FIRST_DATA_GROUP).unwrap();
        let next = || Sessions::resume(page.clone()).session_to_open(FIRST_DATA_GROUP);
        assert!(next().is_some_and(|id| id != unopened));
        page.put(Cell::Sessions, &vec![(FIRST_DATA_GROUP, unopened, BASE_MAX + 1)]);
        assert!(next().is_some_and(|id| id != unopened));
    }

    #[test]
    fn once_4_the_published_sessions_always_fit_into_their_cell() {
        let largest: Published = (GroupId(!0), RandomId(!0), !0);
        assert!(encode(&vec![largest; PUBLISHED_MAX]).len() <= crate::status_page::CELL_BYTES_MAX);
    }

    #[test]
    fn the_low_water_mark_stays_below_every_open_request() {
        let sessions = Sessions::new();
        let first = sessions.start_request(FIRST_DATA_GROUP);
        let second = sessions.start_request(FIRST_DATA_GROUP);
        assert_eq!((first.origin.sequence, first.origin.low_water), (1, 1));
        assert_eq!((second.origin.sequence, second.origin.low_water), (2, 1));
        drop(first);
        assert_eq!(sessions.start_request(FIRST_DATA_GROUP).origin.low_water, 2);
        drop(second);
        assert_eq!(sessions.start_request(FIRST_DATA_GROUP).origin.low_water, 4);
    }

    #[test]
    fn once_1_a_session_that_was_lost_is_never_opened_again() {
        let sessions = Sessions::new();
        let id = sessions.session_to_open(FIRST_DATA_GROUP).unwrap();
        sessions.on_opened(FIRST_DATA_GROUP, id);
        assert_eq!(sessions.session_to_open(FIRST_DATA_GROUP), None);
        let request = sessions.start_request(FIRST_DATA_GROUP);
        assert_eq!(request.origin.session, id);
        sessions.on_unknown(FIRST_DATA_GROUP, id);
        let next = sessions.session_to_open(FIRST_DATA_GROUP).unwrap();
        assert_ne!(next, id);
        // Late results and requests of the old session have no effect.
        sessions.on_opened(FIRST_DATA_GROUP, id);
        sessions.on_unknown(FIRST_DATA_GROUP, id);
        assert_eq!(sessions.session_to_open(FIRST_DATA_GROUP), Some(next));
        let other = sessions.start_request(FIRST_DATA_GROUP);
        assert_eq!((other.origin.session, other.origin.sequence), (next, 1));
        drop(request);
        assert_eq!(sessions.start_request(FIRST_DATA_GROUP).origin.low_water, 1);
    }

    #[test]
    fn once_1_numbers_that_were_used_before_a_pause_are_not_used_after_it() {
        let sessions = Sessions::new();
        let before = sessions.session_to_open(FIRST_DATA_GROUP);
        sessions.renew_after(0);
        assert_eq!(sessions.session_to_open(FIRST_DATA_GROUP), before);
        let open = sessions.start_request(FIRST_DATA_GROUP);
        sessions.renew_after(7);
        assert_ne!(sessions.session_to_open(FIRST_DATA_GROUP), before);
        drop(open);
        let next = sessions.start_request(FIRST_DATA_GROUP).origin;
        assert_eq!((next.sequence, next.low_water), (1, 1));
        sessions.renew_after(7);
        assert_eq!(sessions.session_to_open(FIRST_DATA_GROUP), Some(next.session));
        sessions.renew_after(0);
        assert_eq!(sessions.session_to_open(FIRST_DATA_GROUP), Some(next.session), "an earlier pause is ignored");
    }

    #[test]
    fn once_1_no_thread_learns_of_a_pause_before_the_sessions_are_replaced() {
        let sessions = Sessions::new();
        let before = sessions.session_to_open(FIRST_DATA_GROUP);
        std::thread::scope(|scope| {
            let groups = sessions.groups.lock();
            let threads = [(); 2].map(|()| scope.spawn(|| sessions.renew_after(7)));
            std::thread::sleep(std::time::Duration::from_millis(50));
            assert!(!threads.iter().any(|thread| thread.is_finished()), "a thread may use the old session");
            drop(groups);
        });
        assert_ne!(sessions.session_to_open(FIRST_DATA_GROUP), before);
    }

    #[test]
    fn a_request_does_not_start_in_a_session_that_has_replaced_the_open_one() {
        let sessions = Sessions::new();
        let start = || sessions.start_request_if_open(FIRST_DATA_GROUP).map(|it| it.origin.session);
        let id = sessions.session_to_open(FIRST_DATA_GROUP).unwrap();
        assert_eq!(start(), None);
        sessions.on_opened(FIRST_DATA_GROUP, id);
        assert_eq!(start(), Some(id));
        sessions.on_unknown(FIRST_DATA_GROUP, id);
        assert_eq!(start(), None);
    }

    #[test]
    fn a_request_that_stays_open_does_not_make_the_group_keep_all_that_follow() {
        let sessions = Sessions::new();
        let first = sessions.session_to_open(FIRST_DATA_GROUP).unwrap();
        sessions.on_opened(FIRST_DATA_GROUP, first);
        let long_running = sessions.start_request(FIRST_DATA_GROUP);
        for _ in 0..OPEN_NUMBERS_MAX {
            assert_eq!(sessions.session_to_open(FIRST_DATA_GROUP), None);
            drop(sessions.start_request(FIRST_DATA_GROUP));
        }
        let second = sessions.session_to_open(FIRST_DATA_GROUP).unwrap();
        assert_ne!(second, first);
        sessions.on_opened(FIRST_DATA_GROUP, second);
        let next = sessions.start_request(FIRST_DATA_GROUP);
        assert_eq!((next.origin.session, next.origin.low_water), (second, 1));
        // Finishing the old session's request does not affect the new session.
        assert_eq!(long_running.origin.session, first);
        drop(long_running);
        assert_eq!(sessions.start_request(FIRST_DATA_GROUP).origin.low_water, 1);
    }
}

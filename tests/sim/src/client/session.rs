//! A session that clients share, as the requests of a gateway do (`gatewayd/src/router/session.rs`). The low-water mark
//! never passes an outstanding request.

use mareedb_ipc::wire::stable::command::SessionRef;
use mareedb_ipc::wire::{NodeId, RandomId};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;

pub(super) struct Session {
    /// In BFT mode, the only node that accepts this session's commands (BFT-10).
    pub(super) owner: Option<NodeId>,
    state: RefCell<State>,
    /// Held by the client that opens the session, while the others wait.
    pub(super) opening: futures::lock::Mutex<()>,
}

struct State {
    id: RandomId,
    open: bool,
    /// The sequence number of the last request.
    last: u64,
    /// The sequence numbers of the outstanding requests.
    outstanding: BTreeSet<u64>,
}

impl State {
    fn new(owner: Option<NodeId>) -> State {
        let id = RandomId::generate();
        State { id: owner.map_or(id, |node| id.owned_by(node)), open: false, last: 0, outstanding: BTreeSet::new() }
    }
}

impl Session {
    /// Creates a session that is not open yet.
    pub(super) fn new(owner: Option<NodeId>) -> Rc<Session> {
        Rc::new(Session { owner, state: RefCell::new(State::new(owner)), opening: futures::lock::Mutex::new(()) })
    }

    /// Returns the session's id if the session still needs to be opened.
    pub(super) fn unopened(&self) -> Option<RandomId> {
        let state = self.state.borrow();
        (!state.open).then_some(state.id)
    }

    /// Marks the session as open if it still has this id.
    pub(super) fn mark_open(&self, id: RandomId) {
        let mut state = self.state.borrow_mut();
        state.open |= state.id == id;
    }

    /// Replaces a session that the group no longer knows, unless it was already replaced.
    pub(super) fn replace_unknown(&self, id: RandomId) {
        let mut state = self.state.borrow_mut();
        if state.id == id {
            *state = State::new(self.owner);
        }
    }

    /// Starts the next request. The low-water mark is the lowest outstanding sequence number.
    pub(super) fn begin(&self) -> SessionRef {
        let mut state = self.state.borrow_mut();
        state.last += 1;
        let sequence = state.last;
        state.outstanding.insert(sequence);
        SessionRef { session: state.id, sequence, low_water: *state.outstanding.first().expect("just inserted") }
    }

    /// Finishes a request that completed or was abandoned. A duplicate that arrives later may be rejected.
    pub(super) fn settle(&self, request: SessionRef) {
        let mut state = self.state.borrow_mut();
        if state.id == request.session {
            state.outstanding.remove(&request.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_low_water_mark_stays_below_every_open_request() {
        let session = Session::new(None);
        let (first, second) = (session.begin(), session.begin());
        assert_eq!((first.sequence, first.low_water), (1, 1));
        assert_eq!((second.sequence, second.low_water), (2, 1));
        session.settle(second);
        assert_eq!(session.begin().low_water, 1);
        session.settle(first);
        assert_eq!(session.begin().low_water, 3);
    }

    #[test]
    fn a_forgotten_session_is_never_opened_again() {
        let session = Session::new(None);
        let before = session.begin();
        session.mark_open(before.session);
        assert_eq!(session.unopened(), None);
        session.replace_unknown(before.session);
        let next = session.unopened().expect("a new session should replace the old one");
        assert_ne!(next, before.session);
        // Late replies about the old session change nothing.
        session.mark_open(before.session);
        session.replace_unknown(before.session);
        session.settle(before);
        assert_eq!(session.unopened(), Some(next));
        assert_eq!((session.begin().sequence, session.begin().low_water), (1, 1));
    }
}

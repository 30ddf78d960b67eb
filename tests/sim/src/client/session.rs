//! A session that clients share, as the requests of a gateway do.

use mareedb_ipc::once::{Request, Sessions};
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use std::rc::Rc;
use std::sync::Arc;

/// A gateway's sessions, of which the clients use the one for `group`.
pub(super) struct Session {
    /// In BFT mode, the only node that accepts this session's commands (BFT-10).
    pub(super) owner: Option<NodeId>,
    pub(super) group: GroupId,
    pub(super) all: Arc<Sessions>,
    /// Held by the client that opens the session, while the others wait.
    pub(super) opening: futures::lock::Mutex<()>,
}

impl Session {
    /// Creates a session that has an id, but is not open yet.
    pub(super) fn new(owner: Option<NodeId>, group: GroupId) -> Rc<Session> {
        let all = Sessions::new();
        if let Some(node) = owner {
            all.set_owner(node);
        }
        all.session_to_open(group);
        Rc::new(Session { owner, group, all, opening: futures::lock::Mutex::new(()) })
    }

    /// Returns the session's id if the session still needs to be opened.
    pub(super) fn unopened(&self) -> Option<RandomId> {
        self.all.session_to_open(self.group)
    }

    pub(super) fn start_request(&self) -> Request {
        self.all.start_request(self.group)
    }
}

//! Planted faults. A unit test enables one for its thread. They are disabled in the server.

/// A bug that the tests must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failpoint {
    /// The first part of a large revision is skipped (ETCD-5).
    FirstPartLost,
    /// Events after the revision of a progress notification are sent before it (ETCD-5).
    EventsOvertakeProgress,
    /// A progress request is answered without waiting for the watches (ETCD-6).
    ProgressOvertakesEvents,
    /// A progress request waits for a change to a watched key (ETCD-7).
    ProgressNeedsEvent,
    /// Permissions on native keys are applied to etcd keys (ETCD-9).
    KeySpacesConfused,
    /// A login token does not depend on the user's password (ETCD-10).
    LoginOutlivesPassword,
    /// A serializable read ignores the revisions that the node has reported (ETCD-14).
    ResponsesForgotten,
}

#[cfg(test)]
thread_local! {
    pub(crate) static PLANTED: std::cell::Cell<Option<Failpoint>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(crate) fn failpoint(failpoint: Failpoint) -> bool {
    PLANTED.get() == Some(failpoint)
}

#[cfg(not(test))]
pub(crate) fn failpoint(_: Failpoint) -> bool {
    false
}

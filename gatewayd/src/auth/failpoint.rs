//! Planted faults that the unit tests of authentication and authorization must detect. They are disabled in the server.

/// An injected bug that disables one safety rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failpoint {
    /// Permissions on native keys are applied to etcd keys (ETCD-9).
    KeySpacesConfused,
    /// A login token does not depend on the user's password (ETCD-10).
    LoginOutlivesPassword,
}

#[cfg(test)]
thread_local! {
    pub(super) static PLANTED: std::cell::Cell<Option<Failpoint>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(super) fn failpoint(failpoint: Failpoint) -> bool {
    PLANTED.get() == Some(failpoint)
}

#[cfg(not(test))]
pub(super) const fn failpoint(_: Failpoint) -> bool {
    false
}

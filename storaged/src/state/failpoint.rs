//! Failpoints for watches and leases. Unit tests enable one per thread, and the simulation enables them through its
//! world. They are disabled in the server.

pub(super) use mareedb_ipc::world::Failpoint;
#[cfg(not(test))]
pub(super) use mareedb_ipc::world::failpoint;

#[cfg(test)]
thread_local! {
    pub(super) static PLANTED: std::cell::Cell<Option<Failpoint>> = const { std::cell::Cell::new(None) };
}

#[cfg(test)]
pub(super) fn failpoint(failpoint: Failpoint) -> bool {
    PLANTED.get() == Some(failpoint)
}

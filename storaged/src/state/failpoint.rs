//! Failpoints of watches and leases. A test of this crate plants one for its thread, the simulation by its world; in the server they are off.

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

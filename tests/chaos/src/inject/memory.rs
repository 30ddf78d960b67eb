//! Puts a daemon in a control group with a low memory limit, so that the kernel throttles or kills it.

use super::ActiveFault;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::control_group::{ControlGroup, Limits};

/// Creates a control group limited to `bytes` of memory. Returns `None` if this process cannot create one.
fn group(bytes: u64) -> Option<ControlGroup> {
    let limits = Limits { memory_bytes: Some(bytes), ..Limits::default() };
    ControlGroup::new(&limits).ok()
}

/// Returns whether this process can create control groups with a memory limit.
pub(crate) fn is_available() -> bool {
    group(64 << 20).is_some()
}

impl ActiveFault<'_> {
    pub(super) async fn limit_memory(&mut self) -> Option<u64> {
        let daemon = *self.random.pick(&DAEMONS);
        let pid = self.cluster.node(self.node).daemon_pid(daemon)?;
        let bytes = self.random.between((1 << 20, 24 << 20));
        let group = group(bytes)?;
        group.add(pid).ok()?;
        self.wait_for_end().await;
        Some(Self::node_bit(self.node))
    }
}

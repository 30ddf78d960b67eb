//! Too little memory for a daemon: a control group with a low limit, where the kernel delays or kills it.

use super::ActiveFault;
use mareedb_testbed::cluster::DAEMONS;
use mareedb_testbed::control_group::{ControlGroup, Limits};

/// A group with so much memory; `None`: this process cannot create one.
fn group(bytes: u64) -> Option<ControlGroup> {
    let limits = Limits { memory_bytes: Some(bytes), ..Limits::default() };
    ControlGroup::new(&limits).ok()
}

/// Whether this process can create such groups.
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

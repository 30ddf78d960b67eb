//! The time for anything that ends up in a revision. This node's own clock may be wrong, and must have no effect on
//! revisions unless the node leads a group (LIN-6).

use super::{AttemptError, Router};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_ipc::wire::META_GROUP;
use mareedb_ipc::wire::view::ClusterView;
use mareedb_ipc::world::wall_ms;
use tokio::time::Instant;

/// Returns the seconds by which the meta leader's clock is ahead of this node's. BFT mode trusts no single validator,
/// and uses the median.
fn offset_s(view: &ClusterView) -> Option<i64> {
    if view.bft.is_none() {
        return view.member(view.group(META_GROUP)?.leader?)?.clock_offset_s;
    }
    let mut offsets = Vec::from_iter(view.members.iter().filter_map(|member| member.clock_offset_s));
    offsets.sort_unstable();
    offsets.get(offsets.len() / 2).copied().filter(|_| 2 * offsets.len() > view.members.len())
}

impl Router {
    /// Returns the cluster's time in Unix milliseconds, to within a second. Nodes report their clocks once per second,
    /// so one that has just started has to wait for that.
    pub(crate) async fn cluster_time_ms(&self, deadline: Instant) -> Result<u64, ApiError> {
        const UNKNOWN: &str = "this node has not received the time of the cluster yet";
        let attempt = || async {
            self.leader_of(META_GROUP)?;
            let offset = self.view().and_then(|view| offset_s(&view));
            let offset = offset.ok_or_else(|| AttemptError::NotProposed(ErrorCode::NotReady, UNKNOWN.into()))?;
            Ok(wall_ms().saturating_add_signed(offset.saturating_mul(1_000)))
        };
        self.retry(attempt, ApiError::new(ErrorCode::NotReady, UNKNOWN), deadline).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::tests::view;
    use mareedb_ipc::wire::bft::BftView;

    #[test]
    fn lin_6_the_time_is_that_of_the_meta_leader_or_of_most_validators() {
        let mut view = view(2, 1);
        let mut offset_with = |is_bft: bool, offsets: [Option<i64>; 3]| {
            view.members.iter_mut().zip(offsets).for_each(|(member, offset)| member.clock_offset_s = offset);
            view.bft = is_bft.then(BftView::default);
            offset_s(&view)
        };
        assert_eq!(offset_with(false, [Some(0), Some(-86_400), None]), Some(-86_400));
        assert_eq!(offset_with(false, [Some(0), None, Some(5)]), None);
        assert_eq!(offset_with(true, [Some(0), Some(900), Some(-1)]), Some(0));
        assert_eq!(offset_with(true, [Some(0), None, None]), None);
    }
}

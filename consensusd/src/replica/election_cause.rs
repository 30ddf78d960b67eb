//! Tracks why this node became the leader of a group. The cause is recorded during the election and written to the
//! leader's first entry.

use crate::rt;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::stable::command::Cause;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// How long a campaign's cause remains valid for an election that this node then wins.
const CAMPAIGN_VALID: Duration = Duration::from_secs(3);

/// The previous leader and this node's last campaign, from which the election cause is derived.
#[derive(Default)]
pub struct ElectionCause(Mutex<State>);

#[derive(Default)]
struct State {
    leader: Option<NodeId>,
    campaign: Option<(Cause, Instant)>,
}

impl ElectionCause {
    /// Records that another node is the leader.
    pub fn set_leader(&self, leader: NodeId) {
        self.0.lock().leader = Some(leader);
    }

    /// Records why this node is about to campaign.
    pub fn set_campaign(&self, cause: Cause) {
        self.0.lock().campaign = Some((cause, rt::now()));
    }

    /// Returns the election cause, assuming that this node has just become the leader.
    pub fn cause(&self) -> Cause {
        let state = self.0.lock();
        match state.campaign {
            Some((cause, at)) if rt::now().saturating_duration_since(at) < CAMPAIGN_VALID => cause,
            _ => state.leader.map_or(Cause::NoLeader, Cause::Silence),
        }
    }

    /// Clears the campaign once its cause is in the log, so that it is not attributed to a later election.
    pub fn clear_campaign(&self) {
        self.0.lock().campaign = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_campaign_explains_one_election_and_silence_the_others() {
        let election_cause = ElectionCause::default();
        assert_eq!(election_cause.cause(), Cause::NoLeader);
        election_cause.set_leader(NodeId(2));
        election_cause.set_campaign(Cause::HandOver(NodeId(2)));
        assert_eq!(election_cause.cause(), Cause::HandOver(NodeId(2)));
        assert_eq!(election_cause.cause(), Cause::HandOver(NodeId(2)), "the cause is retained until it is logged");
        election_cause.clear_campaign();
        assert_eq!(election_cause.cause(), Cause::Silence(NodeId(2)));
    }
}

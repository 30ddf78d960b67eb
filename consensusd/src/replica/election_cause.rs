//! Why this node comes to lead a group: noted while it happens, logged with the leader's first entry.

use crate::rt;
use mareedb_ipc::wire::NodeId;
use mareedb_ipc::wire::lasting::command::Cause;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// A campaign's cause holds for an election that is won within this time.
const CAMPAIGN_VALID: Duration = Duration::from_secs(3);

/// What this node knows of the previous leader and of its own last campaign.
#[derive(Default)]
pub struct ElectionCause(Mutex<State>);

#[derive(Default)]
struct State {
    leader: Option<NodeId>,
    campaign: Option<(Cause, Instant)>,
}

impl ElectionCause {
    /// Notes that another node leads.
    pub fn set_leader(&self, leader: NodeId) {
        self.0.lock().leader = Some(leader);
    }

    /// Notes why this node is about to campaign.
    pub fn set_campaign(&self, cause: Cause) {
        self.0.lock().campaign = Some((cause, rt::now()));
    }

    /// Why this node leads, if it does so now.
    pub fn cause(&self) -> Cause {
        let state = self.0.lock();
        match state.campaign {
            Some((cause, at)) if rt::now().saturating_duration_since(at) < CAMPAIGN_VALID => cause,
            _ => state.leader.map_or(Cause::NoLeader, Cause::Silence),
        }
    }

    /// The cause is logged, and explains no later election.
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
        assert_eq!(election_cause.cause(), Cause::HandOver(NodeId(2)), "until it is logged");
        election_cause.clear_campaign();
        assert_eq!(election_cause.cause(), Cause::Silence(NodeId(2)));
    }
}

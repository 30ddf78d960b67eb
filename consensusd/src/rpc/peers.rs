//! The other nodes: whether they are online and fit to lead, how far they lag.

use crate::messages::node_report::NodeReport;
use mareedb_ipc::wire::lasting::hello::PeerHello;
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A node that has sent no frame for so long counts as offline: a dead one is shown within 2 s.
pub const OFFLINE_MS: u64 = 1_500;

/// So many addresses are remembered at most. A cluster has far fewer; but before it is formed anybody may name some.
pub const PEERS_MAX: usize = 256;

/// State of the node that is dialled at one address.
#[derive(Debug, Default)]
pub struct Peer {
    /// The last hello that it sent.
    pub hello: Option<PeerHello>,
    /// Whether the outgoing stream is up.
    pub up: bool,
    /// Why the outgoing stream is down.
    pub down_reason: Option<DownReason>,
    /// What it last said of itself.
    pub report: Option<NodeReport>,
    /// When it did.
    pub reported_at: u64,
    /// When its last frame came.
    pub received_at: Option<u64>,
    /// Whether the run of the node that sent that frame has ended: it refuses connections, or another run answers.
    has_ended: bool,
    stalled_at: Option<u64>,
    clock_ahead: bool,
    /// Whether it takes no leadership.
    declines: bool,
}

/// All peers, by address. Times are milliseconds of one monotonic clock.
#[derive(Debug, Default)]
pub struct Peers {
    by_addr: BTreeMap<String, Peer>,
    /// The last report of the meta group's leader: its term, when it came, lags.
    report: Option<(u64, u64, BTreeMap<NodeId, u64>)>,
}

impl Peers {
    /// The peer at `addr`. When there are too many, the one that was silent for the longest is forgotten.
    fn peer(&mut self, addr: &str) -> &mut Peer {
        if !self.by_addr.contains_key(addr) && self.by_addr.len() >= PEERS_MAX {
            let silent = self.by_addr.iter();
            let silent = silent.min_by_key(|(_, peer)| (peer.up, peer.received_at));
            if let Some(silent) = silent.map(|(addr, _)| addr.clone()) {
                self.by_addr.remove(&silent);
            }
        }
        self.by_addr.entry(addr.to_owned()).or_default()
    }
    /// Forgets all but the members, once the cluster is formed.
    pub fn retain(&mut self, members: &BTreeSet<String>) {
        self.by_addr.retain(|addr, _| members.contains(addr));
    }
    /// The stream to `addr` is up.
    pub fn up(&mut self, addr: &str, hello: PeerHello) {
        let peer = self.peer(addr);
        // A restarted node is online once it sends frames as a member: it may be refused, or another node.
        let before = peer.hello.as_ref();
        let has_restarted = before.is_some_and(|before| before.start != hello.start);
        peer.has_ended |= has_restarted;
        if has_restarted {
            // It may run another release by now.
            peer.report = None;
        }
        peer.up = true;
        peer.down_reason = None;
        peer.hello = Some(hello);
    }
    /// The stream to `addr` is down.
    pub fn down(&mut self, addr: &str, why: DownReason) {
        let peer = self.peer(addr);
        peer.up = false;
        // Who is about to stop has said so.
        peer.has_ended |= why == DownReason::Refused || peer.declines;
        peer.down_reason = Some(why);
    }
    /// Why the stream to `addr` is down; `None`: it is up, or was never tried.
    pub fn down_reason(&self, addr: &str) -> Option<DownReason> {
        self.by_addr.get(addr).and_then(|peer| peer.down_reason)
    }
    /// A frame came: of a member, once there is a cluster.
    pub fn frame_received(&mut self, addr: &str, hello: &PeerHello, now: u64) {
        let peer = self.peer(addr);
        peer.received_at = Some(now);
        peer.has_ended = false;
        if peer.hello.as_ref() != Some(hello) {
            peer.hello = Some(hello.clone());
        }
    }
    /// Takes a peer's report, which it sends with each ping.
    pub fn set_node_report(&mut self, addr: &str, report: NodeReport, now: u64) {
        let peer = self.peer(addr);
        peer.report = Some(report);
        peer.reported_at = now;
    }
    /// A peer reports a stalled disk, which it does with each ping.
    pub fn set_disk_stalled(&mut self, addr: &str, now: u64) {
        self.peer(addr).stalled_at = Some(now);
    }
    /// Whether the peer has reported a stalled disk lately.
    pub fn is_disk_stalled(&self, addr: &str, now: u64) -> bool {
        let reported = self.by_addr.get(addr).and_then(|peer| peer.stalled_at);
        reported.is_some_and(|at| now.saturating_sub(at) < OFFLINE_MS / 2)
    }
    /// Sets whether a peer's clock is ahead of a majority's.
    pub fn set_clock_ahead(&mut self, addr: &str, ahead: bool) {
        self.peer(addr).clock_ahead = ahead;
    }
    /// Sets whether a peer refuses to take leadership.
    pub fn set_declines(&mut self, addr: &str, declines: bool) {
        self.peer(addr).declines = declines;
    }
    /// Whether the peer would take leadership at once, whatever its clock shows.
    pub fn takes_leadership(&self, addr: &str, now: u64) -> bool {
        let declines = self.by_addr.get(addr).is_some_and(|peer| peer.declines);
        self.is_online(addr, now) && !self.is_disk_stalled(addr, now) && !declines
    }
    /// Whether the peer's clock is ahead of a majority's, by its last report.
    pub fn is_clock_ahead(&self, addr: &str) -> bool {
        self.by_addr.get(addr).is_some_and(|peer| peer.clock_ahead)
    }
    /// Whether the peer would take leadership at once, with a clock that is right.
    pub fn is_fit_to_lead(&self, addr: &str, now: u64) -> bool {
        self.takes_leadership(addr, now) && !self.is_clock_ahead(addr)
    }
    /// Takes a leader's report; one of an older term is ignored.
    pub fn set_report(&mut self, term: u64, lags: Vec<(NodeId, u64)>, now: u64) {
        if self.report.as_ref().is_none_or(|(known, ..)| *known <= term) {
            self.report = Some((term, now, lags.into_iter().collect()));
        }
    }
    /// Nodes whose outgoing stream is up: the dialled address, and the incarnation.
    pub fn connected(&self) -> impl Iterator<Item = (&str, RandomId)> {
        self.by_addr.iter().filter_map(|(addr, peer)| {
            let hello = peer.hello.as_ref().filter(|_| peer.up)?;
            Some((addr.as_str(), hello.identity.incarnation))
        })
    }
    /// The peer at `addr`, if it is known.
    pub fn get(&self, addr: &str) -> Option<&Peer> {
        self.by_addr.get(addr)
    }
    /// Milliseconds since a peer's last frame.
    pub fn silence(&self, addr: &str, now: u64) -> Option<u64> {
        Some(now.saturating_sub(self.by_addr.get(addr)?.received_at?))
    }
    /// Whether the node with this data directory answers at `addr`.
    pub fn answers(&self, addr: &str, incarnation: RandomId) -> bool {
        let peer = self.by_addr.get(addr).filter(|peer| peer.up);
        let hello = peer.and_then(|peer| peer.hello.as_ref());
        hello.is_some_and(|hello| hello.identity.incarnation == incarnation)
    }
    /// Whether a node with another data directory answers at `addr`.
    pub fn is_taken(&self, addr: &str, incarnation: RandomId) -> bool {
        let peer = self.by_addr.get(addr).filter(|peer| peer.up);
        let hello = peer.and_then(|peer| peer.hello.as_ref());
        hello.is_some_and(|hello| hello.identity.incarnation != incarnation)
    }
    /// Whether `start` is the run of the node that last answered at `addr`.
    pub fn is_run(&self, addr: &str, start: RandomId) -> bool {
        let hello = self.by_addr.get(addr).and_then(|peer| peer.hello.as_ref());
        hello.is_some_and(|hello| hello.start == start)
    }
    /// Whether a frame of the peer came lately, and its node has not ended since.
    pub fn is_online(&self, addr: &str, now: u64) -> bool {
        let has_ended = self.by_addr.get(addr).is_some_and(|peer| peer.has_ended);
        !has_ended && self.silence(addr, now).is_some_and(|silence| silence < OFFLINE_MS)
    }
    /// A node's lag in milliseconds, by a report that is not old.
    pub fn lag(&self, node: NodeId, now: u64) -> Option<u64> {
        let (_, at, lags) = self.report.as_ref()?;
        (now.saturating_sub(*at) < OFFLINE_MS).then(|| lags.get(&node).copied())?
    }
    /// Addresses whose nodes reject this one, if none accepts it: then this node is wrong, and not one stray peer.
    pub fn rejected_by(&self) -> Vec<&str> {
        if self.by_addr.values().any(|peer| peer.up) {
            return Vec::new();
        }
        self.by_addr
            .iter()
            .filter(|(_, peer)| peer.down_reason == Some(DownReason::Rejected))
            .map(|(addr, _)| addr.as_str())
            .collect()
    }
}

/// When entries came into the logs that this node leads: says how old those are that a follower lacks.
#[derive(Debug, Default)]
pub struct EntryAges {
    samples: BTreeMap<GroupId, VecDeque<(u64, u64)>>,
}

/// Time between two samples of a leader's log.
pub const SAMPLE_MS: u64 = 10;
/// Samples kept for a group: some 40 s. A longer lag looks smaller than it is.
const SAMPLES_MAX: usize = 4096;

impl EntryAges {
    /// The log of `group` ends at `last` now.
    pub fn sample(&mut self, group: GroupId, last: u64, now: u64) {
        let samples = self.samples.entry(group).or_default();
        if samples.back().is_none_or(|(index, _)| *index < last) {
            samples.push_back((last, now));
        }
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }
    }
    /// Forgets a group that this node does not lead any more.
    pub fn forget(&mut self, group: GroupId) {
        self.samples.remove(&group);
    }
    /// [`EntryAges::lag`]; `None` if `matched` is before the first sample, where entries are older than they look.
    pub fn known_lag(&self, group: GroupId, matched: Option<u64>, now: u64) -> Option<u64> {
        let (first, _) = self.samples.get(&group)?.front()?;
        (matched >= Some(*first)).then(|| self.lag(group, matched, now))
    }
    /// Age in milliseconds of the oldest entry after `matched`; 0 when there is none.
    pub fn lag(&self, group: GroupId, matched: Option<u64>, now: u64) -> u64 {
        let Some(samples) = self.samples.get(&group) else {
            return 0;
        };
        let beyond = samples.partition_point(|(index, _)| Some(*index) <= matched);
        samples.get(beyond).map_or(0, |(_, at)| now.saturating_sub(*at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::FIRST_DATA_GROUP;

    #[test]
    fn lag_is_the_age_of_the_oldest_missing_entry() {
        let mut ages = EntryAges::default();
        ages.sample(FIRST_DATA_GROUP, 5, 100);
        ages.sample(FIRST_DATA_GROUP, 5, 110);
        ages.sample(FIRST_DATA_GROUP, 9, 120);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, Some(9), 150), 0);
        assert_eq!(ages.known_lag(FIRST_DATA_GROUP, Some(7), 150), Some(30));
        assert_eq!(ages.known_lag(FIRST_DATA_GROUP, Some(4), 150), None);
        assert_eq!(ages.known_lag(FIRST_DATA_GROUP, None, 150), None);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, Some(7), 150), 30);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, Some(4), 150), 50);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, None, 150), 50);
    }

    #[test]
    fn a_stall_is_over_when_it_is_not_reported_any_more() {
        let mut peers = Peers::default();
        peers.by_addr.entry("a".into()).or_default().received_at = Some(1_000);
        assert!(peers.is_fit_to_lead("a", 1_000) && !peers.is_disk_stalled("a", 1_000));
        peers.set_disk_stalled("a", 1_000);
        assert!(peers.is_disk_stalled("a", 1_300) && !peers.is_fit_to_lead("a", 1_300));
        assert!(!peers.is_disk_stalled("a", 1_000 + OFFLINE_MS / 2));
        assert!(!peers.is_fit_to_lead("b", 1_000), "it was never online");
    }

    #[test]
    fn a_peer_that_declines_leadership_is_not_fit_to_lead() {
        let mut peers = Peers::default();
        peers.by_addr.entry("a".into()).or_default().received_at = Some(1_000);
        assert!(peers.takes_leadership("a", 1_000));
        peers.set_declines("a", true);
        assert!(!peers.takes_leadership("a", 1_000) && !peers.is_fit_to_lead("a", 1_000));
        peers.set_declines("a", false);
        assert!(peers.takes_leadership("a", 1_000));
    }

    /// Otherwise a cluster is called healthy while a node that was restarted is turned away.
    #[test]
    fn a_node_that_ended_is_offline_until_its_next_run_sends_frames() {
        let hello = |start| PeerHello { start: RandomId(start), ..crate::testing::hello("a", "0.2.0") };
        let mut peers = Peers::default();
        peers.up("a", hello(1));
        peers.frame_received("a", &hello(1), 1_000);
        assert!(peers.is_online("a", 1_001));
        peers.down("a", DownReason::Closed);
        assert!(peers.is_online("a", 1_001), "its gatewayd may be back at once");
        peers.up("a", hello(1));
        assert!(peers.is_online("a", 1_001));
        peers.up("a", hello(2));
        assert!(!peers.is_online("a", 1_001));
        peers.frame_received("a", &hello(2), 1_002);
        assert!(peers.is_online("a", 1_003));
        peers.down("a", DownReason::Refused);
        assert!(!peers.is_online("a", 1_003));
        peers.frame_received("a", &hello(2), 1_004);
        peers.set_declines("a", true);
        assert!(peers.is_online("a", 1_005));
        peers.down("a", DownReason::Closed);
        assert!(!peers.is_online("a", 1_005), "it has stopped");
    }

    /// MEM-6: it may have been taken back to an earlier release, which reports nothing.
    #[test]
    fn a_report_counts_for_one_run_of_a_node() {
        let hello = |start| PeerHello { start: RandomId(start), ..crate::testing::hello("a", "0.2.0") };
        let mut peers = Peers::default();
        peers.up("a", hello(1));
        peers.set_node_report("a", NodeReport::default(), 1_000);
        peers.up("a", hello(1));
        let report = |peers: &Peers| peers.get("a").and_then(|peer| peer.report.clone());
        assert_eq!(report(&peers), Some(NodeReport::default()));
        peers.up("a", hello(2));
        assert_eq!(report(&peers), None);
    }

    #[test]
    fn addresses_that_anybody_names_do_not_fill_the_memory() {
        let mut peers = Peers::default();
        peers.by_addr.entry("member".into()).or_default().received_at = Some(u64::MAX);
        for number in 0..3 * PEERS_MAX {
            peers.down(&format!("stranger {number}"), DownReason::Unreachable);
        }
        assert_eq!(peers.by_addr.len(), PEERS_MAX);
        assert!(peers.get("member").is_some(), "it has sent frames");
        peers.retain(&BTreeSet::from(["member".to_owned()]));
        assert_eq!(peers.by_addr.len(), 1);
    }

    #[test]
    fn a_report_that_is_old_or_of_an_older_term_is_not_used() {
        let mut peers = Peers::default();
        peers.set_report(3, vec![(NodeId(1), 7)], 0);
        peers.set_report(2, vec![(NodeId(1), 99)], 10);
        assert_eq!(peers.lag(NodeId(1), 10), Some(7));
        assert_eq!(peers.lag(NodeId(1), OFFLINE_MS + 1), None);
    }
}

//! Tracks whether the other nodes are online and fit to lead, and how far they lag.

use crate::messages::node_report::{NodeProgress, NodeReport};
use mareedb_ipc::wire::peer::DownReason;
use mareedb_ipc::wire::stable::hello::PeerHello;
use mareedb_ipc::wire::{GroupId, NodeId, RandomId};
use mareedb_planted::planted;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The time without frames after which a node counts as offline. A dead node is thus reported within 2 s.
pub const OFFLINE_MS: u64 = 1_500;

/// The maximum number of tracked addresses. A cluster has far fewer, but any sender can announce addresses before the
/// cluster is formed.
pub const PEERS_MAX: usize = 256;

/// The state of the node at one dialled address.
#[derive(Debug, Default)]
pub struct Peer {
    /// The peer's last hello.
    pub hello: Option<PeerHello>,
    /// Whether the outgoing stream is up.
    pub up: bool,
    /// Why the outgoing stream is down.
    pub down_reason: Option<DownReason>,
    /// The peer's last report about itself.
    pub report: Option<NodeReport>,
    /// When the last report arrived.
    pub reported_at: u64,
    /// When the last frame arrived.
    pub received_at: Option<u64>,
    /// Whether the run that sent the last frame has exited: the node refuses connections, or a different run responds.
    has_exited: bool,
    stalled_at: Option<u64>,
    clock_ahead: bool,
    /// Whether the peer declines leadership transfers.
    declines_leadership: bool,
}

/// All peers, by address. Times are in milliseconds on a single monotonic clock.
#[derive(Debug, Default)]
pub struct Peers {
    by_addr: BTreeMap<String, Peer>,
    /// The last report from the meta group's leader: its term, its arrival time and the lag of each node.
    report: Option<(u64, u64, BTreeMap<NodeId, u64>)>,
}

impl Peers {
    /// Returns the peer at `addr`, inserting it if necessary. If the table is full, the peer that has been silent the
    /// longest is evicted.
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
    /// Removes all peers that are not members. Called once the cluster is formed.
    pub fn retain(&mut self, members: &BTreeSet<String>) {
        self.by_addr.retain(|addr, _| members.contains(addr));
    }
    /// Records that the stream to `addr` is up.
    pub fn up(&mut self, addr: &str, hello: PeerHello) {
        let peer = self.peer(addr);
        // A restarted node counts as online only once it sends frames as a member, because it may be rejected or be a
        // different node.
        let before = peer.hello.as_ref();
        let has_restarted = before.is_some_and(|before| {
            (before.start, before.identity.incarnation) != (hello.start, hello.identity.incarnation)
        });
        peer.has_exited |= has_restarted;
        if has_restarted {
            // The node may now be running a different release.
            peer.report = None;
        }
        peer.up = true;
        peer.down_reason = None;
        peer.hello = Some(hello);
    }
    /// Records that the stream to `addr` is down.
    pub fn down(&mut self, addr: &str, reason: DownReason) {
        let peer = self.peer(addr);
        peer.up = false;
        // A node that is shutting down declines leadership first.
        peer.has_exited |= reason == DownReason::Refused || peer.declines_leadership;
        peer.down_reason = Some(reason);
    }
    /// Returns why the stream to `addr` is down, or `None` if it is up or was never attempted.
    pub fn down_reason(&self, addr: &str) -> Option<DownReason> {
        self.by_addr.get(addr).and_then(|peer| peer.down_reason)
    }
    /// Records that a frame arrived. Once the cluster is formed, this is called only for members.
    pub fn frame_received(&mut self, addr: &str, hello: &PeerHello, now: u64) {
        let peer = self.peer(addr);
        peer.received_at = Some(now);
        peer.has_exited = false;
        if peer.hello.as_ref() != Some(hello) {
            peer.hello = Some(hello.clone());
        }
    }
    /// Stores the report that a peer sends with each ping.
    pub fn set_node_report(&mut self, addr: &str, report: NodeReport, now: u64) {
        let peer = self.peer(addr);
        peer.report = Some(report);
        peer.reported_at = now;
    }
    /// Returns what a peer last reported about its progress.
    pub fn progress(&self, addr: &str) -> Option<&NodeProgress> {
        self.by_addr.get(addr)?.report.as_ref()?.progress.as_ref()
    }
    /// Records that a peer has reported a stalled disk. The peer repeats this with each ping.
    pub fn set_disk_stalled(&mut self, addr: &str, now: u64) {
        self.peer(addr).stalled_at = Some(now);
    }
    /// Returns whether the peer has recently reported a stalled disk.
    pub fn is_disk_stalled(&self, addr: &str, now: u64) -> bool {
        let reported = self.by_addr.get(addr).and_then(|peer| peer.stalled_at);
        reported.is_some_and(|at| now.saturating_sub(at) < OFFLINE_MS / 2)
    }
    /// Sets whether a peer's clock is ahead of a majority of the nodes.
    pub fn set_clock_ahead(&mut self, addr: &str, ahead: bool) {
        self.peer(addr).clock_ahead = ahead;
    }
    /// Sets whether a peer declines leadership transfers.
    pub fn set_declines_leadership(&mut self, addr: &str, declines: bool) {
        self.peer(addr).declines_leadership = declines;
    }
    /// Returns whether the peer could accept leadership immediately, ignoring its clock.
    pub fn accepts_leadership(&self, addr: &str, now: u64) -> bool {
        let declines = self.by_addr.get(addr).is_some_and(|peer| peer.declines_leadership);
        self.is_online(addr, now) && !self.is_disk_stalled(addr, now) && !declines
    }
    /// Returns whether the peer last reported that its clock is ahead of a majority of the nodes.
    pub fn is_clock_ahead(&self, addr: &str) -> bool {
        self.by_addr.get(addr).is_some_and(|peer| peer.clock_ahead)
    }
    /// Returns whether the peer could accept leadership immediately and its clock is not ahead.
    pub fn is_fit_to_lead(&self, addr: &str, now: u64) -> bool {
        self.accepts_leadership(addr, now) && !self.is_clock_ahead(addr)
    }
    /// Stores a leader's report, unless it is from an older term.
    pub fn set_report(&mut self, term: u64, lags: Vec<(NodeId, u64)>, now: u64) {
        if self.report.as_ref().is_none_or(|(known, ..)| *known <= term) {
            self.report = Some((term, now, lags.into_iter().collect()));
        }
    }
    /// Returns the dialled address and incarnation of each node whose outgoing stream is up.
    pub fn connected(&self) -> impl Iterator<Item = (&str, RandomId)> {
        self.by_addr.iter().filter_map(|(addr, peer)| {
            let hello = peer.hello.as_ref().filter(|_| peer.up)?;
            Some((addr.as_str(), hello.identity.incarnation))
        })
    }
    /// Returns all peers with their addresses.
    pub fn all(&self) -> impl Iterator<Item = (&str, &Peer)> {
        self.by_addr.iter().map(|(addr, peer)| (addr.as_str(), peer))
    }
    /// Returns the peer at `addr`, if it is known.
    pub fn get(&self, addr: &str) -> Option<&Peer> {
        self.by_addr.get(addr)
    }
    /// Returns the milliseconds since a peer's last frame.
    pub fn silence(&self, addr: &str, now: u64) -> Option<u64> {
        Some(now.saturating_sub(self.by_addr.get(addr)?.received_at?))
    }
    /// Returns whether the node connected at `addr` has the given incarnation.
    pub fn is_connected_to(&self, addr: &str, incarnation: RandomId) -> bool {
        let peer = self.by_addr.get(addr).filter(|peer| peer.up);
        let hello = peer.and_then(|peer| peer.hello.as_ref());
        hello.is_some_and(|hello| hello.identity.incarnation == incarnation)
    }
    /// Returns whether a node with a different incarnation is connected at `addr`.
    pub fn has_other_incarnation(&self, addr: &str, incarnation: RandomId) -> bool {
        let peer = self.by_addr.get(addr).filter(|peer| peer.up);
        let hello = peer.and_then(|peer| peer.hello.as_ref());
        hello.is_some_and(|hello| hello.identity.incarnation != incarnation)
    }
    /// SEC-21: returns whether a sender is the node that responds at `addr`. Anyone can claim that node's address and run.
    pub fn responds_at(&self, addr: &str, sender: &PeerHello) -> bool {
        planted!(ReportsUnverified => return self.is_run(addr, sender.start));
        self.is_run(addr, sender.start) && self.is_connected_to(addr, sender.identity.incarnation)
    }
    /// Returns whether `start` is the run id of the node that last responded at `addr`.
    pub fn is_run(&self, addr: &str, start: RandomId) -> bool {
        let hello = self.by_addr.get(addr).and_then(|peer| peer.hello.as_ref());
        hello.is_some_and(|hello| hello.start == start)
    }
    /// Returns whether the peer has sent a frame recently and has not exited since.
    pub fn is_online(&self, addr: &str, now: u64) -> bool {
        let has_exited = self.by_addr.get(addr).is_some_and(|peer| peer.has_exited);
        !has_exited && self.silence(addr, now).is_some_and(|silence| silence < OFFLINE_MS)
    }
    /// Returns a node's lag in milliseconds, if a recent report includes it.
    pub fn lag(&self, node: NodeId, now: u64) -> Option<u64> {
        let (_, at, lags) = self.report.as_ref()?;
        (now.saturating_sub(*at) < OFFLINE_MS).then(|| lags.get(&node).copied())?
    }
    /// Returns the addresses of the nodes that reject this node, provided that none accepts it. In that case the fault
    /// lies with this node rather than with a single stray peer.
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

/// Records when entries were appended in the groups that this node leads, to compute the age of the entries that a
/// follower is missing.
#[derive(Debug, Default)]
pub struct EntryAges {
    samples: BTreeMap<GroupId, VecDeque<(u64, u64)>>,
}

/// The interval between samples of a leader's log.
pub const SAMPLE_MS: u64 = 10;
/// The number of samples retained per group, which covers about 40 s. A longer lag is underestimated.
const SAMPLES_MAX: usize = 4096;
/// Maximum number of entries that a transfer candidate may be missing, unless they are recent.
const CANDIDATE_LAG_ENTRIES_MAX: u64 = 1_024;
/// Age up to which missing entries count as recent.
const CANDIDATE_LAG_MS_MAX: u64 = 300;
/// Lag at which a candidate is considered to have a slow link or disk, however few entries it is missing.
const CANDIDATE_SLOW_MS: u64 = 1_000;

impl EntryAges {
    /// Records that the last log index of `group` is currently `last`.
    pub fn sample(&mut self, group: GroupId, last: u64, now: u64) {
        let samples = self.samples.entry(group).or_default();
        if samples.back().is_none_or(|(index, _)| *index < last) {
            samples.push_back((last, now));
        }
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }
    }
    /// Removes a group that this node no longer leads.
    pub fn forget(&mut self, group: GroupId) {
        self.samples.remove(&group);
    }
    /// LIVE-18: whether a follower with match index `matched` has nearly all of the log of a group that this node
    /// leads. A transfer succeeds only once the target has the whole log, and a failed transfer blocks the leader.
    pub fn is_caught_up(&self, group: GroupId, matched: Option<u64>, last: Option<u64>, now: u64) -> bool {
        let lag = self.lag(group, matched, now);
        // For a follower that is behind the first sample, the lag is only a lower bound.
        let first = self.samples.get(&group).and_then(VecDeque::front);
        let is_exact = first.is_some_and(|(index, _)| matched >= Some(*index));
        planted!(UnsampledLagIgnored if !is_exact => let lag = 0);
        let few = matched.map(|index| index + CANDIDATE_LAG_ENTRIES_MAX) >= last;
        let new = is_exact && lag < CANDIDATE_LAG_MS_MAX;
        matched.is_some() && (few || new) && lag < CANDIDATE_SLOW_MS
    }
    /// Returns the age in milliseconds of the oldest entry after `matched`, or 0 if there is none.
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
    fn live_18_a_follower_that_has_missed_the_election_has_not_caught_up() {
        let mut ages = EntryAges::default();
        ages.sample(FIRST_DATA_GROUP, 5_000, 100);
        ages.sample(FIRST_DATA_GROUP, 9_000, 200);
        let is_caught_up = |matched, last, now| ages.is_caught_up(FIRST_DATA_GROUP, Some(matched), Some(last), now);
        assert!(is_caught_up(9_000, 9_000, 60_000));
        assert!(is_caught_up(5_000, 9_000, 499) && !is_caught_up(5_000, 9_000, 500));
        assert!(!is_caught_up(4_999, 9_000, 200), "the age of the missing entries is unknown");
        assert!(is_caught_up(4_990, 5_000, 1_099));
        assert!(!is_caught_up(4_990, 5_000, 1_100), "the follower has lacked the leader's first entry for a second");
    }

    #[test]
    fn lag_is_the_age_of_the_oldest_missing_entry() {
        let mut ages = EntryAges::default();
        ages.sample(FIRST_DATA_GROUP, 5, 100);
        ages.sample(FIRST_DATA_GROUP, 5, 110);
        ages.sample(FIRST_DATA_GROUP, 9, 120);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, Some(9), 150), 0);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, Some(7), 150), 30);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, Some(4), 150), 50);
        assert_eq!(ages.lag(FIRST_DATA_GROUP, None, 150), 50);
    }

    #[test]
    fn disk_stall_expires_when_no_longer_reported() {
        let mut peers = Peers::default();
        peers.by_addr.entry("a".into()).or_default().received_at = Some(1_000);
        assert!(peers.is_fit_to_lead("a", 1_000) && !peers.is_disk_stalled("a", 1_000));
        peers.set_disk_stalled("a", 1_000);
        assert!(peers.is_disk_stalled("a", 1_300) && !peers.is_fit_to_lead("a", 1_300));
        assert!(!peers.is_disk_stalled("a", 1_000 + OFFLINE_MS / 2));
        assert!(!peers.is_fit_to_lead("b", 1_000), "the peer was never online");
    }

    #[test]
    fn a_peer_that_declines_leadership_is_not_fit_to_lead() {
        let mut peers = Peers::default();
        peers.by_addr.entry("a".into()).or_default().received_at = Some(1_000);
        assert!(peers.accepts_leadership("a", 1_000));
        peers.set_declines_leadership("a", true);
        assert!(!peers.accepts_leadership("a", 1_000) && !peers.is_fit_to_lead("a", 1_000));
        peers.set_declines_leadership("a", false);
        assert!(peers.accepts_leadership("a", 1_000));
    }

    /// Otherwise the cluster would be reported as healthy while a restarted node is being rejected.
    #[test]
    fn exited_node_is_offline_until_its_next_run_sends_frames() {
        let hello = |start| PeerHello { start: RandomId(start), ..crate::testing::hello("a", "0.2.0") };
        let mut peers = Peers::default();
        peers.up("a", hello(1));
        peers.frame_received("a", &hello(1), 1_000);
        assert!(peers.is_online("a", 1_001));
        peers.down("a", DownReason::Closed);
        assert!(peers.is_online("a", 1_001), "the peer's gatewayd may only be restarting");
        peers.up("a", hello(1));
        assert!(peers.is_online("a", 1_001));
        peers.up("a", hello(2));
        assert!(!peers.is_online("a", 1_001));
        peers.frame_received("a", &hello(2), 1_002);
        assert!(peers.is_online("a", 1_003));
        peers.down("a", DownReason::Refused);
        assert!(!peers.is_online("a", 1_003));
        peers.frame_received("a", &hello(2), 1_004);
        peers.set_declines_leadership("a", true);
        assert!(peers.is_online("a", 1_005));
        peers.down("a", DownReason::Closed);
        assert!(!peers.is_online("a", 1_005), "the peer has shut down");
    }

    /// MEM-6: the node may have been downgraded to a release that sends no reports.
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
    fn number_of_tracked_addresses_is_bounded() {
        let mut peers = Peers::default();
        peers.by_addr.entry("member".into()).or_default().received_at = Some(u64::MAX);
        for number in 0..3 * PEERS_MAX {
            peers.down(&format!("stranger {number}"), DownReason::Unreachable);
        }
        assert_eq!(peers.by_addr.len(), PEERS_MAX);
        assert!(peers.get("member").is_some(), "a peer that has sent frames is not evicted");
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

//! The command limit, which is the size of the largest command that fits the rings of all members.
//!
//! An entry must pass through the log ring and the peer ring of every member. Ring sizes are configured per node and
//! changed one node at a time. A leader with larger rings could append an entry that a follower can never receive,
//! which would stall replication. Each member therefore reports its limit, and the leader rejects commands that are too
//! large for any of them.
//!
//! The smallest reported limit is stored on the status page, because a member may stay offline across a restart of this
//! process. A member that has not reported since this node's supervisor started is assumed to use the default settings.
//! Larger commands wait until it reports.

use mareedb_ipc::{Gauge, StatusPageWriter};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// The overhead of a command in a ring: the entry, the enclosing request and the sender's hello.
const OVERHEAD_BYTES: usize = 2 << 10;
/// The assumed limit of a member that has not reported one. It is the minimum that a node needs to start with the
/// default `limits.request_bytes_max`.
const ASSUMED_BYTES: usize = (2 << 20) + (64 << 10) - OVERHEAD_BYTES;

/// This node's own limit and the limits reported by the other members.
pub struct CommandLimit {
    own: usize,
    status_page: Option<StatusPageWriter>,
    members: Mutex<Members>,
}

#[derive(Default)]
struct Members {
    reported: BTreeMap<String, MemberLimit>,
    /// Addresses of all other members, once the cluster is known.
    all: Option<BTreeSet<String>>,
    /// The smallest limit known to the previous run.
    inherited: Option<usize>,
}

struct MemberLimit {
    name: String,
    bytes: usize,
}

/// A command limit and the member that determines it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EffectiveLimit {
    /// The maximum command size in bytes.
    pub bytes: usize,
    /// The member with the smallest rings.
    pub source: LimitSource,
}

/// The member that determines the command limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LimitSource {
    /// This node.
    Own,
    /// The named member, which has reported its limit.
    Member(String),
    /// A member that has not reported a limit, with its address if the cluster is known.
    Unreported(Option<String>),
}

impl CommandLimit {
    /// Creates the limit from the maximum message sizes of this node's rings.
    pub fn new(log_message_max: usize, peer_message_max: usize) -> CommandLimit {
        let message_max = log_message_max.min(peer_message_max);
        CommandLimit { own: message_max.saturating_sub(OVERHEAD_BYTES), status_page: None, members: Mutex::default() }
    }

    /// Loads the limit that the previous run left on the status page, and stores future changes there.
    pub fn stored_on(self, status_page: StatusPageWriter) -> CommandLimit {
        let inherited = status_page.reader().get(Gauge::CommandBytes);
        let inherited = usize::try_from(inherited).unwrap_or(usize::MAX);
        self.members.lock().inherited = (inherited > 0).then_some(inherited);
        CommandLimit { status_page: Some(status_page), ..self }
    }

    /// Returns the size in bytes of the largest command that fits this node's rings.
    pub fn own(&self) -> usize {
        self.own
    }

    /// Records the limit reported by a member. The limit also applies while the member is offline, because entries
    /// written in the meantime must reach it later.
    pub fn set_member_limit(&self, addr: &str, name: &str, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        let mut members = self.members.lock();
        if members.reported.get(addr).is_some_and(|known| known.bytes == bytes) {
            return;
        }
        if bytes < self.own {
            tracing::warn!(
                member = name,
                bytes,
                own = self.own,
                "a member has smaller rings than this node: commands above its limit will be rejected"
            );
        }
        let name = name.to_owned();
        let limit = MemberLimit { name, bytes };
        members.reported.insert(addr.to_owned(), limit);
        self.store(&members);
    }

    /// Sets the addresses of all other members.
    pub fn set_members(&self, all: &BTreeSet<String>) {
        let mut members = self.members.lock();
        members.reported.retain(|addr, _| all.contains(addr));
        members.all = Some(all.clone());
        self.store(&members);
    }

    fn store(&self, members: &Members) {
        if let Some(status_page) = &self.status_page {
            // 0 means unknown.
            let bytes = members.smallest().map_or(0, |(bytes, _)| bytes.max(1));
            status_page.set(Gauge::CommandBytes, bytes as u64);
        }
    }

    /// Returns the command limit, based on both reported and assumed limits.
    pub fn effective(&self) -> EffectiveLimit {
        self.bounded(self.members.lock().smallest())
    }

    /// Returns the limit based on reported values only. A larger command is too large regardless of what the remaining
    /// members report.
    pub fn reported(&self) -> EffectiveLimit {
        self.bounded(self.members.lock().smallest_reported())
    }

    /// Returns the block size that this node approves in BFT mode, given the `current` size.
    ///
    /// The size grows only up to the limit that all members have reported. Because a faulty member can report any
    /// value, a report never lowers it below `needed`, the size that this node's requests require.
    pub fn block_bytes(&self, current: usize, needed: usize) -> usize {
        let members = self.members.lock();
        let reported = members.smallest_reported().map_or(usize::MAX, |(bytes, _)| bytes);
        let is_known = members.all.is_some() && members.unreported().is_none();
        let wanted = if is_known { reported } else { reported.min(current) };
        wanted.max(needed.min(current)).min(self.own)
    }

    fn bounded(&self, smallest: Option<(usize, LimitSourceRef<'_>)>) -> EffectiveLimit {
        match smallest {
            Some((bytes, other)) if bytes < self.own => EffectiveLimit { bytes, source: other.to_owned() },
            _ => EffectiveLimit { bytes: self.own, source: LimitSource::Own },
        }
    }
}

/// A borrowed [`LimitSource`] that refers to another member.
enum LimitSourceRef<'a> {
    Member(&'a str),
    Unreported(Option<&'a str>),
}

impl LimitSourceRef<'_> {
    fn to_owned(&self) -> LimitSource {
        match self {
            LimitSourceRef::Member(name) => LimitSource::Member((*name).to_owned()),
            LimitSourceRef::Unreported(addr) => LimitSource::Unreported(addr.map(str::to_owned)),
        }
    }
}

impl Members {
    /// Returns the smallest reported or assumed limit, or `None` if no member is known.
    fn smallest(&self) -> Option<(usize, LimitSourceRef<'_>)> {
        let both = self.smallest_reported().into_iter().chain(self.unreported());
        both.min_by_key(|(bytes, _)| *bytes)
    }

    fn smallest_reported(&self) -> Option<(usize, LimitSourceRef<'_>)> {
        let reported = self.reported.values();
        reported.map(|limit| (limit.bytes, LimitSourceRef::Member(&limit.name))).min_by_key(|(bytes, _)| *bytes)
    }

    fn unreported(&self) -> Option<(usize, LimitSourceRef<'_>)> {
        let Some(all) = &self.all else {
            // Nothing is replicated yet.
            return Some((self.inherited?, LimitSourceRef::Unreported(None)));
        };
        let addr = all.iter().find(|addr| !self.reported.contains_key(*addr))?;
        let bytes = self.inherited.unwrap_or(ASSUMED_BYTES);
        Some((bytes, LimitSourceRef::Unreported(Some(addr))))
    }
}

impl EffectiveLimit {
    /// Returns the error message for a command of `bytes` bytes, or `None` if it is within the limit.
    pub fn rejection_reason(&self, bytes: usize) -> Option<String> {
        if bytes <= self.bytes {
            return None;
        }
        let max = self.bytes;
        let member = match &self.source {
            LimitSource::Own => "this node".into(),
            LimitSource::Member(name) => format!("member '{name}'"),
            LimitSource::Unreported(addr) => {
                let at = addr.as_ref().map(|addr| format!(" at {addr}"));
                return Some(format!(
                    "the command is {bytes} bytes, but a member{} has not reported yet whether it accepts more \
                     than {max}: retry once that member is connected",
                    at.unwrap_or_default()
                ));
            }
        };
        Some(format!(
            "the command is {bytes} bytes, but {member} accepts at most {max}: raise limits.request_bytes_max, \
             ipc.log_ring_bytes and ipc.peer_ring_bytes there"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_follow_the_smallest_rings_but_no_faulty_report() {
        let limit = CommandLimit::new(9_000 + OVERHEAD_BYTES, usize::MAX);
        limit.set_members(&["a".into(), "b".into()].into());
        limit.set_member_limit("a", "node1", 8_000);
        assert_eq!(limit.block_bytes(5_000, 3_000), 5_000, "node2 has not reported");
        for (reported, current, approved) in
            [(7_000, 5_000, 7_000), (4_000, 5_000, 4_000), (1, 5_000, 3_000), (2_000, 2_000, 2_000)]
        {
            limit.set_member_limit("b", "node2", reported);
            assert_eq!(limit.block_bytes(current, 3_000), approved);
        }
    }
    use mareedb_ipc::Role;
    use mareedb_ipc::testing::NodeInProcess;

    #[test]
    fn the_smallest_rings_limit_commands() {
        let limit = CommandLimit::new(1 << 20, 4 << 20);
        let own = (1 << 20) - OVERHEAD_BYTES;
        assert_eq!(limit.effective().bytes, own, "no member is known");
        assert_eq!(limit.effective().rejection_reason(own), None);
        assert!(limit.effective().rejection_reason(own + 1).unwrap().contains("this node"));
        limit.set_member_limit("a", "node1", 2 << 20);
        assert_eq!(limit.effective().source, LimitSource::Own, "this node has the smallest limit");
        limit.set_member_limit("b", "node2", 1000);
        let reason = limit.effective().rejection_reason(1001).unwrap();
        assert!(reason.contains("'node2' accepts at most 1000"), "{reason}");
        assert_eq!(limit.effective().rejection_reason(1000), None);
        limit.set_member_limit("b", "node2", 4 << 20);
        assert_eq!(limit.effective().bytes, own, "node2's limit was raised");
    }

    #[test]
    fn a_member_that_has_reported_nothing_counts_as_one_with_default_settings() {
        let default = mareedb_config::Limits::default().request_bytes_max;
        let needed = default + mareedb_config::MESSAGE_EXTRA_BYTES;
        assert_eq!(ASSUMED_BYTES + OVERHEAD_BYTES, usize::try_from(needed).unwrap());
        let limit = CommandLimit::new(4 << 20, 4 << 20);
        let own = limit.own();
        limit.set_members(&BTreeSet::from(["a".to_owned(), "b".to_owned()]));
        limit.set_member_limit("a", "node1", 4 << 20);
        assert_eq!(limit.effective().rejection_reason(ASSUMED_BYTES), None);
        let reason = limit.effective().rejection_reason(ASSUMED_BYTES + 1).unwrap();
        assert!(reason.contains("a member at b has not reported"), "{reason}");
        limit.set_member_limit("b", "node2", 4 << 20);
        assert_eq!(limit.effective().rejection_reason(own), None, "all members have reported");
    }

    #[test]
    fn reported_limits_outlive_the_process_until_all_members_report_again() {
        let node = NodeInProcess::small("{}");
        let all = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        let start = || {
            let limit = CommandLimit::new(4 << 20, 4 << 20);
            limit.stored_on(node.attach(Role::Consensus).status_page())
        };
        let limit = start();
        limit.set_members(&all);
        limit.set_member_limit("a", "node1", 3 << 20);
        limit.set_member_limit("b", "node2", 1000);
        for round in 0..2 {
            let limit = start();
            let reason = limit.effective().rejection_reason(1001);
            assert!(reason.is_some(), "round {round}: before the cluster is known");
            limit.set_members(&all);
            limit.set_member_limit("a", "node1", 3 << 20);
            let reason = limit.effective().rejection_reason(1001).unwrap();
            assert!(reason.contains("a member at b has not reported"), "{reason}");
        }
        let limit = start();
        limit.set_members(&all);
        limit.set_member_limit("a", "node1", 3 << 20);
        limit.set_member_limit("b", "node2", 4 << 20);
        assert_eq!(limit.effective().bytes, 3 << 20, "node2's limit was raised");
        // The inherited limit replaces the default, because the members reported to the previous run.
        let limit = start();
        limit.set_members(&all);
        assert_eq!(limit.effective().bytes, 3 << 20);
    }
}

//! The command limit: the largest command that the rings of all members carry.
//!
//! An entry has to pass the log ring and the peer ring of each member. Ring sizes are settings of each node, and an operator changes them
//! node by node. A leader with larger rings than a follower could append an entry that this follower can never receive, and replication
//! would stop there. So each member reports its limit, and the leader refuses what is too large for one of them.
//!
//! The smallest reported limit is kept on the status board, since a member may be away for longer than this process runs. A member that has
//! reported none since this node's supervisor started counts as one with default settings; larger commands wait until it reports.

use mareedb_ipc::{BoardWriter, Gauge};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// What surrounds a command in a ring: the entry, the request that carries it, the sender's hello.
const OVERHEAD_BYTES: usize = 2 << 10;
/// Assumed limit of a member that has reported none: what each node needs to start with the default `limits.request_bytes_max`.
const ASSUMED_BYTES: usize = (2 << 20) + (64 << 10) - OVERHEAD_BYTES;

/// This node's own limit, and what the other members have reported.
pub struct CommandLimit {
    own: usize,
    board: Option<BoardWriter>,
    members: Mutex<Members>,
}

#[derive(Default)]
struct Members {
    reported: BTreeMap<String, MemberLimit>,
    /// Addresses of all other members, once the cluster is known.
    all: Option<BTreeSet<String>>,
    /// The smallest limit that the previous run knew.
    inherited: Option<usize>,
}

struct MemberLimit {
    name: String,
    bytes: usize,
}

/// A command limit, and which member sets it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Largest {
    /// Bytes of the largest command.
    pub bytes: usize,
    /// The member with the smallest rings.
    pub by: By,
}

/// Which member sets the command limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum By {
    /// This node.
    Own,
    /// The member of this name, which has reported its limit.
    Member(String),
    /// A member that has reported none; its address, if the cluster is known.
    Unreported(Option<String>),
}

impl CommandLimit {
    /// For a node whose rings carry messages of so many bytes.
    pub fn new(log_message_max: usize, peer_message_max: usize) -> CommandLimit {
        let carried = log_message_max.min(peer_message_max);
        CommandLimit { own: carried.saturating_sub(OVERHEAD_BYTES), board: None, members: Mutex::default() }
    }

    /// Starts with the limit that the previous run left on this status board, and stores changes there.
    pub fn stored_on(self, board: BoardWriter) -> CommandLimit {
        let inherited = board.reader().get(Gauge::CommandBytes);
        let inherited = usize::try_from(inherited).unwrap_or(usize::MAX);
        self.members.lock().inherited = (inherited > 0).then_some(inherited);
        CommandLimit { board: Some(board), ..self }
    }

    /// Bytes of the largest command that this node's rings carry.
    pub fn own(&self) -> usize {
        self.own
    }

    /// Sets the limit that a member reports. It holds while the member is away, too: what is written meanwhile has to reach it later.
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
                "a member's rings are smaller than this node's: larger commands are refused"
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
        if let Some(board) = &self.board {
            // 0 means unknown.
            let bytes = members.least().map_or(0, |(bytes, _)| bytes.max(1));
            board.set(Gauge::CommandBytes, bytes as u64);
        }
    }

    /// The command limit, by reports and assumed limits.
    pub fn largest(&self) -> Largest {
        self.bounded(self.members.lock().least())
    }

    /// The limit by reports alone. What is larger is too large, whatever the other members will report.
    pub fn largest_reported(&self) -> Largest {
        self.bounded(self.members.lock().least_reported())
    }

    /// The size of blocks that this node approves in BFT mode, where it is `current` now. It grows only as far as all members report. A report
    /// lowers it no further than to `needed`, which this node's requests take, since a faulty member may report anything.
    pub fn block_bytes(&self, current: usize, needed: usize) -> usize {
        let members = self.members.lock();
        let reported = members.least_reported().map_or(usize::MAX, |(bytes, _)| bytes);
        let is_known = members.all.is_some() && members.unreported().is_none();
        let wanted = if is_known { reported } else { reported.min(current) };
        wanted.max(needed.min(current)).min(self.own)
    }

    fn bounded(&self, least: Option<(usize, Other<'_>)>) -> Largest {
        match least {
            Some((bytes, other)) if bytes < self.own => Largest { bytes, by: other.to_owned() },
            _ => Largest { bytes: self.own, by: By::Own },
        }
    }
}

/// [`By`] for one of the other members, borrowed.
enum Other<'a> {
    Member(&'a str),
    Unreported(Option<&'a str>),
}

impl Other<'_> {
    fn to_owned(&self) -> By {
        match self {
            Other::Member(name) => By::Member((*name).to_owned()),
            Other::Unreported(addr) => By::Unreported(addr.map(str::to_owned)),
        }
    }
}

impl Members {
    /// Reported or assumed; `None`: no member is known.
    fn least(&self) -> Option<(usize, Other<'_>)> {
        let both = self.least_reported().into_iter().chain(self.unreported());
        both.min_by_key(|(bytes, _)| *bytes)
    }

    fn least_reported(&self) -> Option<(usize, Other<'_>)> {
        let reported = self.reported.values();
        reported.map(|limit| (limit.bytes, Other::Member(&limit.name))).min_by_key(|(bytes, _)| *bytes)
    }

    fn unreported(&self) -> Option<(usize, Other<'_>)> {
        let Some(all) = &self.all else {
            // Nothing is replicated yet.
            return Some((self.inherited?, Other::Unreported(None)));
        };
        let addr = all.iter().find(|addr| !self.reported.contains_key(*addr))?;
        let bytes = self.inherited.unwrap_or(ASSUMED_BYTES);
        Some((bytes, Other::Unreported(Some(addr))))
    }
}

impl Largest {
    /// Why a command of so many bytes is refused; `None`: it is within the limit.
    pub fn refusal(&self, bytes: usize) -> Option<String> {
        if bytes <= self.bytes {
            return None;
        }
        let most = self.bytes;
        let who = match &self.by {
            By::Own => "this node".into(),
            By::Member(name) => format!("member '{name}'"),
            By::Unreported(addr) => {
                let at = addr.as_ref().map(|addr| format!(" at {addr}"));
                return Some(format!(
                    "the command has {bytes} bytes, and a member{} has not reported yet that it takes more than {most}: it does so as soon \
                     as it is connected",
                    at.unwrap_or_default()
                ));
            }
        };
        Some(format!(
            "the command has {bytes} bytes, {who} takes at most {most}: raise limits.request_bytes_max, ipc.log_ring_bytes and \
             ipc.peer_ring_bytes there"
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
        assert_eq!(limit.largest().bytes, own, "no member is known");
        assert_eq!(limit.largest().refusal(own), None);
        assert!(limit.largest().refusal(own + 1).unwrap().contains("this node"));
        limit.set_member_limit("a", "node1", 2 << 20);
        assert_eq!(limit.largest().by, By::Own, "this node is the smallest");
        limit.set_member_limit("b", "node2", 1000);
        let why = limit.largest().refusal(1001).unwrap();
        assert!(why.contains("'node2' takes at most 1000"), "{why}");
        assert_eq!(limit.largest().refusal(1000), None);
        limit.set_member_limit("b", "node2", 4 << 20);
        assert_eq!(limit.largest().bytes, own, "it was made larger");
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
        assert_eq!(limit.largest().refusal(ASSUMED_BYTES), None);
        let why = limit.largest().refusal(ASSUMED_BYTES + 1).unwrap();
        assert!(why.contains("a member at b has not reported"), "{why}");
        limit.set_member_limit("b", "node2", 4 << 20);
        assert_eq!(limit.largest().refusal(own), None, "all have reported");
    }

    #[test]
    fn reported_limits_outlive_the_process_until_all_members_report_again() {
        let node = NodeInProcess::small("{}");
        let all = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        let start = || {
            let limit = CommandLimit::new(4 << 20, 4 << 20);
            limit.stored_on(node.attach(Role::Consensus).board())
        };
        let limit = start();
        limit.set_members(&all);
        limit.set_member_limit("a", "node1", 3 << 20);
        limit.set_member_limit("b", "node2", 1000);
        for round in 0..2 {
            let limit = start();
            let why = limit.largest().refusal(1001);
            assert!(why.is_some(), "round {round}: before the cluster is known");
            limit.set_members(&all);
            limit.set_member_limit("a", "node1", 3 << 20);
            let why = limit.largest().refusal(1001).unwrap();
            assert!(why.contains("a member at b has not reported"), "{why}");
        }
        let limit = start();
        limit.set_members(&all);
        limit.set_member_limit("a", "node1", 3 << 20);
        limit.set_member_limit("b", "node2", 4 << 20);
        assert_eq!(limit.largest().bytes, 3 << 20, "it was made larger");
        // A limit is inherited, so that a member without a report now had sent one to the previous run.
        let limit = start();
        limit.set_members(&all);
        assert_eq!(limit.largest().bytes, 3 << 20);
    }
}

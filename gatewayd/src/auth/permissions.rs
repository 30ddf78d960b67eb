//! The permissions that a caller has and those that a request requires.

use bytes::Bytes;
use mareedb_api::keys::after_prefix;
use mareedb_api::v1;
use mareedb_api::values::Power;
use mareedb_ipc::wire::stable::command::{Op, Txn};
use mareedb_ipc::wire::stable::forwarded::Query;
use std::fmt;
use std::sync::{Arc, LazyLock};

/// A set of keys that a request accesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Keys<'a> {
    One(&'a [u8]),
    Prefix(&'a [u8]),
    /// A half-open range. An empty end means the end of the key space.
    Range(&'a [u8], &'a [u8]),
}

impl Keys<'_> {
    fn first(&self) -> &[u8] {
        let (Keys::One(first) | Keys::Prefix(first) | Keys::Range(first, _)) = self;
        first
    }

    /// Whether the set contains `key`.
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match *self {
            Keys::One(own) => key == own,
            Keys::Prefix(prefix) => key.starts_with(prefix),
            Keys::Range(start, end) => start <= key && (end.is_empty() || key < end),
        }
    }

    /// Whether any key in the set can start with `prefix`.
    pub(crate) fn overlaps(&self, prefix: &[u8]) -> bool {
        self.first().starts_with(prefix)
            || match *self {
                Keys::One(_) => false,
                Keys::Prefix(own) => prefix.starts_with(own),
                Keys::Range(start, end) => start < prefix && (end.is_empty() || prefix < end),
            }
    }
}

impl fmt::Display for Keys<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// Maximum number of key bytes to display.
        const DISPLAY_BYTES_MAX: usize = 200;
        let show = |key: &[u8]| {
            format!(
                "'{}'{}",
                key[..key.len().min(DISPLAY_BYTES_MAX)].escape_ascii(),
                if key.len() > DISPLAY_BYTES_MAX { "..." } else { "" }
            )
        };
        match *self {
            Keys::One(key) => write!(out, "the key {}", show(key)),
            Keys::Prefix([]) | Keys::Range([], []) => write!(out, "all keys"),
            Keys::Prefix(prefix) => write!(out, "the keys that begin with {}", show(prefix)),
            Keys::Range(start, end) if after_prefix(start) == end => Keys::Prefix(start).fmt(out),
            Keys::Range(start, []) => write!(out, "all keys from {} on", show(start)),
            Keys::Range(start, end) => {
                write!(out, "the keys from {} to {}", show(start), show(end))
            }
        }
    }
}

/// The permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement<'a> {
    /// No permission. Credentials must still be valid if they are present.
    Nothing,
    /// At least one permission of any kind.
    AnyPermission,
    /// Access to at least one key. The specific keys are checked after the request is decoded.
    AnyKey,
    Privilege(Power),
    /// At least one cluster privilege.
    AnyPrivilege,
    /// The monitor privilege or a member's certificate.
    Stats,
    Read(Keys<'a>),
    Write(Keys<'a>),
    /// Read access to each of these `(start, end)` ranges.
    Ranges(&'a [(Bytes, Bytes)]),
    Txn(&'a Txn),
}

/// The position of an operation in its transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    /// Whether the operation is in the branch that runs when the comparisons succeed.
    pub(crate) is_success_branch: bool,
    pub(crate) index: usize,
    /// Whether the keys are written only later, by `on_expiry`.
    pub(crate) is_deferred: bool,
}

/// A request's read or write of a set of keys.
pub(crate) struct KeyUse<'a> {
    pub(crate) keys: Keys<'a>,
    pub(crate) writes: bool,
    /// The operation that accesses the keys, or `None` for a comparison or a request that is not a transaction.
    pub(crate) operation: Option<Operation>,
}

fn uses_of_branch(ops: &[Op], is_success_branch: bool) -> impl Iterator<Item = KeyUse<'_>> {
    ops.iter().enumerate().flat_map(move |(index, op)| {
        keys_of(op).into_iter().flatten().enumerate().map(move |(number, (keys, writes))| {
            let is_deferred = number > 0 && matches!(op, Op::PutExpiring { .. });
            KeyUse { keys, writes, operation: Some(Operation { is_success_branch, index, is_deferred }) }
        })
    })
}

/// Returns the keys that an operation accesses, and for each set whether it is written.
///
/// SEC-1: the match has no wildcard arm, so every new operation must declare its keys.
fn keys_of(op: &Op) -> [Option<(Keys<'_>, bool)>; 2] {
    let (own, second) = match op {
        Op::Get { key } => ((Keys::One(key), false), None),
        Op::Put { key, .. } | Op::Delete { key } => ((Keys::One(key), true), None),
        Op::PutExpiring { key, on_expiry, .. } => {
            ((Keys::One(key), true), on_expiry.as_ref().map(|put| Keys::One(&put.key)))
        }
        Op::Range { start, end, .. } | Op::Sorted { start, end, .. } | Op::Count { start, end } => {
            ((Keys::Range(start, end), false), None)
        }
        Op::DeleteRange { start, end, .. } => ((Keys::Range(start, end), true), None),
        Op::Take(take) => {
            ((Keys::Range(&take.start, &take.end), true), take.to.as_ref().map(|to| Keys::Prefix(&to.prefix)))
        }
        Op::Retain { prefix, .. } => ((Keys::Prefix(prefix), true), None),
        // `router::leases` checks access to leases. Restores require a privilege.
        Op::Grant { .. }
        | Op::Renew { .. }
        | Op::Revoke { .. }
        | Op::ExpireDue
        | Op::Restore(_)
        | Op::AdoptLease { .. }
        | Op::ExpireLeases { .. }
        | Op::AbandonRestore => return [None, None],
    };
    [Some(own), second.map(|keys| (keys, true))]
}

impl<'a> Requirement<'a> {
    pub(crate) fn of_query(query: &'a Query) -> Requirement<'a> {
        match query {
            Query::Get { key, .. } => Requirement::Read(Keys::One(key)),
            Query::Range { start, end, .. } => Requirement::Read(Keys::Range(start, end)),
            Query::Sorted(sorted) => Requirement::Read(Keys::Range(&sorted.start, &sorted.end)),
            Query::Elections => Requirement::Privilege(Power::Monitor),
        }
    }

    /// Whether the request only reads the status of the cluster.
    pub(crate) fn is_status(self) -> bool {
        matches!(
            self,
            Requirement::AnyPermission
                | Requirement::AnyPrivilege
                | Requirement::Stats
                | Requirement::Privilege(Power::Monitor)
        )
    }

    /// Returns all keys that the request reads or writes, including those in comparisons and in both branches.
    pub(crate) fn uses(self) -> impl Iterator<Item = KeyUse<'a>> {
        let (one, ranges, txn) = match self {
            Requirement::Read(keys) => (Some((keys, false)), &[][..], None),
            Requirement::Write(keys) => (Some((keys, true)), &[][..], None),
            Requirement::Ranges(ranges) => (None, ranges, None),
            Requirement::Txn(txn) => (None, &[][..], Some(txn)),
            _ => (None, &[][..], None),
        };
        let compared = txn.into_iter().flat_map(|txn| &txn.compare).map(|compare| Keys::One(&compare.key));
        let reads = ranges.iter().map(|(start, end)| Keys::Range(start, end)).chain(compared);
        let ops = txn
            .into_iter()
            .flat_map(|txn| uses_of_branch(&txn.success, true).chain(uses_of_branch(&txn.failure, false)));
        let others = reads.map(|keys| (keys, false)).chain(one);
        others.map(|(keys, writes)| KeyUse { keys, writes, operation: None }).chain(ops)
    }
}

/// Sorted prefixes, none of which starts with another. Each is paired with the exclusive end of its key range.
#[derive(Default)]
struct Prefixes(Vec<(String, Bytes)>);

impl Prefixes {
    fn new<'a>(all: impl Iterator<Item = &'a String>) -> Prefixes {
        let mut all: Vec<&String> = all.collect();
        all.sort_unstable();
        all.dedup_by(|later, first| later.starts_with(first.as_str()));
        Prefixes(all.into_iter().map(|prefix| (prefix.clone(), after_prefix(prefix.as_bytes()))).collect())
    }

    /// Whether a single prefix covers all of `keys`, up to the end of a range (SEC-2).
    fn covers(&self, keys: Keys<'_>) -> bool {
        let before = self.0.partition_point(|(prefix, _)| prefix.as_bytes() <= keys.first());
        self.0[..before].last().is_some_and(|(prefix, prefix_end)| {
            let ends_within = match keys {
                Keys::Range(_, end) => prefix_end.is_empty() || (!end.is_empty() && end <= prefix_end),
                Keys::One(_) | Keys::Prefix(_) => true,
            };
            keys.first().starts_with(prefix.as_bytes()) && ends_within
        })
    }

    fn all(&self) -> Vec<String> {
        self.0.iter().map(|(prefix, _)| prefix.clone()).collect()
    }
}

/// The effective permissions of a caller.
#[derive(Default)]
pub(crate) struct Grant {
    /// The user name, or empty if the caller is not a user.
    pub(crate) user: String,
    /// Whether `auth close` would remove these permissions, so the caller is counted as an anonymous client.
    pub(crate) is_counted: bool,
    privileges: Vec<Power>,
    /// The readable prefixes. Write access implies read access, because conditions and retries reveal the stored data.
    read: Prefixes,
    write: Prefixes,
}

impl Grant {
    /// Creates the union of the given permissions. Roles are not resolved.
    pub(super) fn new(user: &str, all: &[&v1::Rights]) -> Grant {
        let named = |privilege: Power| {
            all.iter().any(|permissions| permissions.powers.iter().any(|name| name == privilege.as_str()))
        };
        let has = |privilege: &Power| match privilege {
            Power::Monitor => [Power::Monitor, Power::Operator, Power::Admin].into_iter().any(named),
            Power::Operator => named(Power::Operator) || named(Power::Admin),
            Power::Proofs => {
                [Power::Proofs, Power::Operator, Power::Admin].into_iter().any(named)
                    || all.iter().any(|it| it.read.iter().chain(&it.write).any(String::is_empty))
            }
            Power::Backup | Power::Admin => named(*privilege),
        };
        let written = || all.iter().flat_map(|permissions| &permissions.write);
        Grant {
            user: user.into(),
            is_counted: false,
            privileges: Power::ALL.iter().copied().filter(has).collect(),
            read: Prefixes::new(all.iter().flat_map(|permissions| &permissions.read).chain(written())),
            write: Prefixes::new(written()),
        }
    }

    /// Creates a grant for all keys and the given privileges.
    pub(super) fn of_all_keys(privileges: &[Power]) -> Grant {
        let permissions = v1::Rights { write: vec![String::new()], ..v1::Rights::default() };
        Grant { privileges: privileges.to_vec(), ..Grant::new("", &[&permissions]) }
    }

    pub(crate) fn everything() -> Arc<Grant> {
        static EVERYTHING: LazyLock<Arc<Grant>> = LazyLock::new(|| Arc::new(Grant::of_all_keys(Power::ALL)));
        EVERYTHING.clone()
    }

    /// Returns the admin socket's grant: all privileges, regardless of the policy, and no access to keys (SEC-14).
    pub(crate) fn socket() -> Arc<Grant> {
        Arc::new(Grant { privileges: Power::ALL.to_vec(), ..Grant::default() })
    }

    pub(crate) fn can_read(&self, keys: Keys<'_>) -> bool {
        self.read.covers(keys)
    }

    pub(crate) fn can_write(&self, keys: Keys<'_>) -> bool {
        self.write.covers(keys)
    }

    pub(crate) fn can_write_any(&self) -> bool {
        !self.write.0.is_empty()
    }

    /// Describes the action that this grant does not permit, as a verb phrase. Returns `None` if the requirement is
    /// met.
    pub(crate) fn missing_permission(&self, requirement: Requirement<'_>) -> Option<String> {
        let privilege = |privilege: Power| {
            (!self.privileges.contains(&privilege))
                .then(|| format!("perform operations that require the {} privilege", privilege.as_str()))
        };
        let denied = requirement
            .uses()
            .find(|used| !if used.writes { self.can_write(used.keys) } else { self.can_read(used.keys) });
        if let Some(KeyUse { keys, writes, .. }) = denied {
            return Some(format!("{} {keys}", if writes { "write" } else { "read" }));
        }
        let first = match requirement {
            Requirement::Nothing => return None,
            Requirement::Privilege(needed) => return privilege(needed),
            Requirement::Stats => return privilege(Power::Monitor),
            Requirement::AnyPermission | Requirement::AnyPrivilege if !self.privileges.is_empty() => return None,
            Requirement::AnyPrivilege => return privilege(Power::Monitor),
            Requirement::Txn(txn) => txn.success.first(),
            _ => None,
        };
        match first {
            Some(Op::Restore(_) | Op::AbandonRestore) => privilege(Power::Backup),
            Some(Op::Grant { .. } | Op::Revoke { .. }) if !self.can_write_any() => {
                Some("grant or revoke leases, which requires write access to at least one key".into())
            }
            _ if requirement == Requirement::AnyPermission => {
                self.read.0.is_empty().then(|| "perform any operation".into())
            }
            _ => self.read.0.is_empty().then(|| "read or write keys".into()),
        }
    }

    /// Returns the permissions in the API's form, for display.
    pub(crate) fn permissions(&self) -> v1::Rights {
        let only_read = |prefix: &String| !self.can_write(Keys::Prefix(prefix.as_bytes()));
        v1::Rights {
            roles: Vec::new(),
            powers: self.privileges.iter().map(|privilege| privilege.as_str().into()).collect(),
            read: self.read.all().into_iter().filter(only_read).collect(),
            write: self.write.all(),
        }
    }
}

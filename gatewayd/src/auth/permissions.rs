//! The permissions that a caller has and those that a request requires.

use super::etcd_ranges::Spans;
use bytes::Bytes;
use mareedb_api::etcd::permission::Type;
use mareedb_api::keys::after_prefix;
use mareedb_api::v1;
use mareedb_api::values::Power;
use mareedb_ipc::wire::stable::command::{Op, Txn};
use mareedb_ipc::wire::stable::etcd::{EtcdRequest, Restriction, Span, Step};
use mareedb_ipc::wire::stable::forwarded::Query;
use mareedb_planted::planted;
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

impl<'a> From<&'a Span> for Keys<'a> {
    fn from(span: &'a Span) -> Keys<'a> {
        match (&span.start[..], &span.end[..]) {
            (key, _) if span.single_key().is_some() => Keys::One(key),
            // No key is empty, so this is etcd's notation for all keys.
            ([0], []) => Keys::ALL,
            (start, end) => Keys::Range(start, end),
        }
    }
}

impl Keys<'_> {
    pub(crate) const ALL: Keys<'static> = Keys::Prefix(b"");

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

/// A key space. Permissions in one grant nothing in the other (ETCD-9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Space {
    Native,
    Etcd,
}

impl Space {
    /// Describes keys of this space for an error message or the audit log.
    pub(crate) fn describe(self, keys: impl fmt::Display) -> String {
        match self {
            Space::Native => keys.to_string(),
            Space::Etcd => format!("{keys} (etcd)"),
        }
    }
}

/// The permission that a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement<'a> {
    /// No permission. Credentials must still be valid if they are present.
    Nothing,
    /// Any permission, or the status privilege.
    Status,
    /// At least one permission other than the status privilege.
    AnyPermission,
    /// Access to at least one native key. The specific keys are checked after the request is decoded.
    AnyKey,
    /// Access to at least one native key, or the operator privilege.
    Retention,
    Privilege(Power),
    /// At least one cluster privilege other than status.
    AnyPrivilege,
    /// The monitor privilege or a member's certificate.
    Stats,
    Read(Keys<'a>),
    Write(Keys<'a>),
    /// Read access to each of these `(start, end)` ranges.
    Ranges(&'a [(Bytes, Bytes)]),
    /// Access to all keys of a transaction, which may be an [`Op::Etcd`].
    Txn(&'a Txn),
    /// Access to at least one etcd key.
    EtcdAnyKey,
    /// Write access to at least one etcd key.
    EtcdAnyWrite,
    EtcdRead(Keys<'a>),
    /// Access to the keys of all steps, whether or not they will be executed.
    EtcdSteps(&'a [Step]),
    /// Access to the hashes of the etcd group's chain.
    EtcdProofs,
}

/// The position of an operation in its transaction, or of a step in its etcd request.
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
    pub(crate) space: Space,
    pub(crate) keys: Keys<'a>,
    pub(crate) writes: bool,
    /// The operation that accesses the keys, or `None` for a comparison or a request that is not a transaction.
    pub(crate) operation: Option<Operation>,
}

fn uses_of_branch(ops: &[Op], is_success_branch: bool) -> impl Iterator<Item = KeyUse<'_>> {
    ops.iter().enumerate().flat_map(move |(index, op)| {
        keys_of(op).into_iter().flatten().enumerate().map(move |(number, (keys, writes))| {
            let is_deferred = number > 0 && matches!(op, Op::PutExpiring { .. });
            let operation = Some(Operation { is_success_branch, index, is_deferred });
            KeyUse { space: Space::Native, keys, writes, operation }
        })
    })
}

fn uses_of_steps(steps: &[Step]) -> impl Iterator<Item = KeyUse<'_>> {
    steps.iter().enumerate().flat_map(|(index, step)| {
        let (own, conditions) = match step {
            Step::If { conditions, .. } => (None, &conditions[..]),
            Step::Skip(_) => (None, &[][..]),
            Step::Range(selection) | Step::Historical { selection, .. } => (Some(Keys::from(&selection.span)), &[][..]),
            Step::Put { key, .. } => (Some(Keys::One(key)), &[][..]),
            Step::Delete { span, .. } => (Some(Keys::from(span)), &[][..]),
        };
        let operation = Some(Operation { is_success_branch: true, index, is_deferred: false });
        let all = conditions.iter().map(|condition| Keys::from(&condition.span)).chain(own);
        all.map(move |keys| KeyUse { space: Space::Etcd, keys, writes: step.is_write(), operation })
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
        // `router::leases` checks access to leases. Restores and the retention require a privilege.
        Op::Grant { .. }
        | Op::Retain { .. }
        | Op::Renew { .. }
        | Op::Revoke { .. }
        | Op::ExpireDue
        | Op::Restore(_)
        | Op::AdoptLease { .. }
        | Op::ExpireLeases { .. }
        | Op::SharedLease(_)
        | Op::CopyRetention { .. }
        | Op::Replace(_)
        | Op::AbandonRestore => return [None, None],
        // `Requirement::etcd_uses` lists these keys.
        Op::Etcd(_) => return [None, None],
    };
    planted!(SecondKeyUnchecked => let second = None);
    [Some(own), second.map(|keys| (keys, true))]
}

impl<'a> Requirement<'a> {
    pub(crate) fn of_query(query: &'a Query) -> Requirement<'a> {
        match query {
            Query::Get { key, .. } => Requirement::Read(Keys::One(key)),
            Query::Range { start, end, .. } => Requirement::Read(Keys::Range(start, end)),
            Query::Sorted(sorted) => Requirement::Read(Keys::Range(&sorted.start, &sorted.end)),
            Query::Elections => Requirement::Privilege(Power::Status),
        }
    }

    /// Whether the request is checked again once it is decoded.
    pub(crate) fn is_preliminary(self) -> bool {
        matches!(self, Requirement::AnyKey | Requirement::Retention)
    }

    /// Whether the request only reads the status of the cluster.
    pub(crate) fn is_status(self) -> bool {
        matches!(self, Requirement::Status | Requirement::Privilege(Power::Status))
    }

    /// Returns the request if it is a write to the etcd key space.
    pub(crate) fn etcd_write(self) -> Option<&'a EtcdRequest> {
        if let Requirement::Txn(txn) = self { txn.etcd() } else { None }
    }

    fn etcd_uses(self) -> impl Iterator<Item = KeyUse<'a>> {
        let (one, steps) = match (self, self.etcd_write()) {
            (Requirement::EtcdRead(keys), _) => (Some((keys, false)), &[][..]),
            (Requirement::EtcdSteps(steps), _) => (None, steps),
            (_, Some(EtcdRequest::Steps { steps, .. })) => (None, &steps[..]),
            (_, Some(EtcdRequest::Compact(_))) => (Some((Keys::ALL, true)), &[][..]),
            _ => (None, &[][..]),
        };
        let one = one.map(|(keys, writes)| KeyUse { space: Space::Etcd, keys, writes, operation: None });
        uses_of_steps(steps).chain(one)
    }

    /// Returns the etcd keys whose previous values a write returns. Write access to a range does not include them.
    fn previous_values(self) -> impl Iterator<Item = KeyUse<'a>> {
        let steps = match (self, self.etcd_write()) {
            (Requirement::EtcdSteps(steps), _) => steps,
            (_, Some(EtcdRequest::Steps { steps, .. })) => &steps[..],
            _ => &[][..],
        };
        let all = steps.iter().filter_map(|step| match step {
            Step::Put { key, previous: true, .. } => Some(Keys::One(key)),
            Step::Delete { span, previous: true } => Some(Keys::from(span)),
            _ => None,
        });
        all.map(|keys| KeyUse { space: Space::Etcd, keys, writes: false, operation: None })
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
        let others = others.map(|(keys, writes)| KeyUse { space: Space::Native, keys, writes, operation: None });
        others.chain(ops).chain(self.etcd_uses())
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
            planted!(RangeEndUnchecked => let ends_within = true);
            keys.first().starts_with(prefix.as_bytes()) && ends_within
        })
    }

    fn all(&self) -> Vec<String> {
        self.0.iter().map(|(prefix, _)| prefix.clone()).collect()
    }
}

/// The permissions of a caller in one key space.
#[derive(Default)]
struct KeyAccess {
    /// The readable prefixes. Write access implies read access, because conditions and retries reveal the stored data.
    read: Prefixes,
    write: Prefixes,
    /// All readable and all writable etcd keys, if the prefixes do not describe them.
    read_spans: Spans,
    write_spans: Spans,
}

impl KeyAccess {
    /// Creates the union of several pairs of readable and writable prefixes.
    fn new<'a>(all: impl Iterator<Item = [&'a Vec<String>; 2]> + Clone) -> KeyAccess {
        KeyAccess {
            read: Prefixes::new(all.clone().flatten().flatten()),
            write: Prefixes::new(all.flat_map(|[_, write]| write)),
            ..KeyAccess::default()
        }
    }

    /// Adds permissions in the form of [`super::etcd_ranges`].
    fn with_ranges(self, ranges: &[String]) -> KeyAccess {
        let read_spans = Spans::new(ranges, Type::Write, self.read.all());
        let write_spans = Spans::new(ranges, Type::Read, self.write.all());
        KeyAccess { read_spans, write_spans, ..self }
    }

    fn allows(&self, keys: Keys<'_>, writes: bool) -> bool {
        let (prefixes, spans) = if writes { (&self.write, &self.write_spans) } else { (&self.read, &self.read_spans) };
        prefixes.covers(keys) || spans.covers(keys)
    }

    fn is_read_only(&self) -> bool {
        self.write.0.is_empty() && self.write_spans.all().is_empty()
    }

    fn is_empty(&self) -> bool {
        self.read.0.is_empty() && self.read_spans.all().is_empty() && self.is_read_only()
    }

    fn read_only(&self) -> Vec<String> {
        self.read.all().into_iter().filter(|prefix| !self.write.covers(Keys::Prefix(prefix.as_bytes()))).collect()
    }
}

/// The effective permissions of a caller.
#[derive(Default)]
pub(crate) struct Grant {
    /// The user name, or empty if the caller is not a user.
    pub(crate) user: String,
    /// Whether closing the cluster may remove these permissions, so the caller is counted as an anonymous client.
    pub(crate) is_counted: bool,
    privileges: Vec<Power>,
    /// Whether the proofs privilege follows only from read access to all native keys.
    has_implied_proofs: bool,
    native: KeyAccess,
    etcd: KeyAccess,
    /// The permissions behind the spans of `etcd`, for display.
    etcd_ranges: Vec<String>,
}

impl Grant {
    /// Creates the union of the given permissions. Roles are not resolved.
    pub(super) fn new(user: &str, all: &[&v1::Rights]) -> Grant {
        let named = |privilege: Power| {
            all.iter().any(|permissions| permissions.powers.iter().any(|name| name == privilege.as_str()))
        };
        let native = KeyAccess::new(all.iter().map(|it| [&it.read, &it.write]));
        let has_named_proofs = [Power::Proofs, Power::Operator, Power::Admin].into_iter().any(named);
        let has_implied_proofs = !has_named_proofs && native.read.covers(Keys::ALL);
        let is_admin = named(Power::Admin);
        planted!(OperatorIsAdmin if named(Power::Operator) => let is_admin = true);
        let has = |privilege: &Power| match privilege {
            Power::Status => [Power::Status, Power::Monitor, Power::Operator, Power::Admin].into_iter().any(named),
            Power::Monitor => [Power::Monitor, Power::Operator, Power::Admin].into_iter().any(named),
            Power::Operator => named(Power::Operator) || is_admin,
            Power::Proofs => has_named_proofs || has_implied_proofs,
            Power::Admin => is_admin,
            Power::Backup => named(Power::Backup),
        };
        let etcd_ranges = Vec::from_iter(all.iter().flat_map(|it| &it.etcd_ranges).cloned());
        Grant {
            user: user.into(),
            is_counted: false,
            privileges: Power::ALL.iter().copied().filter(has).collect(),
            has_implied_proofs,
            native,
            etcd: KeyAccess::new(all.iter().map(|it| [&it.etcd_read, &it.etcd_write])).with_ranges(&etcd_ranges),
            etcd_ranges,
        }
    }

    /// Creates a grant for all keys of both spaces and the given privileges.
    pub(super) fn of_all_keys(privileges: &[Power]) -> Grant {
        let permissions =
            v1::Rights { write: vec![String::new()], etcd_write: vec![String::new()], ..v1::Rights::default() };
        Grant { privileges: privileges.to_vec(), ..Grant::new("", &[&permissions]) }
    }

    /// Creates a grant for no keys.
    pub(super) fn of_privileges(privileges: &[Power]) -> Grant {
        Grant { privileges: privileges.to_vec(), ..Grant::default() }
    }

    /// Removes every way to the etcd keys, which backups and proofs also cover.
    pub(super) fn without_etcd_keys(mut self) -> Grant {
        self.privileges.retain(|privilege| *privilege != Power::Backup);
        Grant { etcd: KeyAccess::default(), has_implied_proofs: true, ..self }
    }

    /// Removes the control over the members, with which a caller could add a node and so get all data.
    pub(super) fn without_operator(mut self) -> Grant {
        self.privileges.retain(|privilege| *privilege != Power::Operator);
        self
    }

    /// Removes the privileges over the cluster that `outsider` lacks. On the etcd port, the others concern only the
    /// etcd keys and accounts (ACCESS-11).
    pub(super) fn confined_to(mut self, outsider: &Grant) -> Grant {
        self.privileges.retain(|it| {
            !matches!(it, Power::Status | Power::Monitor | Power::Operator) || outsider.privileges.contains(it)
        });
        self
    }

    /// Returns the grant of a certificate from `etcd.client_ca_file` that no user narrows. It applies on the etcd port.
    pub(crate) fn of_etcd_client() -> Arc<Grant> {
        static GRANT: LazyLock<Arc<Grant>> = LazyLock::new(|| {
            let privileges = [Power::Status, Power::Monitor, Power::Proofs, Power::Backup];
            Arc::new(Grant { native: KeyAccess::default(), ..Grant::of_all_keys(&privileges) })
        });
        GRANT.clone()
    }

    pub(crate) fn allows(&self, requirement: Requirement<'_>) -> bool {
        self.missing_permission(requirement).is_none()
    }

    pub(crate) fn everything() -> Arc<Grant> {
        static EVERYTHING: LazyLock<Arc<Grant>> = LazyLock::new(|| Arc::new(Grant::of_all_keys(Power::ALL)));
        EVERYTHING.clone()
    }

    /// Returns the admin socket's grant: all privileges, regardless of the policy, and no access to keys (SEC-14).
    pub(crate) fn socket() -> Arc<Grant> {
        Arc::new(Grant::of_privileges(Power::ALL))
    }

    fn access(&self, space: Space) -> &KeyAccess {
        planted!(KeySpacesConfused => return &self.native);
        if space == Space::Native { &self.native } else { &self.etcd }
    }

    pub(crate) fn can_read(&self, keys: Keys<'_>) -> bool {
        self.native.read.covers(keys)
    }

    pub(crate) fn can_write(&self, keys: Keys<'_>) -> bool {
        self.native.write.covers(keys)
    }

    pub(crate) fn can_write_any(&self) -> bool {
        !self.native.write.0.is_empty()
    }

    pub(crate) fn can_read_etcd(&self, keys: Keys<'_>) -> bool {
        self.etcd.allows(keys, false)
    }

    pub(crate) fn can_write_etcd(&self, keys: Keys<'_>) -> bool {
        self.etcd.allows(keys, true)
    }

    /// Returns the limits on the caller's use of etcd leases, or `None` if the caller may write all etcd keys.
    pub(crate) fn etcd_restriction(&self) -> Option<Restriction> {
        (!self.can_write_etcd(Keys::ALL)).then(|| Restriction {
            user: self.user.clone(),
            prefixes: match self.etcd.write_spans.all() {
                [] => self.etcd.write.all().into_iter().map(Bytes::from).collect(),
                spans => spans.iter().map(Restriction::entry_of).collect(),
            },
        })
    }

    /// Checks that a request's restriction allows no more than this grant does. The state machine trusts the
    /// restriction, but the policy may have changed since it was derived (ACCESS-2).
    fn missing_lease_permission(&self, restriction: Option<&Restriction>) -> Option<String> {
        let is_writable = |entry: &Bytes| match Restriction::span_of(entry) {
            Some(span) => self.can_write_etcd(Keys::from(&span)),
            None => self.can_write_etcd(Keys::Prefix(entry)),
        };
        let is_covered =
            |Restriction { user, prefixes }: &Restriction| *user == self.user && prefixes.iter().all(is_writable);
        if self.can_write_etcd(Keys::ALL) || restriction.is_some_and(is_covered) {
            return self.missing_permission(Requirement::EtcdAnyWrite);
        }
        Some("use an etcd lease with permissions that have been revoked".into())
    }

    /// Checks what an etcd write requires in addition to its keys.
    ///
    /// SEC-1: the match has no wildcard arm, so every new request must declare its requirement.
    fn missing_etcd_permission(&self, request: &EtcdRequest) -> Option<String> {
        let attaches = |step: &Step| matches!(step, Step::Put { lease: Some(1..), .. });
        match request {
            EtcdRequest::Steps { steps, .. } if !steps.iter().any(attaches) => {
                self.missing_permission(Requirement::EtcdAnyKey)
            }
            EtcdRequest::Steps { restriction, .. }
            | EtcdRequest::Revoke { restriction, .. }
            | EtcdRequest::RevokeWithin { restriction, .. } => self.missing_lease_permission(restriction.as_ref()),
            EtcdRequest::Grant { .. } | EtcdRequest::Compact(_) => self.missing_permission(Requirement::EtcdAnyWrite),
            // A gateway packs steps only after it has authorized them.
            EtcdRequest::PackedSteps { .. } => Some("execute steps whose keys have not been checked".into()),
            EtcdRequest::Renew(_) => Some("renew etcd leases for other callers".into()),
            EtcdRequest::ExpireWithin { .. } | EtcdRequest::ExpireWithinShare { .. } => {
                Some("expire etcd leases".into())
            }
            EtcdRequest::Restore { .. } | EtcdRequest::UpdateImport { .. } | EtcdRequest::FinishRestore { .. } => {
                self.missing_permission(Requirement::Privilege(Power::Backup))
            }
        }
    }

    /// Describes the action that this grant does not permit, as a verb phrase. Returns `None` if the requirement is
    /// met.
    pub(crate) fn missing_permission(&self, requirement: Requirement<'_>) -> Option<String> {
        let privilege = |privilege: Power| {
            (!self.privileges.contains(&privilege))
                .then(|| format!("perform operations that require the {0} privilege (--power {0})", privilege.as_str()))
        };
        let mut uses = requirement.uses().chain(requirement.previous_values());
        let denied = uses.find(|used| !self.access(used.space).allows(used.keys, used.writes));
        if let Some(KeyUse { space, keys, writes, .. }) = denied {
            return Some(format!("{} {}", if writes { "write" } else { "read" }, space.describe(keys)));
        }
        let first = match requirement {
            Requirement::Nothing => return None,
            Requirement::Privilege(needed) => return privilege(needed),
            Requirement::Stats => return privilege(Power::Monitor),
            Requirement::Status if self.privileges.contains(&Power::Status) => return None,
            Requirement::Status => return self.missing_permission(Requirement::AnyPermission),
            Requirement::AnyPermission | Requirement::AnyPrivilege
                if self.privileges.iter().any(|it| *it != Power::Status) =>
            {
                return None;
            }
            Requirement::AnyPrivilege => return privilege(Power::Monitor),
            Requirement::Retention if self.privileges.contains(&Power::Operator) => return None,
            Requirement::EtcdAnyKey | Requirement::EtcdRead(_) | Requirement::EtcdSteps(_) => {
                return self.etcd.is_empty().then(|| "read or write etcd keys".into());
            }
            Requirement::EtcdAnyWrite => {
                return self.etcd.is_read_only().then(|| "write etcd keys or use etcd leases".into());
            }
            Requirement::EtcdProofs if self.has_implied_proofs && !self.can_read_etcd(Keys::ALL) => {
                return Some(
                    "read proofs for etcd keys without being granted the proofs privilege (--power proofs)".into(),
                );
            }
            Requirement::EtcdProofs => return privilege(Power::Proofs),
            Requirement::Txn(txn) => txn.success.first(),
            _ => None,
        };
        planted!(RetentionUnprivileged if matches!(first, Some(Op::Retain { .. })) => return None);
        match first {
            // ACCESS-12: history counts towards no quota, so it is not for a tenant to extend.
            Some(Op::Retain { .. }) => privilege(Power::Operator),
            Some(Op::Etcd(request)) => self.missing_etcd_permission(request),
            Some(Op::Restore(_) | Op::AbandonRestore) => privilege(Power::Backup),
            Some(Op::Replace(_)) => Some("replace a key space with a transaction".into()),
            Some(Op::Grant { .. } | Op::Revoke { .. }) if !self.can_write_any() => {
                Some("grant or revoke leases, which requires write access to at least one key".into())
            }
            _ if requirement == Requirement::AnyPermission => {
                (self.native.is_empty() && self.etcd.is_empty()).then(|| "perform any operation".into())
            }
            _ => self.native.is_empty().then(|| "read or write keys".into()),
        }
    }

    /// Returns the permissions in the API's form, for display.
    pub(crate) fn permissions(&self) -> v1::Rights {
        v1::Rights {
            roles: Vec::new(),
            powers: self.privileges.iter().map(|privilege| privilege.as_str().into()).collect(),
            read: self.native.read_only(),
            write: self.native.write.all(),
            etcd_read: self.etcd.read_only(),
            etcd_write: self.etcd.write.all(),
            etcd_ranges: self.etcd_ranges.clone(),
        }
    }
}

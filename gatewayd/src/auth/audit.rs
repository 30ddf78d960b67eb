//! The audit log (docs/audit.md). It records administrative actions, rejections, and reads and writes under the
//! configured prefixes. It never contains a value, a header or a secret.
//!
//! Lines are sent through a pipe to the supervisor, which writes the file. Identical actions and rejections are
//! aggregated so that one caller cannot fill the disk.

use super::{AuditContext, Caller, Operation, Transport};
use crate::limits::responses::record_when_final;
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::Config;
use mareedb_ipc::wire::stable::command::{OpResult, TxnResult};
use mareedb_ipc::wire::stable::etcd::{EtcdResult, Rejection, Selected, StepResult};
use mareedb_ipc::world::wall_ms;
use mareedb_planted::planted;
use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Maximum number of distinct lines tracked per interval. Further rejections are aggregated without their details.
const DISTINCT_LINES_MAX: usize = 1024;
/// Maximum number of distinct rejections tracked per user and address, so that one caller cannot hide those of others.
const DISTINCT_LINES_PER_CALLER_MAX: usize = 64;
/// Maximum characters of `what` per line, which keeps each pipe write atomic (PIPE_BUF). Longer text is split across
/// lines.
const TEXT_MAX: usize = 600;

nix::ioctl_read_bad!(unread_bytes, nix::libc::FIONREAD, i32);

/// The kind of event that an audit line records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Event {
    Act,
    #[default]
    Refused,
    Peer,
    Read,
    Write,
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize)]
struct Line {
    event: Event,
    #[serde(skip_serializing_if = "String::is_empty")]
    user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    by: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<IpAddr>,
    #[serde(skip_serializing_if = "String::is_empty")]
    call: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    what: String,
    outcome: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
}

#[derive(Serialize)]
struct TimestampedLine<'a> {
    time: &'a str,
    node: &'a str,
    #[serde(flatten)]
    line: &'a Line,
    #[serde(skip_serializing_if = "Option::is_none")]
    part: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    repeats: Option<u64>,
}

/// Truncates text that may come from an untrusted caller.
fn truncate(text: &str) -> String {
    text.chars().take(TEXT_MAX).collect()
}

/// Splits text into one or more parts that each fit in a line, breaking after a comma where possible.
fn split(mut text: &str) -> Vec<String> {
    let mut parts = Vec::new();
    loop {
        let end = match text.char_indices().nth(TEXT_MAX) {
            Some((limit, _)) => text[..limit].rfind(", ").map_or(limit, |comma| comma + 2),
            None => text.len(),
        };
        parts.push(text[..end].replace(char::is_control, "?"));
        text = &text[end..];
        if text.is_empty() {
            return parts;
        }
    }
}

/// The lines written in the current aggregation interval.
#[derive(Default)]
struct Aggregates {
    /// The number of times that each line has been repeated.
    repeats: HashMap<Line, u64>,
    /// The number of distinct lines per user and address.
    by_caller: HashMap<(String, Option<IpAddr>), usize>,
}

impl Line {
    /// Creates the line for a rejected connection.
    fn of_connection(address: IpAddr, reason: &str) -> Line {
        Line { address: Some(address), what: truncate(reason), outcome: "REFUSED".into(), ..Line::default() }
    }

    fn of(caller: &Caller, user: &str, call: &str) -> Line {
        Line {
            user: user.into(),
            by: caller.describe_credentials(),
            address: caller.client.address,
            call: call.chars().take(200).collect(),
            ..Line::default()
        }
    }
}

/// This node's audit log.
pub struct Audit {
    node: String,
    is_strict: bool,
    /// The pipe to the supervisor. If it is not set, lines go to the node's regular log.
    pub(crate) pipe: OnceLock<OwnedFd>,
    /// The reason why the file cannot be written, as last reported by the supervisor.
    pub(crate) problem: Mutex<Option<String>>,
    /// The number of lines dropped because the pipe was full.
    pub(crate) lost: AtomicU64,
    aggregates: Mutex<Aggregates>,
    /// Held while a line is dated and written, so that lines are in the order of their times and the parts of one are
    /// adjacent. It is taken after `aggregates`.
    writing: Mutex<()>,
}

/// The subject of one of a request's audit lines.
pub(crate) struct Subject {
    pub(crate) event: Event,
    pub(crate) description: String,
    /// The transaction operation that determines the outcome, or `None` to use the outcome of the whole request.
    pub(crate) operation: Option<Operation>,
}

/// Returns the audit outcome of an operation that had no effect although its transaction was applied, or `None` if the
/// outcome is `OK` (ACCESS-6).
fn without_effect(operation: Operation, result: &TxnResult) -> Option<&'static str> {
    match result.results.get(operation.index) {
        _ if operation.is_success_branch != result.succeeded => Some("NOT_RUN"),
        _ if operation.is_deferred => Some("SCHEDULED"),
        Some(
            OpResult::Delete { deleted: false }
            | OpResult::DeleteRange { deleted: 0, .. }
            | OpResult::Take { item: None, .. },
        ) => Some("NO_CHANGE"),
        _ => None,
    }
}

/// Returns the native error code under which the rejection of an etcd request is logged.
fn code_of(rejection: Rejection) -> ErrorCode {
    match rejection {
        Rejection::KeyNotFound | Rejection::LeaseNotFound => ErrorCode::NotFound,
        Rejection::DuplicateKey | Rejection::FutureRevision => ErrorCode::BadRequest,
        Rejection::LeaseExists => ErrorCode::PreconditionFailed,
        Rejection::LeaseForbidden => ErrorCode::PermissionDenied,
        Rejection::Compacted => ErrorCode::RevisionCompacted,
        Rejection::TooLarge => ErrorCode::ValueTooLarge,
    }
}

/// The audit entry of an in-flight request. Its lines are written on drop, even if the client has disconnected.
pub(crate) struct Entry<'a> {
    audit: &'a Arc<Audit>,
    line: Line,
    /// The subjects, each with its own outcome if that differs from the request's.
    subjects: Vec<(Subject, Option<&'static str>)>,
    /// The details of an administrative request, which become known only while it is served.
    context: Option<Arc<AuditContext>>,
}

impl Entry<'_> {
    /// Sets the outcome: a revision, or an error.
    pub(crate) fn set_outcome(&mut self, outcome: Result<u64, &ApiError>) {
        self.line.outcome = outcome.map_or_else(|error| error.code.as_str(), |_| "OK").into();
        self.line.revision = outcome.ok().filter(|revision| *revision > 0).map(|revision| revision.to_string());
    }

    /// Sets the outcome of a transaction, and of each of its operations.
    pub(crate) fn set_transaction_outcome(&mut self, outcome: Result<&TxnResult, &ApiError>) {
        self.set_outcome(outcome.map(|result| result.revision.0));
        let Ok(result) = outcome else { return };
        match &result.results[..] {
            [OpResult::Etcd(EtcdResult::Rejected(rejection))] => {
                self.set_subject_outcomes(|_| Some(code_of(*rejection).as_str()))
            }
            [OpResult::Etcd(EtcdResult::Steps(executed))] => self.set_executed_steps(executed),
            _ => self.set_subject_outcomes(|subject| without_effect(subject.operation?, result)),
        }
    }

    /// Sets the outcome of each step of an etcd request. `executed` is ordered by step index.
    pub(crate) fn set_executed_steps(&mut self, executed: &[(usize, StepResult)]) {
        self.set_subject_outcomes(|subject| {
            let position = executed.binary_search_by_key(&subject.operation?.index, |(index, _)| *index);
            match position.map(|position| &executed[position].1) {
                Err(_) => Some("NOT_RUN"),
                Ok(StepResult::Keys(Selected { count: 0, .. }) | StepResult::Deferred { changed: 0 })
                    if subject.event == Event::Write =>
                {
                    Some("NO_CHANGE")
                }
                Ok(_) => None,
            }
        });
    }

    fn set_subject_outcomes(&mut self, outcome_of: impl Fn(&Subject) -> Option<&'static str>) {
        for (subject, outcome) in &mut self.subjects {
            *outcome = outcome_of(subject);
        }
    }

    /// Sets the outcome of an administrative action.
    pub(crate) fn set_action_outcome(&mut self, outcome: &str) {
        self.line.outcome = outcome.into();
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        for (Subject { event, description, .. }, outcome) in self.subjects.drain(..) {
            let mut line = Line { event, what: description, ..self.line.clone() };
            if let Some(outcome) = outcome {
                (line.outcome, line.revision) = (outcome.into(), None);
            }
            if event == Event::Act {
                if let Some(action) = self.context.as_ref().and_then(|context| context.action.get()) {
                    line.what.clone_from(action);
                }
                self.audit.write_aggregated(line);
            } else {
                let audit = Arc::clone(self.audit);
                record_when_final(move |error| {
                    if let Some(error) = error {
                        (line.outcome, line.revision) = (error.code.as_str().into(), None);
                    }
                    audit.write(&line, None);
                });
            }
        }
    }
}

impl Audit {
    pub(crate) fn new(config: &Config) -> Audit {
        Audit {
            node: config.node_name(),
            is_strict: config.audit.strict,
            pipe: OnceLock::new(),
            problem: Mutex::default(),
            lost: AtomicU64::new(0),
            aggregates: Mutex::default(),
            writing: Mutex::default(),
        }
    }

    fn write(&self, line: &Line, repeats: Option<u64>) {
        let mut line = line.clone();
        // SEC-23: only `audit.file` and `audit.prefixes` put keys on record. Descriptions have them in quotes.
        let hides_keys = self.pipe.get().is_none() && matches!(line.event, Event::Act | Event::Refused);
        planted!(KeysLogged => let hides_keys = false);
        if hides_keys {
            line.call.truncate(line.call.find('?').unwrap_or(usize::MAX));
            if let Some((first, last)) =
                line.what.find('\'').map(|at| (at, line.what.rfind('\'').filter(|it| *it > at)))
            {
                line.what.replace_range(first..last.map_or(line.what.len(), |last| last + 1), "'...'");
            }
        }
        let parts = split(&line.what);
        let count = parts.len();
        let _writing = self.writing.lock();
        let time = mareedb_api::time::show(wall_ms());
        for (number, description) in (1..).zip(parts) {
            line.what = description;
            let part = (count > 1).then(|| format!("{number}/{count}"));
            let stamped = TimestampedLine { time: &time, node: &self.node, line: &line, part, repeats };
            let text = serde_json::to_string(&stamped).expect("an audit line contains only strings and numbers");
            match self.pipe.get() {
                None => tracing::info!(target: "audit", "{text}"),
                Some(pipe) if nix::unistd::write(pipe, (text + "\n").as_bytes()).is_ok() => {}
                Some(_) => drop(self.lost.fetch_add(1, Ordering::Relaxed)),
            }
        }
    }

    /// Writes a line, or only counts it if an identical line was written in the current interval.
    fn write_aggregated(&self, mut line: Line) {
        let Aggregates { repeats, by_caller } = &mut *self.aggregates.lock();
        if !repeats.contains_key(&line) {
            let is_full = repeats.len() >= DISTINCT_LINES_MAX;
            if line.event == Event::Act {
                if is_full {
                    return self.write(&line, None);
                }
            } else if is_full {
                let description = "rejections of many other callers".into();
                line = Line { event: line.event, outcome: line.outcome, what: description, ..Line::default() };
            } else {
                let count = by_caller.entry((line.user.clone(), line.address)).or_default();
                *count += 1;
                if *count > DISTINCT_LINES_PER_CALLER_MAX {
                    line = Line { by: String::new(), what: "further rejections of this caller".into(), ..line };
                }
            }
        }
        match repeats.get_mut(&line) {
            Some(count) => *count += 1,
            None => {
                self.write(&line, None);
                repeats.insert(line, 0);
            }
        }
    }

    /// Writes the repeat counts and starts a new aggregation interval.
    pub(crate) fn flush_aggregates(&self) {
        for (line, repeats) in std::mem::take(&mut *self.aggregates.lock()).repeats {
            if repeats > 0 {
                self.write(&line, Some(repeats));
            }
        }
    }

    pub(crate) fn request_rejected(&self, caller: &Caller, user: &str, call: &str, error: &ApiError) {
        self.write_aggregated(Line {
            outcome: error.code.as_str().into(),
            what: truncate(&error.message),
            ..Line::of(caller, user, call)
        });
    }

    pub(crate) fn handshake_failed(&self, address: IpAddr, reason: &str) {
        self.write_aggregated(Line { call: "handshake".into(), ..Line::of_connection(address, reason) });
    }

    /// Logs that a node, or a caller that poses as one, was rejected.
    pub(crate) fn peer_rejected(&self, address: IpAddr, reason: &str) {
        self.write_aggregated(Line { event: Event::Peer, ..Line::of_connection(address, reason) });
    }

    /// Returns the reason why the next line may not reach the file, or `None` if the log is healthy.
    pub(crate) fn current_problem(&self) -> Option<String> {
        let (pipe, mut unread) = (self.pipe.get()?, 0);
        // SAFETY: FIONREAD writes a single `i32`, and `unread` is valid for that write.
        let _ = unsafe { unread_bytes(pipe.as_raw_fd(), &raw mut unread) };
        // The other half of the pipe is reserved for in-flight requests.
        let is_full = fcntl(pipe, FcntlArg::F_GETPIPE_SZ).is_ok_and(|bytes| unread > bytes / 2);
        self.problem.lock().clone().or_else(|| is_full.then(|| "the audit log's disk is too slow".into()))
    }

    /// Starts the audit entry of a request, with one line per subject. Returns `None` if there are no subjects.
    ///
    /// # Errors
    /// Returns NOT_READY if `audit.strict` is set and the log cannot be written.
    pub(crate) fn begin<'a>(
        self: &'a Arc<Self>,
        caller: &Caller,
        user: &str,
        call: &str,
        subjects: Vec<Subject>,
    ) -> Result<Option<Box<Entry<'a>>>, ApiError> {
        if subjects.is_empty() {
            return Ok(None);
        }
        if self.is_strict
            && caller.client.transport != Transport::Socket
            && let Some(reason) = self.current_problem()
        {
            let error = ApiError::new(
                ErrorCode::NotReady,
                format!("this node cannot write its audit log, and audit.strict is set: {reason}"),
            );
            return Err(error.with_remedy("The request was not executed. Retry on another node."));
        }
        let line = Line { outcome: ErrorCode::OutcomeUnknown.as_str().into(), ..Line::of(caller, user, call) };
        let subjects = subjects.into_iter().map(|subject| (subject, None)).collect();
        Ok(Some(Box::new(Entry { audit: self, line, subjects, context: caller.audit_context.clone() })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_line_stay_together_when_threads_write_concurrently() {
        let (reader, writer) = std::io::pipe().unwrap();
        let text = std::thread::spawn(move || std::io::read_to_string(reader).unwrap());
        let audit = Audit::new(&Config::default());
        audit.pipe.set(writer.into()).unwrap();
        let line = Line { what: "x".repeat(TEXT_MAX + 1), ..Line::default() };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..200).for_each(|_| audit.write(&line, None)));
            }
        });
        drop(audit);
        let text = text.join().unwrap();
        assert_eq!(text.lines().count(), 1_600);
        assert!(text.lines().zip(["1/2", "2/2"].into_iter().cycle()).all(|(line, part)| line.contains(part)));
    }
}

//! The audit log (docs/audit.md): acts of operators, refusals, and reads and writes under some prefixes. Never a value, a header or a secret.
//!
//! Lines go into a pipe, and the supervisor writes the file. Equal acts and refusals are summed up, or one caller could fill the disk.

use crate::access::{Transport, Who};
use mareedb_api::{ApiError, ErrorCode};
use mareedb_config::Config;
use mareedb_ipc::world::wall_ms;
use nix::fcntl::{FcntlArg, fcntl};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// Kinds of lines that are summed up at once. Further refusals count as those of one caller.
const SUMS_MAX: usize = 256;
/// Characters of a text in a line, so that one write to the pipe takes all of it (PIPE_BUF).
const TEXT_MAX: usize = 600;

nix::ioctl_read_bad!(unread_bytes, nix::libc::FIONREAD, i32);

/// What a line is about.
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
struct Stamped<'a> {
    time: String,
    node: &'a str,
    #[serde(flatten)]
    line: &'a Line,
    #[serde(skip_serializing_if = "Option::is_none")]
    repeats: Option<u64>,
}

fn cut(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { '?' } else { c }).take(TEXT_MAX).collect()
}

impl Line {
    fn of(who: &Who, user: &str, call: &str) -> Line {
        Line {
            user: user.into(),
            by: who.by(),
            address: who.client.address,
            call: call.chars().take(200).collect(),
            ..Line::default()
        }
    }
}

/// This node's audit log.
pub struct Audit {
    node: String,
    is_strict: bool,
    /// Not set: lines go to the node's own log.
    pub(crate) pipe: OnceLock<OwnedFd>,
    /// Why the file is not written, as the supervisor has last said.
    pub(crate) problem: Mutex<Option<String>>,
    /// Lines that found no room.
    pub(crate) lost: AtomicU64,
    /// Lines that were written lately, each with how often it has come since.
    sums: Mutex<HashMap<Line, u64>>,
}

/// A request under way. Its lines are written when this is dropped: also when the client has gone.
pub(crate) struct Entry<'a> {
    audit: &'a Audit,
    line: Line,
    about: Vec<(Event, String)>,
}

impl Entry<'_> {
    /// Sets the outcome: a revision, or an error.
    pub(crate) fn end(&mut self, outcome: Result<u64, &ApiError>) {
        self.line.outcome = outcome.map_or_else(|error| error.code.as_str(), |_| "OK").into();
        self.line.revision = outcome.ok().filter(|revision| *revision > 0).map(|revision| revision.to_string());
    }

    /// Sets the outcome of an act, and what it was about.
    pub(crate) fn end_act(&mut self, outcome: &str, what: Option<&String>) {
        self.line.outcome = outcome.into();
        if let Some(what) = what {
            self.about = vec![(Event::Act, what.clone())];
        }
    }
}

impl Drop for Entry<'_> {
    fn drop(&mut self) {
        for (event, what) in self.about.drain(..) {
            let line = Line { event, what: cut(&what), ..self.line.clone() };
            match event {
                Event::Act => self.audit.sum(line.clone(), &line),
                _ => self.audit.write(&line, None),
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
            sums: Mutex::default(),
        }
    }

    fn write(&self, line: &Line, repeats: Option<u64>) {
        let stamped = Stamped { time: mareedb_api::time::show(wall_ms()), node: &self.node, line, repeats };
        let text = serde_json::to_string(&stamped).expect("it has strings and numbers");
        let Some(pipe) = self.pipe.get() else {
            return tracing::info!(target: "audit", "{text}");
        };
        if nix::unistd::write(pipe, (text + "\n").as_bytes()).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Writes a line, unless one of its `kind` was written lately.
    fn sum(&self, mut kind: Line, line: &Line) {
        let mut sums = self.sums.lock();
        if sums.len() >= SUMS_MAX && !sums.contains_key(&kind) {
            if kind.event == Event::Act {
                return self.write(line, None);
            }
            kind = Line {
                event: kind.event,
                outcome: kind.outcome,
                what: "of many other callers".into(),
                ..Line::default()
            };
        }
        match sums.get_mut(&kind) {
            Some(repeats) => *repeats += 1,
            None => {
                sums.insert(kind, 0);
                self.write(line, None);
            }
        }
    }

    /// Writes how often lines have come again.
    pub(crate) fn write_sums(&self) {
        for (kind, repeats) in std::mem::take(&mut *self.sums.lock()) {
            if repeats > 0 {
                self.write(&kind, Some(repeats));
            }
        }
    }

    pub(crate) fn refused(&self, who: &Who, user: &str, call: &str, error: &ApiError) {
        let line = Line { outcome: error.code.as_str().into(), what: cut(&error.message), ..Line::of(who, user, call) };
        self.sum(Line { by: String::new(), what: String::new(), ..line.clone() }, &line);
    }

    pub(crate) fn handshake_failed(&self, address: IpAddr, why: &str) {
        let kind =
            Line { address: Some(address), call: "handshake".into(), outcome: "REFUSED".into(), ..Line::default() };
        self.sum(kind.clone(), &Line { what: cut(why), ..kind });
    }

    /// A node, or who poses as one, is turned away.
    pub(crate) fn peer_refused(&self, address: IpAddr, why: &str) {
        let kind = Line { event: Event::Peer, address: Some(address), outcome: "REFUSED".into(), ..Line::default() };
        self.sum(kind.clone(), &Line { what: cut(why), ..kind });
    }

    /// Why a further line may not get into the file; `None`: it will.
    pub(crate) fn trouble(&self) -> Option<String> {
        let (pipe, mut unread) = (self.pipe.get()?, 0);
        // SAFETY: the call writes one number.
        let _ = unsafe { unread_bytes(pipe.as_raw_fd(), &raw mut unread) };
        // The other half is for requests that are under way.
        let is_full = fcntl(pipe, FcntlArg::F_GETPIPE_SZ).is_ok_and(|bytes| unread > bytes / 2);
        self.problem.lock().clone().or_else(|| is_full.then(|| "its disk does not keep up".into()))
    }

    /// Begins the lines of a request, one for each thing that it is `about`. `None`: there is none.
    ///
    /// # Errors
    /// They could not be written, and `audit.strict` is set.
    pub(crate) fn begin(
        &self,
        who: &Who,
        user: &str,
        call: &str,
        about: Vec<(Event, String)>,
    ) -> Result<Option<Box<Entry<'_>>>, ApiError> {
        if about.is_empty() {
            return Ok(None);
        }
        if self.is_strict
            && who.client.transport != Transport::Socket
            && let Some(why) = self.trouble()
        {
            let error = ApiError::new(
                ErrorCode::NotReady,
                format!("this node cannot write its audit log, and audit.strict is set: {why}"),
            );
            return Err(error.with_remedy("Ask another node. Nothing was done."));
        }
        let line = Line { outcome: ErrorCode::OutcomeUnknown.as_str().into(), ..Line::of(who, user, call) };
        Ok(Some(Box::new(Entry { audit: self, line, about })))
    }
}

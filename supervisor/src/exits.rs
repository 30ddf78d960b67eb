//! Classifies a daemon's exit into a cause for the restart policy and a record for operators.

use crate::restart_policy::{ExitCause, KillReason};
use crate::spawn::ExitStatus;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Cell, CorruptLink, ExitCode, Gauge, LastExit, Role, StatusPageReader};
use nix::libc;
use nix::sys::signal::Signal;

/// Maximum length of the reason in an exit record. The journal has the full text.
const REASON_BYTES_MAX: usize = 1200;

/// Derives the cause and the exit record from the exit status and the status page. `attached` indicates whether this
/// run wrote to the status page.
pub(crate) fn classify(
    role: Role,
    status: ExitStatus,
    killed: Option<KillReason>,
    attached: bool,
    status_page: &StatusPageReader,
) -> (ExitCause, LastExit) {
    // If the daemon never attached, the stored exit reason belongs to the previous run.
    let exit_reason: String = status_page.read(Cell::ExitReason).filter(|_| attached).unwrap_or_default();
    let cause = match status {
        _ if has_disk_fault(status_page) => ExitCause::NeedsOperator(ExitCode::DiskFault),
        ExitStatus::Code(code) => cause_of(role, code, attached, status_page),
        ExitStatus::Signal(_) => ExitCause::Crash,
    };
    let mut reason = describe(status, killed);
    if !exit_reason.is_empty() {
        reason.push_str(": ");
        reason.push_str(&exit_reason);
        // The record must fit in a cell of the status page.
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    }
    let (signal, code) = match status {
        ExitStatus::Signal(signal) => (Some(signal), None),
        ExitStatus::Code(code) => (None, Some(code)),
    };
    let exit = LastExit { at_unix_ms: wall_ms(), signal, code, reason };
    (cause, exit)
}

/// Returns whether the daemon has reported a disk fault. A daemon reports the fault immediately, because marking the
/// data directory can block on the failing disk and the daemon may be killed before it can exit (STO-FAULT).
fn has_disk_fault(status_page: &StatusPageReader) -> bool {
    status_page.get(Gauge::DiskFault) == 1
}

/// Returns the node's exit code, which is `decided` unless a disk failed. A daemon that has so far survived SIGKILL has
/// no exit to classify, but its status page shows the fault (STO-FAULT).
pub(crate) fn final_code<'a>(
    decided: ExitCode,
    mut status_pages: impl Iterator<Item = &'a StatusPageReader>,
) -> ExitCode {
    if status_pages.any(has_disk_fault) { ExitCode::DiskFault } else { decided }
}

fn cause_of(role: Role, code: i32, attached: bool, status_page: &StatusPageReader) -> ExitCause {
    match ExitCode::from_code(code) {
        // Without a heartbeat, the cell may belong to the previous run.
        Some(ExitCode::LinkCorrupt) if !attached => ExitCause::CorruptAttach,
        Some(ExitCode::LinkCorrupt) => status_page
            .read::<CorruptLink>(Cell::CorruptLink)
            .map_or(ExitCause::CorruptAttach, |report| blame(role, &report)),
        Some(code) if code.needs_operator() => ExitCause::NeedsOperator(code),
        _ => ExitCause::Crash,
    }
}

/// Returns the exit cause for a corrupt link. The daemon that wrote the invalid word is blamed, and the other end is
/// also restarted.
fn blame(role: Role, report: &CorruptLink) -> ExitCause {
    let ends = [report.link.from, report.link.to];
    // A daemon can report only its own links. Any other report is invalid and must not restart other daemons.
    if !ends.contains(&role) || ends.contains(&Role::Supervisor) {
        return ExitCause::Crash;
    }
    match (report.blame, ends) {
        // The ring header is corrupt. Both the writer and the extent of the corruption are unknown.
        (Role::Supervisor, _) => ExitCause::CorruptAttach,
        (blamed, [from, other]) if blamed == from => ExitCause::CorruptLink { blamed, other },
        (blamed, [other, to]) if blamed == to => ExitCause::CorruptLink { blamed, other },
        _ => ExitCause::Crash,
    }
}

fn describe(status: ExitStatus, killed: Option<KillReason>) -> String {
    let description = match status {
        ExitStatus::Signal(number) => match Signal::try_from(number) {
            Ok(signal) => format!("signal {number} ({})", signal.as_str()),
            Err(_) => format!("signal {number} (SIGRTMIN+{})", number - libc::SIGRTMIN()),
        },
        ExitStatus::Code(number) => match ExitCode::from_code(number) {
            Some(code) => format!("exit code {number} ({})", code.meaning()),
            None => format!("exit code {number}"),
        },
    };
    match killed {
        None => description,
        Some(reason) => format!("{description}, killed by the supervisor: {}", describe_kill(reason)),
    }
}

pub(crate) fn describe_kill(reason: KillReason) -> &'static str {
    match reason {
        KillReason::Hung => "no heartbeat within the timeout",
        KillReason::LinkReplaced => "one of its shared-memory links was replaced",
        KillReason::Escalation => "restarting all daemons",
        KillReason::StopTimeout => "it did not stop in time",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mareedb_ipc::wire::RandomId;
    use mareedb_ipc::{Channel, LinkId, NodeMemory, RingSizes, Topology};

    #[test]
    fn a_failed_disk_decides_the_nodes_exit_code() {
        let topology = Topology { shards: 1, readers: 1, workers: 0, sizes: RingSizes::uniform(1 << 16) };
        let memory = NodeMemory::create(topology, "{}", RandomId::generate()).unwrap();
        let status_pages = [Role::Gateway, Role::Supervisor].map(|role| memory.status_page_reader(role));
        let exit_code = |decided| final_code(decided, status_pages.iter());
        for decided in [ExitCode::Done, ExitCode::CrashLoop] {
            assert_eq!(exit_code(decided), decided);
        }
        memory.status_page().set(Gauge::DiskFault, 1);
        for decided in [ExitCode::Done, ExitCode::CrashLoop] {
            assert_eq!(exit_code(decided), ExitCode::DiskFault);
        }
    }

    #[test]
    fn the_writer_is_blamed_unless_the_header_is_corrupt() {
        let (from, to) = (Role::Consensus, Role::Storage);
        let blamed = |role, blame| {
            let link = LinkId { from, to, channel: Channel::Log(0) };
            let message = String::new();
            super::blame(role, &CorruptLink { link, blame, message })
        };
        let cause = |blamed, other| ExitCause::CorruptLink { blamed, other };
        assert_eq!(blamed(to, from), cause(from, to));
        assert_eq!(blamed(to, to), cause(to, from));
        assert_eq!(blamed(from, to), cause(to, from));
        assert_eq!(blamed(to, Role::Supervisor), ExitCause::CorruptAttach);
        for invalid in [blamed(Role::Gateway, from), blamed(Role::Gateway, Role::Supervisor), blamed(to, Role::Gateway)]
        {
            assert_eq!(invalid, ExitCause::Crash);
        }
    }
}

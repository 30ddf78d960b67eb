//! Receives the operator's requests to cut over.

use crate::failure::Failure;
use crate::output;
use futures::FutureExt;
use nix::sys::signal::{SigSet, Signal};
use std::sync::Arc;
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::Notify;

/// The line on standard input that requests the cut-over. A stray newline must not stop the writers.
const WORD: &str = "cutover";

/// The requests that arrive on standard input or as SIGUSR1.
pub(super) struct Requests {
    signal: unix::Signal,
    typed: Arc<Notify>,
}

impl Requests {
    pub(super) fn listen() -> Result<Requests, Failure> {
        let signal = unix::signal(SignalKind::user_defined1()).map_err(Failure::signals)?;
        let typed = Arc::new(Notify::new());
        let notify = typed.clone();
        std::thread::spawn(move || {
            // In a background job, reading the terminal then fails instead of stopping the import.
            let _ = SigSet::from_iter([Signal::SIGTTIN]).thread_block();
            for line in std::io::stdin().lines().map_while(Result::ok) {
                if line.trim() == WORD { notify.notify_one() } else { print_instructions() }
            }
        });
        Ok(Requests { signal, typed })
    }

    /// Waits for a request, which may have arrived earlier.
    pub(super) async fn next(&mut self) {
        tokio::select! {
            _ = self.signal.recv() => {}
            () = self.typed.notified() => {}
        }
    }

    /// Drops the requests that have arrived.
    pub(super) fn clear(&mut self) {
        while self.next().now_or_never().is_some() {}
    }
}

pub(super) fn print_instructions() {
    output::to_stderr(&format!(
        "To cut over, type {WORD} and press Enter, or run: kill -USR1 {}\n",
        std::process::id()
    ));
}

//! Progress reporting for long-running commands.

use crate::output;
use std::io::{IsTerminal, stderr};

/// A progress line that is updated in place on standard error, if that is a terminal.
pub struct Progress {
    is_shown: bool,
    is_there: bool,
}

impl Progress {
    /// Creates a progress line without printing anything.
    pub fn new() -> Progress {
        Progress { is_shown: stderr().is_terminal(), is_there: false }
    }

    /// Replaces the text of the progress line.
    pub fn show(&mut self, text: &str) {
        if self.is_shown {
            output::to_stderr(&format!("\r\x1b[K{text}"));
            self.is_there = !text.is_empty();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_there {
            output::to_stderr("\r\x1b[K");
        }
    }
}

//! Tells how far a long command is.

use crate::output;
use std::io::{IsTerminal, stderr};

/// A line on standard error that the next one replaces, if somebody looks.
pub struct Progress {
    is_shown: bool,
    is_there: bool,
}

impl Progress {
    /// Shows nothing yet.
    pub fn new() -> Progress {
        Progress { is_shown: stderr().is_terminal(), is_there: false }
    }

    /// Replaces the line.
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

//! Progress reporting for long-running commands.

use crate::output;
use std::io::{IsTerminal, stderr};

/// A progress line that is updated in place on standard error, if that is a terminal.
pub struct Progress {
    is_enabled: bool,
    is_visible: bool,
}

impl Progress {
    /// Creates a progress line without printing anything.
    pub fn new() -> Progress {
        Progress { is_enabled: stderr().is_terminal(), is_visible: false }
    }

    /// Replaces the text of the progress line.
    pub fn show(&mut self, text: &str) {
        if self.is_enabled {
            output::to_stderr(&format!("\r\x1b[K{text}"));
            self.is_visible = !text.is_empty();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_visible {
            output::to_stderr("\r\x1b[K");
        }
    }
}

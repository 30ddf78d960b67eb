//! Runs the external programs that benchmarks need.

use mareedb_testbed::process::spawn_child;
use std::process::{Child, Command, Stdio};

/// Runs a command to completion, and returns its standard output without the final newline.
///
/// # Errors
/// Returns an error with the program's message if it cannot be started or fails.
pub fn output_of(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output();
    let program = command.get_program().display();
    let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} failed: {}", String::from_utf8_lossy(&output.stderr).trim_end()));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// A child process that is killed when this is dropped.
pub struct Background(pub Child);

impl Background {
    /// Starts a command.
    pub fn start(command: Command) -> Result<Background, String> {
        let program = command.get_program().to_owned();
        spawn_child(command).map(Background).map_err(|error| format!("cannot run {}: {error}", program.display()))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

//! Runs an external program with a timeout.

use std::io::Read;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// Runs a program and returns up to `bytes_max` bytes of its standard output.
///
/// # Errors
/// Returns an error if the program cannot be started, fails, or exceeds `limit`, in which case it is killed.
pub fn output(program: &str, arguments: &[&str], bytes_max: u64, limit: Duration) -> Result<Vec<u8>, String> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|error| format!("{program}: {error}"))?;
    let (sender, read) = mpsc::channel();
    if let Some(pipe) = child.stdout.take() {
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            let result = pipe.take(bytes_max).read_to_end(&mut bytes);
            // The receiver is gone after a timeout.
            let _ = sender.send(result.map(|_| bytes));
        });
    }
    let read = read.recv_timeout(limit);
    if !matches!(&read, Ok(Ok(bytes)) if (bytes.len() as u64) < bytes_max) {
        // The program may still be writing, or may be hung.
        let _ = child.kill();
        let _ = child.wait();
        return match read {
            Ok(Ok(bytes)) => Ok(bytes),
            Ok(Err(error)) => Err(format!("{program}: {error}")),
            Err(_) => Err(format!("{program}: timed out after {limit:?}")),
        };
    }
    match (child.wait(), read) {
        (Ok(status), Ok(Ok(bytes))) if status.success() => Ok(bytes),
        (Ok(status), _) => Err(format!("{program}: {status}")),
        (Err(error), _) => Err(format!("{program}: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn output_stops_at_exit_timeout_or_size_limit() {
        let shell = |script, bytes_max, limit| output("sh", &["-c", script], bytes_max, limit);
        assert_eq!(shell("printf abc", 100, LONG), Ok(b"abc".to_vec()));
        assert_eq!(shell("exec yes", 4, LONG), Ok(b"y\ny\n".to_vec()));
        assert!(shell("exit 3", 100, LONG).unwrap_err().contains('3'));
        let started = Instant::now();
        let timed_out = shell("exec sleep 50", 100, Duration::from_millis(50));
        assert!(timed_out.unwrap_err().contains("timed out after 50ms"));
        assert!(started.elapsed() < Duration::from_secs(40));
        assert!(output("no-such-program", &[], 1, LONG).is_err());
    }
}

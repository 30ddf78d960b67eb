//! Tests the monitor on a pseudo-terminal: key handling, resizing, and restoring the terminal on every kind of exit.

use crate::fake::{Fake, Mode, cli};
use nix::libc;
use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::sys::termios::{Termios, tcgetattr};
use nix::unistd::Pid;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::Child;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

/// Maximum wait for expected output. Allows for busy machines.
const TIMEOUT: Duration = Duration::from_secs(30);

struct Terminal {
    /// The master side of the terminal. Bytes written here reach the monitor as key presses.
    keys: File,
    /// The slave side of the terminal, used by the monitor.
    side: OwnedFd,
    initial_termios: Termios,
    output: Receiver<Vec<u8>>,
    seen: String,
    child: Child,
}

impl Terminal {
    fn start(endpoint: &str, arguments: &[&str]) -> Terminal {
        let pair = openpty(&size(24, 80), None).unwrap();
        let initial_termios = tcgetattr(&pair.slave).unwrap();
        let side = || pair.slave.try_clone().unwrap();
        let child = cli(&[endpoint], &[&["cluster", "monitor"], arguments].concat())
            .env("TERM", "xterm")
            .stdin(side())
            .stdout(side())
            .stderr(side())
            .spawn()
            .unwrap();
        let keys = File::from(pair.master);
        let (sender, output) = channel();
        let mut reader = keys.try_clone().unwrap();
        std::thread::spawn(move || {
            let mut bytes = [0; 4_096];
            while let Ok(count) = reader.read(&mut bytes) {
                if sender.send(bytes[..count].to_vec()).is_err() {
                    return;
                }
            }
        });
        Terminal { keys, side: pair.slave, initial_termios, output, seen: String::new(), child }
    }

    /// Waits until `text` appears in the output received since the previous wait.
    fn await_text(&mut self, text: &str) {
        let started = Instant::now();
        while !self.seen.contains(text) {
            let left = TIMEOUT.saturating_sub(started.elapsed());
            match self.output.recv_timeout(left) {
                Ok(bytes) => self.seen.push_str(&String::from_utf8_lossy(&bytes)),
                Err(_) => panic!("'{text}' was not drawn: {:?}", self.seen),
            }
        }
        self.seen.clear();
    }

    fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).unwrap();
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).unwrap();
    }

    /// Waits for the monitor to exit with `code`, and checks that it restored the terminal.
    fn assert_exit(mut self, code: i32) {
        // The monitor leaves the alternate screen and shows the cursor.
        self.await_text("\u{1b}[?1049l");
        assert_eq!(self.child.wait().unwrap().code(), Some(code));
        assert_eq!(tcgetattr(&self.side).unwrap(), self.initial_termios);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The monitor has already exited unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn size(rows: u16, columns: u16) -> Winsize {
    Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 }
}

#[test]
fn monitor_handles_keys_and_resize() {
    let node = Fake::start(Mode::Normal);
    let mut terminal = Terminal::start(&node.endpoint, &[]);
    terminal.await_text("Works,");
    terminal.press("+");
    terminal.await_text("5");
    terminal.press("?");
    terminal.await_text("changes");
    terminal.press("x");
    terminal.await_text("Monitor");
    let larger = size(40, 120);
    // SAFETY: the ioctl only reads a `Winsize`, and `larger` is valid for the duration of the call.
    let set = unsafe { libc::ioctl(terminal.keys.as_raw_fd(), libc::TIOCSWINSZ, &raw const larger) };
    assert_eq!(set, 0);
    // The kernel sends no SIGWINCH, because this is not the monitor's controlling terminal.
    terminal.signal(Signal::SIGWINCH);
    // The last line has moved to line 40.
    terminal.await_text("\u{1b}[40;2H");
    terminal.press("q");
    terminal.assert_exit(0);
}

#[test]
fn monitor_restores_terminal_on_every_exit() {
    let node = Fake::start(Mode::Normal);
    let start = |arguments: &[&str]| {
        let mut terminal = Terminal::start(&node.endpoint, arguments);
        terminal.await_text("Works,");
        terminal
    };
    let mut terminal = start(&[]);
    terminal.press("\u{3}");
    terminal.assert_exit(130);
    for (signal, code) in [(Signal::SIGINT, 130), (Signal::SIGTERM, 143), (Signal::SIGHUP, 143)] {
        let terminal = start(&[]);
        terminal.signal(signal);
        terminal.assert_exit(code);
    }
}

#[test]
fn count_exits_with_code_of_last_refresh() {
    let node = Fake::start(Mode::Endless);
    let arguments = ["--count", "2", "--interval", "10ms"];
    Terminal::start(&node.endpoint, &arguments).assert_exit(0);
    Terminal::start("127.0.0.1:1", &arguments).assert_exit(2);
}

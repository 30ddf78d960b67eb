//! The interactive monitor. It restores the terminal however it exits.

use super::keys::{Action, Controls};
use super::sample::{Sample, sample};
use super::screen::{self, FrameInput};
use super::table::{self, WriteRate};
use crate::failure::{Exit, Failure};
use crate::output;
use crossterm::event::{self, Event};
use mareedb_client::Connection;
use ratatui::DefaultTerminal;
use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, SystemTime};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// A guard that restores the terminal on drop. If a panic aborts the process, ratatui's panic hook restores it instead.
struct Screen(DefaultTerminal);

impl Screen {
    fn acquire() -> Result<Screen, Failure> {
        match ratatui::try_init() {
            Ok(terminal) => Ok(Screen(terminal)),
            Err(error) => {
                ratatui::restore();
                Err(terminal_error(&error))
            }
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        ratatui::restore();
    }
}

fn terminal_error(error: &std::io::Error) -> Failure {
    Failure::Local(format!("cannot use the terminal: {error}\n       Use maree-db-cli cluster status instead."))
}

type PendingSample<'a> = Pin<Box<dyn Future<Output = Result<Sample, Failure>> + 'a>>;

/// Runs the interactive monitor until `q`, a signal, or `count` refreshes (0 means no limit). Leaves the last table or
/// error on the terminal.
pub async fn run(connection: &Connection, interval: Duration, count: u64, writes: WriteRate) -> Result<Exit, Failure> {
    let mut controls = Controls::new(interval);
    let mut last = None;
    let exit = {
        let mut screen = Screen::acquire()?;
        event_loop(&mut screen.0, connection, &mut controls, count, writes, &mut last).await?
    };
    let (text, last_exit) = match &last {
        Some(Ok(sample)) => (table::draw(&sample.status, controls.interval, sample.rate.as_ref()), Exit::Success),
        Some(Err(failure)) => (failure.text(), failure.exit()),
        None => (String::new(), Exit::Success),
    };
    output::bytes(text.as_bytes())?;
    Ok(exit.unwrap_or(last_exit))
}

/// Runs the event loop. Returns an exit code if a signal or Ctrl-C stopped it, and `None` otherwise.
async fn event_loop(
    terminal: &mut DefaultTerminal,
    connection: &Connection,
    controls: &mut Controls,
    count: u64,
    mut writes: WriteRate,
    last: &mut Option<Result<Sample, Failure>>,
) -> Result<Option<Exit>, Failure> {
    let listen = |kind| signal(kind).map_err(|error| terminal_error(&error));
    let mut interrupted = listen(SignalKind::interrupt())?;
    let mut terminated = listen(SignalKind::terminate())?;
    let mut hung_up = listen(SignalKind::hangup())?;
    let mut events = events();

    let mut refreshes = 0;
    let mut pending: Option<PendingSample<'_>> = Some(Box::pin(sample(connection, controls.view)));
    let mut next = Instant::now() + controls.interval;
    let has_colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    loop {
        let mut rows = 0;
        let input = FrameInput { sample: last.as_ref(), controls, has_colours, now_unix_ms: now_unix_ms() };
        terminal.draw(|frame| rows = screen::draw(frame, &input)).map_err(|error| terminal_error(&error))?;
        controls.clamp_row(rows);
        let action = tokio::select! {
            event = events.recv() => match event {
                Some(Event::Key(key)) => controls.press(key),
                // Redraw, because the terminal may have been resized.
                Some(_) => Action::Draw,
                // The terminal's input is closed.
                None => return Ok(None),
            },
            result = async { match &mut pending {
                Some(pending) => pending.await,
                None => std::future::pending().await,
            } } => {
                pending = None;
                *last = Some(result.map(|mut sample| {
                    sample.rate = writes.rate(&sample.status);
                    sample
                }));
                refreshes += 1;
                if refreshes == count {
                    return Ok(None);
                }
                next = next.max(Instant::now());
                Action::Draw
            }
            () = sleep_until(next), if pending.is_none() && !controls.paused => Action::Refresh,
            _ = interrupted.recv() => Action::Interrupt,
            _ = terminated.recv() => return Ok(Some(Exit::Terminated)),
            _ = hung_up.recv() => return Ok(Some(Exit::Terminated)),
        };
        match action {
            Action::Draw => {}
            Action::Refresh => {
                pending = Some(Box::pin(sample(connection, controls.view)));
                next = Instant::now() + controls.interval;
            }
            Action::Quit => return Ok(None),
            Action::Interrupt => return Ok(Some(Exit::Interrupted)),
        }
    }
}

/// Returns a channel of terminal events. The thread that reads them is never joined.
fn events() -> mpsc::UnboundedReceiver<Event> {
    let (sender, receiver) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.send(event).is_err() {
                return;
            }
        }
    });
    receiver
}

fn now_unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    now.map_or(0, |now| u64::try_from(now.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nix::pty::{Winsize, openpty};
    use nix::sys::termios::tcgetattr;
    use std::fs::File;
    use std::io::Read;
    use std::process::Command;

    /// Environment variable that marks the child process, which panics.
    const PANICS: &str = "MAREEDB_TEST_PANICS";

    #[test]
    fn a_panic_leaves_the_terminal_as_it_was() {
        if std::env::var_os(PANICS).is_some() {
            let _screen = Screen::acquire().unwrap();
            let panicked = std::panic::catch_unwind(|| panic!("on purpose"));
            assert!(panicked.is_err());
            // Exit without running destructors, as an aborting panic does.
            std::process::exit(7);
        }
        let size = Winsize { ws_row: 24, ws_col: 80, ws_xpixel: 0, ws_ypixel: 0 };
        let pair = openpty(&size, None).unwrap();
        let before = tcgetattr(&pair.slave).unwrap();
        let side = || pair.slave.try_clone().unwrap();
        let name = "monitor::session::tests::a_panic_leaves_the_terminal_as_it_was";
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--nocapture"])
            .env(PANICS, "1")
            .env("TERM", "xterm")
            .stdin(side())
            .stdout(side())
            .stderr(side())
            .spawn()
            .unwrap();
        let mut output = File::from(pair.master);
        let reader = std::thread::spawn(move || {
            let mut seen = Vec::new();
            // The read fails once the other side of the pseudo-terminal is closed.
            let _ = output.read_to_end(&mut seen);
            String::from_utf8_lossy(&seen).into_owned()
        });
        assert_eq!(child.wait().unwrap().code(), Some(7));
        assert_eq!(tcgetattr(&pair.slave).unwrap(), before);
        drop(pair.slave);
        let seen = reader.join().unwrap();
        let left = seen.find("\u{1b}[?1049l").unwrap();
        let message = seen.find("on purpose").unwrap();
        assert!(left < message, "the panic message should be on the main screen: {seen:?}");
    }
}

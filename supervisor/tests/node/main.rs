//! A node whose daemons are controlled by tests, so that the supervisor is tested with real processes.
//!
//! Started without an inheritance it is the supervisor: its arguments are the file with the configuration (JSON) and limits of
//! the restart policy as `name=value`. Started by a supervisor it is a test daemon: it reports what happens to it in datagrams to
//! `events` in the directory MAREEDB_TEST_DIR, runs the commands in `<role>.script` at its start, and takes more from the socket
//! `<role>` there.

use mareedb_config::Config;
use mareedb_ipc::{Cell, CorruptLink, ExitCode, Gauge, Inheritance, Lane, Role};
use mareedb_supervisor::Options;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use std::io::Write;
use std::net::TcpListener;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

fn main() -> std::process::ExitCode {
    if Inheritance::present() { Daemon::attach().run() } else { supervise().into() }
}

fn supervise() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    let path = arguments.next().expect("the configuration");
    let text = std::fs::read_to_string(path).expect("the configuration");
    let config: Config = serde_json::from_str(&text).expect("the configuration");
    let mut options = Options { reload: Some(Box::new(|| Ok("debug".to_owned()))), ..Options::default() };
    for argument in arguments {
        let (name, value) = argument.split_once('=').expect("name=value");
        let value: u64 = value.parse().expect("a number");
        match name {
            "budget" => options.policy.budget = usize::try_from(value).expect("small"),
            "backoff_min_ms" => options.policy.backoff_min_ms = value,
            "backoff_max_ms" => options.policy.backoff_max_ms = value,
            "wait_limit_ms" => options.wait_limit_ms = value,
            other => panic!("no option {other}"),
        }
    }
    mareedb_supervisor::run(config, options)
}

struct Daemon {
    inheritance: Inheritance,
    role: Role,
    dir: PathBuf,
    events: UnixDatagram,
    listener: Option<TcpListener>,
    /// Whether it sends heartbeats and accepts connections.
    beats: bool,
    /// Whether SIGTERM ends it.
    stops_at_sigterm: bool,
    /// Its exit code after SIGTERM.
    stops_with: u8,
}

impl Daemon {
    /// Signals that it reports.
    fn signals() -> SigSet {
        [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGUSR1].into_iter().collect()
    }

    fn attach() -> Daemon {
        // Before it reports its start: a test may have it stopped at once.
        Daemon::signals().thread_block().expect("blocked");
        let mut inheritance = Inheritance::from_env().expect("started by the supervisor");
        let role = inheritance.role();
        let board = inheritance.board();
        board.set(Gauge::Ready, 0);
        board.put(Cell::ExitReason, &String::new());
        let dir = PathBuf::from(std::env::var_os("MAREEDB_TEST_DIR").expect("set by the test"));
        let events = UnixDatagram::unbound().expect("a socket");
        events.connect(dir.join("events")).expect("the test listens");
        // The generation shows whether links were replaced.
        let generation = match role {
            Role::Storage => inheritance.receiver(Role::Consensus, Lane::Log(0)).generation(),
            Role::Consensus => inheritance.sender(Role::Storage, Lane::Log(0)).generation(),
            _ => inheritance.sender(Role::Consensus, Lane::Client).generation(),
        };
        inheritance.ring_all_bells();
        let listener = inheritance.listeners().map(|listeners| TcpListener::from(listeners.rest));
        let port = listener.as_ref().map_or(0, |l| l.local_addr().expect("bound").port());
        let daemon = Daemon {
            inheritance,
            role,
            dir,
            events,
            listener,
            beats: true,
            stops_at_sigterm: true,
            stops_with: ExitCode::Done.code(),
        };
        let foreign = std::env::var_os("NOTIFY_SOCKET").is_some();
        let pid = std::process::id();
        daemon.report(&format!("start {role} {pid} {generation} {port} notify={foreign}"));
        daemon
    }

    fn report(&self, event: &str) {
        // Fails if the test is gone already.
        let _ = self.events.send(event.as_bytes());
    }

    fn run(mut self) -> std::process::ExitCode {
        let mask = Daemon::signals();
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        let signals = SignalFd::with_flags(&mask, flags).expect("a signalfd");
        let path = self.dir.join(self.role.name());
        // Left by the previous run.
        let _ = std::fs::remove_file(&path);
        let commands = UnixDatagram::bind(&path).expect("bound");
        commands.set_nonblocking(true).expect("nonblocking");
        let script = self.dir.join(format!("{}.script", self.role));
        let script = std::fs::read_to_string(script).unwrap_or_else(|_| "serve".to_owned());
        for line in script.lines() {
            self.run_command(line);
        }
        loop {
            if self.beats {
                self.inheritance.board().beat();
            }
            self.sleep(&commands, &signals);
            while let Ok(Some(info)) = signals.read_signal() {
                let number = i32::try_from(info.ssi_signo).expect("a small number");
                let signal = Signal::try_from(number).expect("one of the mask");
                let what = match signal {
                    Signal::SIGHUP => "hup",
                    Signal::SIGUSR1 => "handover",
                    _ => "term",
                };
                self.report(&format!("{what} {} {}", self.role, std::process::id()));
                match signal {
                    Signal::SIGUSR1 => self.inheritance.board().set(Gauge::Ready, 0),
                    Signal::SIGTERM if self.stops_at_sigterm => return self.stops_with.into(),
                    _ => {}
                }
            }
            let mut buffer = [0u8; 256];
            while let Ok(length) = commands.recv(&mut buffer) {
                let command = String::from_utf8_lossy(&buffer[..length]).into_owned();
                self.run_command(&command);
            }
            if let Some(listener) = self.listener.as_ref().filter(|_| self.beats) {
                while let Ok((mut stream, _)) = listener.accept() {
                    let _ = writeln!(stream, "{}", std::process::id());
                }
            }
        }
    }

    fn sleep(&self, commands: &UnixDatagram, signals: &SignalFd) {
        let mut fds =
            vec![PollFd::new(commands.as_fd(), PollFlags::POLLIN), PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        if let Some(listener) = self.listener.as_ref().filter(|_| self.beats) {
            fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        }
        let _ = poll(&mut fds, PollTimeout::from(20u8));
    }

    fn run_command(&mut self, command: &str) {
        let (verb, argument) = command.split_once(' ').unwrap_or((command, ""));
        let board = self.inheritance.board();
        match verb {
            "serve" => board.set(Gauge::Ready, 1),
            "wait" => {}
            "hang" => self.beats = false,
            "ignore-sigterm" => self.stops_at_sigterm = false,
            "stop-with" => self.stops_with = argument.parse().expect("a code"),
            "fault" => {
                // Now storaged would mark the data directory, which may take long.
                board.set(Gauge::DiskFault, 1);
                self.report("fault");
            }
            "exit" => {
                let code: i32 = argument.parse().expect("a code");
                board.put(Cell::ExitReason, &format!("asked to exit {code}"));
                board.beat();
                std::process::exit(code);
            }
            "corrupt" => {
                // As if the other end had written the bad word.
                let link = mareedb_ipc::LinkId { from: Role::Consensus, to: Role::Storage, lane: Lane::Log(0) };
                let report = CorruptLink { link, blame: Role::Consensus, what: "a test".to_owned() };
                board.put(Cell::CorruptLink, &report);
                std::process::exit(ExitCode::LinkCorrupt.code().into());
            }
            "ready" => {
                let node = self.inheritance.peer_board(Role::Supervisor);
                self.report(&format!("ready {}", node.get(Gauge::Ready)));
            }
            "status" => {
                let node = self.inheritance.peer_board(Role::Supervisor);
                for role in Role::DAEMONS {
                    let status: Option<mareedb_ipc::DaemonStatus> = node.read(Cell::Daemon(role));
                    let json = serde_json::to_string(&status).expect("plain data");
                    self.report(&format!("status {role} {json}"));
                }
            }
            other => panic!("no command {other}"),
        }
    }
}

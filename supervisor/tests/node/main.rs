//! A node with scriptable daemons, for testing the supervisor with real processes.
//!
//! When started directly, this program runs as the supervisor. Its arguments are a JSON configuration file and restart
//! policy limits as `name=value`.
//!
//! When started by a supervisor, it runs as a test daemon that uses the directory MAREEDB_TEST_DIR. It reports events
//! as datagrams to the `events` socket, runs the commands in `<role>.script` at startup, and receives further commands
//! on the `<role>` socket.

use mareedb_config::Config;
use mareedb_ipc::{Cell, Channel, CorruptLink, ExitCode, Gauge, Inheritance, Role};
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
    let path = arguments.next().expect("the first argument should be the configuration file");
    let text = std::fs::read_to_string(path).expect("the configuration should be readable");
    let config: Config = serde_json::from_str(&text).expect("the configuration should be valid");
    let mut options = Options { reload: Some(Box::new(|| Ok("debug".to_owned()))), ..Options::default() };
    for argument in arguments {
        let (name, value) = argument.split_once('=').expect("name=value");
        let value: u64 = value.parse().expect("the option value should be a number");
        match name {
            "budget" => options.policy.budget = usize::try_from(value).expect("the budget should fit in a usize"),
            "backoff_min_ms" => options.policy.backoff_min_ms = value,
            "backoff_max_ms" => options.policy.backoff_max_ms = value,
            "wait_limit_ms" => options.wait_limit_ms = value,
            other => panic!("unknown option {other}"),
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
    /// Whether the daemon sends heartbeats and accepts connections.
    beats: bool,
    /// Whether the daemon exits on SIGTERM.
    stops_at_sigterm: bool,
    /// The exit code to use on SIGTERM.
    stops_with: u8,
}

impl Daemon {
    /// Returns the signals that the daemon reports to the test.
    fn signals() -> SigSet {
        [Signal::SIGTERM, Signal::SIGHUP, Signal::SIGUSR1].into_iter().collect()
    }

    fn attach() -> Daemon {
        // Block the signals before reporting the start, because the test may stop the daemon immediately.
        Daemon::signals().thread_block().expect("failed to block signals");
        let mut inheritance = Inheritance::from_env().expect("the daemon should be started by the supervisor");
        let role = inheritance.role();
        let status_page = inheritance.status_page();
        status_page.set(Gauge::Ready, 0);
        status_page.put(Cell::ExitReason, &String::new());
        let dir = PathBuf::from(std::env::var_os("MAREEDB_TEST_DIR").expect("the test should set MAREEDB_TEST_DIR"));
        let events = UnixDatagram::unbound().expect("failed to create a socket");
        events.connect(dir.join("events")).expect("the test should be listening");
        // The generation shows whether links were replaced.
        let generation = match role {
            Role::Storage => inheritance.receiver(Role::Consensus, Channel::Log(0)).generation(),
            Role::Consensus => inheritance.sender(Role::Storage, Channel::Log(0)).generation(),
            _ => inheritance.sender(Role::Consensus, Channel::Client).generation(),
        };
        inheritance.ring_all_doorbells();
        let listener = inheritance.listeners().map(|listeners| TcpListener::from(listeners.rest));
        let port = listener.as_ref().map_or(0, |l| l.local_addr().expect("the socket should be bound").port());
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
        // The send fails if the test has already exited.
        let _ = self.events.send(event.as_bytes());
    }

    fn run(mut self) -> std::process::ExitCode {
        let mask = Daemon::signals();
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        let signals = SignalFd::with_flags(&mask, flags).expect("failed to create a signalfd");
        let path = self.dir.join(self.role.name());
        // Remove the socket left by the previous run.
        let _ = std::fs::remove_file(&path);
        let commands = UnixDatagram::bind(&path).expect("the socket should be bound");
        commands.set_nonblocking(true).expect("failed to make the socket non-blocking");
        let script = self.dir.join(format!("{}.script", self.role));
        let script = std::fs::read_to_string(script).unwrap_or_else(|_| "serve".to_owned());
        for line in script.lines() {
            self.run_command(line);
        }
        loop {
            if self.beats {
                self.inheritance.status_page().heartbeat();
            }
            self.sleep(&commands, &signals);
            while let Ok(Some(info)) = signals.read_signal() {
                let number = i32::try_from(info.ssi_signo).expect("the signal number should fit in an i32");
                let signal = Signal::try_from(number).expect("the signal should be in the mask");
                let event = match signal {
                    Signal::SIGHUP => "hup",
                    Signal::SIGUSR1 => "handover",
                    _ => "term",
                };
                self.report(&format!("{event} {} {}", self.role, std::process::id()));
                match signal {
                    Signal::SIGUSR1 => self.inheritance.status_page().set(Gauge::Ready, 0),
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
        let status_page = self.inheritance.status_page();
        match verb {
            "serve" => status_page.set(Gauge::Ready, 1),
            "wait" => {}
            "hang" => self.beats = false,
            "spin" => loop {
                std::hint::spin_loop();
            },
            "ignore-sigterm" => self.stops_at_sigterm = false,
            "stop-with" => self.stops_with = argument.parse().expect("the argument should be an exit code"),
            "fault" => {
                // At this point, the real storaged would mark the data directory, which can be slow.
                status_page.set(Gauge::DiskFault, 1);
                self.report("fault");
            }
            "exit" => {
                let code: i32 = argument.parse().expect("the argument should be an exit code");
                status_page.put(Cell::ExitReason, &format!("asked to exit {code}"));
                status_page.heartbeat();
                std::process::exit(code);
            }
            "corrupt" => {
                // Pretend that the other end wrote an invalid word.
                let link = mareedb_ipc::LinkId { from: Role::Consensus, to: Role::Storage, channel: Channel::Log(0) };
                let report = CorruptLink { link, blame: Role::Consensus, message: "a test".to_owned() };
                status_page.put(Cell::CorruptLink, &report);
                std::process::exit(ExitCode::LinkCorrupt.code().into());
            }
            "ready" => {
                let node = self.inheritance.peer_status_page(Role::Supervisor);
                self.report(&format!("ready {}", node.get(Gauge::Ready)));
            }
            "status" => {
                let node = self.inheritance.peer_status_page(Role::Supervisor);
                for role in Role::DAEMONS {
                    let status: Option<mareedb_ipc::DaemonStatus> = node.read(Cell::Daemon(role));
                    let json = serde_json::to_string(&status).expect("the status should serialize");
                    self.report(&format!("status {role} {json}"));
                }
            }
            other => panic!("unknown command {other}"),
        }
    }
}

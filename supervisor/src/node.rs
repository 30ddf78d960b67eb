//! The supervisor's main loop, a single epoll loop that never blocks on a child.
//!
//! The loop monitors signals, a timer and each daemon's pidfd, converts them into [`Event`]s, and performs the
//! [`Action`]s that the restart policy returns. It owns everything that must outlive a daemon: rings, status pages,
//! sockets and the lock.

use crate::admin_socket::AdminSocket;
use crate::exits::{classify, describe_kill, final_code};
use crate::lock::DirLock;
use crate::log_level::{LEVEL_FD, SharedLevel};
use crate::notify::Notifier;
use crate::restart_policy::{Action, Event, Limits, Liveness, Millis, START_ORDER, State, decide, index_of};
use crate::sandbox::Sandboxes;
use crate::signals::{Request, Signals};
use crate::slot::Slot;
use crate::sockets::Sockets;
use crate::spawn::{Executable, ExitStatus, Process, spawn};
use crate::start_error::error_text;
use crate::{Options, Reload};
use mareedb_ipc::file_broker::ADMIN_FD;
use mareedb_ipc::wire::RandomId;
use mareedb_ipc::world::wall_ms;
use mareedb_ipc::{Cell, ExitCode, ExtraFds, Gauge, NodeMemory, NodeStatus, Role, SandboxStatus, StatusPageWriter};
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use nix::sys::signal::Signal;
use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::sys::wait::{Id, WaitPidFlag, waitid, waitpid};
use nix::unistd::Pid;
use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

const TOKEN_SIGNALS: u64 = 100;
const TOKEN_TICK: u64 = 101;
/// Number of ticks between status updates that refresh ages and sizes. Statuses are also published on every change.
const TICKS_PER_STATUS: u64 = 5;
/// Number of ticks between samples of the daemons' memory and CPU usage.
const TICKS_PER_MEASURE: u64 = 20;

/// Resources that the supervisor owns for the lifetime of the node.
pub(crate) struct Resources {
    /// Declared before `lock`, so that the socket file is removed while the lock is still held.
    pub admin_socket: Option<AdminSocket>,
    pub for_gateway: Vec<(&'static str, OwnedFd)>,
    pub is_encrypted: bool,
    pub lock: DirLock,
    pub sockets: Sockets,
    pub memory: NodeMemory,
    pub signals: Signals,
    pub notifier: Notifier,
    pub level: SharedLevel,
    pub executable: Executable,
    pub start: RandomId,
    /// The reason why io_uring is not used, if the node fell back to threads automatically.
    pub without_io_uring: Option<String>,
    /// The sandbox settings, or `None` if sandboxing is disabled.
    pub sandboxes: Option<Sandboxes>,
    pub sandbox: SandboxStatus,
}

pub(crate) struct Node {
    resources: Resources,
    status_page: StatusPageWriter,
    slots: [Slot; 3],
    state: State,
    /// Pairs of daemons whose links must be replaced before either of them starts.
    links_to_renew: Vec<(Role, Role)>,
    limits: Limits,
    reload: Option<Reload>,
    epoll: Epoll,
    tick: TimerFd,
    ticks: u64,
    started_at: Instant,
    last_watchdog: Option<Instant>,
    /// Whether the node serves clients, as last logged.
    is_serving: bool,
    has_served: bool,
    finished: Option<ExitCode>,
}

impl Node {
    pub fn new(resources: Resources, hang_limit_ms: Millis, options: Options) -> io::Result<Node> {
        let epoll = Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?;
        let tick = TimerFd::new(ClockId::CLOCK_MONOTONIC, TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK)?;
        let interval = TimeSpec::from_duration(Duration::from_millis(options.tick_ms));
        tick.set(Expiration::Interval(interval), TimerSetTimeFlags::empty())?;
        epoll.add(&resources.signals, EpollEvent::new(EpollFlags::EPOLLIN, TOKEN_SIGNALS))?;
        epoll.add(&tick, EpollEvent::new(EpollFlags::EPOLLIN, TOKEN_TICK))?;
        let status_page = resources.memory.status_page();
        status_page.put(
            Cell::Node,
            &NodeStatus {
                start: resources.start,
                pid: std::process::id(),
                started_unix_ms: wall_ms(),
                version: options.version.clone(),
                without_io_uring: resources.without_io_uring.clone(),
                sandbox: resources.sandbox,
                is_encrypted: resources.is_encrypted,
            },
        );
        let slots = START_ORDER.map(|role| Slot::new(role, resources.memory.status_page_reader(role)));
        Ok(Node {
            status_page,
            slots,
            state: State::new(options.policy),
            links_to_renew: Vec::new(),
            limits: Limits {
                tick_ms: options.tick_ms,
                serving_ms: hang_limit_ms,
                starting_ms: options.start_limit_ms.max(hang_limit_ms),
            },
            reload: options.reload,
            epoll,
            tick,
            ticks: 0,
            started_at: Instant::now(),
            last_watchdog: None,
            is_serving: false,
            has_served: false,
            finished: None,
            resources,
        })
    }

    /// Runs until the node shuts down. An error means that one of the supervisor's own system calls failed. The
    /// supervisor must then exit, which also kills its daemons.
    pub fn run(&mut self) -> io::Result<ExitCode> {
        self.handle(Event::Tick);
        self.publish();
        let mut events = [EpollEvent::empty(); 8];
        loop {
            if let Some(code) = self.finished {
                return Ok(code);
            }
            let count = match self.epoll.wait(&mut events, self.timeout()) {
                Ok(count) => count,
                Err(nix::errno::Errno::EINTR) => 0,
                Err(errno) => return Err(errno.into()),
            };
            let mut ticked = false;
            for event in &events[..count] {
                match event.data() {
                    TOKEN_SIGNALS => self.handle_signals(),
                    TOKEN_TICK => ticked = true,
                    index => self.reap(usize::try_from(index).map_err(io::Error::other)?)?,
                }
            }
            // Handle the tick after the exits, so that a daemon that has exited is not mistaken for a hung one.
            if ticked {
                self.tick();
            }
            if self.state.wake_at().is_some_and(|at| at <= self.now()) {
                self.handle(Event::Tick);
            }
        }
    }

    fn now(&self) -> Millis {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn timeout(&self) -> EpollTimeout {
        match self.state.wake_at() {
            None => EpollTimeout::NONE,
            // Add one millisecond, because rounding down could wake the loop slightly early.
            Some(at) => {
                let ms = at.saturating_sub(self.now()).saturating_add(1).min(1000);
                EpollTimeout::try_from(Duration::from_millis(ms)).unwrap_or(EpollTimeout::ZERO)
            }
        }
    }

    /// Passes an event to the policy, performs the resulting actions, and handles any events that they cause.
    fn handle(&mut self, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let was_shutting_down = self.state.is_shutting_down();
            let (state, actions) = decide(self.state.clone(), event, self.now());
            self.state = state;
            if self.state.is_shutting_down() && !was_shutting_down {
                self.resources.notifier.stopping();
            }
            for action in actions {
                events.extend(self.perform(action));
            }
        }
    }

    fn perform(&mut self, action: Action) -> Option<Event> {
        match action {
            Action::Spawn(role) => return self.spawn(role),
            Action::Kill(role, kill_reason) => {
                let slot = &mut self.slots[index_of(role)];
                if let Some(process) = &slot.process {
                    let pid = process.pid();
                    let reason = describe_kill(kill_reason);
                    tracing::warn!(child = %role, child_pid = pid, "killing {role}: {reason}");
                    slot.killed = Some(kill_reason);
                    process.signal(Signal::SIGKILL);
                }
            }
            Action::HandOver(role) => {
                // The policy signals only a serving daemon, which already handles SIGUSR1. The daemon acknowledges by
                // clearing `Ready`.
                if let Some(process) = &self.slots[index_of(role)].process {
                    tracing::info!(child = %role, "stopping: waiting for {role} to hand over its work");
                    process.signal(Signal::SIGUSR1);
                }
            }
            Action::Terminate(role) => {
                if let Some(process) = &self.slots[index_of(role)].process {
                    tracing::info!(child = %role, child_pid = process.pid(), "stopping {role}");
                    process.signal(Signal::SIGTERM);
                }
            }
            Action::RenewLinks(a, b) => {
                tracing::warn!("replacing the shared-memory links between {a} and {b}");
                self.links_to_renew.push((a, b));
            }
            Action::Escalate(role) => {
                tracing::error!(
                    child = %role,
                    "{role} crashed too often: restarting all daemons with new shared-memory links"
                );
            }
            Action::Finish(code) => {
                let code = final_code(code, self.slots.iter().map(|slot| &slot.status_page));
                let number = code.code();
                let meaning = code.meaning();
                if code == ExitCode::Done {
                    tracing::info!("stopped");
                } else {
                    tracing::error!(
                        code = number,
                        "the node is exiting after a failure: {meaning}. See docs/exit-codes.md"
                    );
                }
                self.finished = Some(code);
            }
        }
        self.publish();
        None
    }

    /// Starts a daemon. If descriptors, memory or processes are temporarily exhausted, returns an event that makes the
    /// policy retry.
    fn spawn(&mut self, role: Role) -> Option<Event> {
        let started = self.renew_links(role).and_then(|()| self.start(role));
        let slot = &mut self.slots[index_of(role)];
        let Err(error) = started else {
            let (pid, restarts) = (slot.process.as_ref().map(Process::pid), slot.restarts());
            tracing::info!(child = %role, child_pid = pid, restarts, "started {role}");
            self.publish();
            return None;
        };
        let reason = error_text(&error);
        if slot.start_error.as_ref() != Some(&reason) {
            tracing::error!(
                child = %role,
                "cannot start {role}: {reason}. The supervisor keeps retrying, and the other daemons keep running. \
                 What to do: free up file descriptors, memory or processes, or raise the service's limits"
            );
            slot.start_error = Some(reason);
        }
        Some(Event::SpawnFailed(role))
    }

    /// Replaces those links of `role` that are scheduled for renewal. Both ends of each link are down at this point.
    fn renew_links(&mut self, role: Role) -> io::Result<()> {
        let concerns = |(a, b): &(Role, Role)| [*a, *b].contains(&role);
        while let Some(at) = self.links_to_renew.iter().position(concerns) {
            let (a, b) = self.links_to_renew[at];
            self.resources.memory.renew_links(a, b)?;
            self.links_to_renew.swap_remove(at);
        }
        Ok(())
    }

    fn start(&mut self, role: Role) -> io::Result<()> {
        let mut extras = ExtraFds::default();
        let mut named = vec![(LEVEL_FD, self.resources.level.fd())];
        match role {
            Role::Gateway => {
                extras.rest = Some(self.resources.sockets.rest());
                extras.grpc = Some(self.resources.sockets.grpc());
                extras.etcd = self.resources.sockets.etcd();
                let (socket, others) = (&self.resources.admin_socket, &self.resources.for_gateway);
                named.extend(socket.iter().map(|socket| (ADMIN_FD, socket.fd())));
                named.extend(others.iter().map(|(name, fd)| (*name, fd.as_raw_fd())));
            }
            Role::Storage => extras.lock = Some(self.resources.lock.fd()),
            _ => {}
        }
        let plan = self.resources.memory.plan(role, &extras);
        let index = index_of(role);
        self.slots[index].starting();

        let Resources { executable, memory, sandboxes, .. } = &self.resources;
        let process = spawn(executable, role, plan, memory.topology(), &named, sandboxes.as_ref())?;
        let exit_event = EpollEvent::new(EpollFlags::EPOLLIN, index as u64);
        if let Err(errno) = self.epoll.add(&process, exit_event) {
            process.kill_and_reap();
            return Err(errno.into());
        }
        self.slots[index].started(process);
        Ok(())
    }

    fn reap(&mut self, index: usize) -> io::Result<()> {
        let slot = &mut self.slots[index];
        let Some(process) = &slot.process else {
            return Ok(());
        };
        let Some(status) = process.reap()? else {
            return Ok(());
        };
        let (role, pid) = (slot.role, process.pid());
        // Every daemon sends a heartbeat as soon as it attaches. Without one, the status page still describes the
        // previous run.
        let attached = slot.heartbeats.has_heartbeat(slot.status_page.heartbeats());
        let (cause, exit) = classify(role, status, slot.killed, attached, &slot.status_page);
        // SIGTERM may arrive before the daemon is ready to handle it.
        let stopped = [ExitStatus::Code(0), ExitStatus::Signal(Signal::SIGTERM as i32)];
        let expected = self.state.is_shutting_down() && stopped.contains(&status);
        if expected {
            tracing::info!(child = %role, child_pid = pid, "{role} stopped");
        } else {
            tracing::error!(child = %role, child_pid = pid, "{role} ended: {}", exit.reason);
        }
        slot.exited(exit);
        // RING-8: The process has been reaped, so a successor may attach to its rings.
        self.handle(Event::Exited(role, cause));
        self.publish();
        self.report_state();
        Ok(())
    }

    /// Reaps orphaned processes, which the supervisor adopts when it runs as PID 1 in a container.
    fn reap_orphans(&self) {
        let is_daemon = |pid: Pid| {
            let mut processes = self.slots.iter().filter_map(|slot| slot.process.as_ref());
            processes.any(|process| i32::try_from(process.pid()) == Ok(pid.as_raw()))
        };
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        // Leave daemons to `reap`. Orphans that are queued behind a daemon are reaped on a later call.
        while let Ok(status) = waitid(Id::All, flags)
            && let Some(pid) = status.pid().filter(|pid| !is_daemon(*pid))
        {
            if waitpid(pid, Some(WaitPidFlag::WNOHANG)).is_err() {
                return;
            }
        }
    }

    fn handle_signals(&mut self) {
        while let Some(request) = self.resources.signals.next() {
            match request {
                Request::Stop => {
                    tracing::info!("stop requested");
                    self.handle(Event::Stop);
                    self.report_state();
                }
                Request::Reload => self.reload(),
            }
        }
    }

    fn reload(&mut self) {
        self.resources.notifier.reloading();
        let outcome = match &mut self.reload {
            Some(reload) => reload(),
            None => Err("this node was started without a configuration file".to_owned()),
        };
        match outcome.and_then(|level| {
            self.resources.level.set(&level).map_err(|error| error.to_string())?;
            Ok(level)
        }) {
            Ok(level) => {
                tracing::info!("reloaded: log.level is {level:?}; other settings need a restart");
                for slot in &mut self.slots {
                    match &slot.process {
                        // SIGHUP could kill a daemon that has not yet sent its first heartbeat.
                        Some(process) if slot.heartbeats.is_alive() => process.signal(Signal::SIGHUP),
                        _ => slot.missed_reload = true,
                    }
                }
            }
            Err(reason) => tracing::error!("reload rejected, nothing changed: {reason}"),
        }
        self.resources.notifier.reloaded();
    }

    /// Polls every status page and handles any changes.
    fn tick(&mut self) {
        // Count one tick regardless of how many intervals have passed (see `restart_policy::Heartbeats`). `WouldBlock`
        // means that the timer was already read.
        let mut count = [0u8; 8];
        let _ = nix::unistd::read(&self.tick, &mut count);
        self.ticks += 1;
        self.status_page.heartbeat();
        if std::process::id() == 1 {
            self.reap_orphans();
        }
        let mut changed = false;
        let mut events = Vec::new();
        for slot in &mut self.slots {
            if slot.process.is_none() {
                continue;
            }
            let (liveness, serving) = slot.poll(&self.limits);
            if serving != slot.serving {
                slot.serving = serving;
                changed = true;
                if serving {
                    events.push(Event::Serving(slot.role));
                } else if self.state.is_shutting_down() {
                    events.push(Event::HandedOver(slot.role));
                }
            }
            if slot.missed_reload
                && slot.heartbeats.is_alive()
                && let Some(process) = &slot.process
            {
                process.signal(Signal::SIGHUP);
                slot.missed_reload = false;
            }
            let (role, silent_ms) = (slot.role, slot.heartbeats.silent_for_ms(self.limits.tick_ms));
            match liveness {
                Liveness::Hung if slot.killed.is_none() => events.push(Event::Hung(role, silent_ms)),
                Liveness::Starved if slot.killed.is_none() => tracing::warn!(
                    child = role.name(),
                    silent_ms,
                    "{role} is not getting enough CPU time: reduce the machine's load or raise the node's CPU limit"
                ),
                _ => {}
            }
        }
        for event in events {
            self.handle(event);
        }
        if self.ticks.is_multiple_of(TICKS_PER_MEASURE) {
            for slot in &mut self.slots {
                slot.measure();
            }
        }
        if changed || self.ticks.is_multiple_of(TICKS_PER_STATUS) {
            self.publish();
        }
        self.report_state();
        self.feed_watchdog();
    }

    /// Publishes the status of the daemons and links on the supervisor's status page.
    fn publish(&self) {
        let shutting_down = self.state.is_shutting_down();
        for slot in &self.slots {
            let status = slot.status(shutting_down, self.limits.tick_ms);
            self.status_page.put(Cell::Daemon(slot.role), &status);
        }
        self.status_page.put(Cell::Links, &self.resources.memory.usage());
    }

    /// Reports the state of the node to systemd and on the status page.
    fn report_state(&mut self) {
        let text = self.summary();
        self.resources.notifier.status(&text);
        let is_serving = !self.state.is_shutting_down() && self.slots.iter().all(|slot| slot.serving);
        self.status_page.set(Gauge::Ready, u64::from(is_serving));
        if is_serving {
            self.resources.notifier.ready();
        }
        if !is_serving {
            self.is_serving = false;
        } else if !self.is_serving && self.unready_reason().is_empty() {
            self.is_serving = true;
            let again = if std::mem::replace(&mut self.has_served, true) { " again" } else { "" };
            tracing::info!("the node is serving{again}");
        }
    }

    /// Returns gatewayd's reason why the node is not serving clients although its daemons are running. The string is
    /// empty if the node is serving.
    fn unready_reason(&self) -> String {
        let gateway = &self.slots[index_of(Role::Gateway)].status_page;
        gateway.read(Cell::Unready).unwrap_or_default()
    }

    fn summary(&self) -> String {
        let missing = |with_process: bool| {
            self.slots
                .iter()
                .filter(|slot| slot.process.is_some() == with_process && !slot.serving)
                .map(|slot| slot.role.to_string())
                .collect::<Vec<_>>()
                .join(", ")
        };
        if self.state.is_shutting_down() {
            let remaining: Vec<_> =
                self.slots.iter().filter(|slot| slot.process.is_some()).map(|slot| slot.role.to_string()).collect();
            return match remaining.as_slice() {
                [] => "stopped".to_owned(),
                _ => format!("stopping: waiting for {}", remaining.join(", ")),
            };
        }
        let restarts: u64 = self.slots.iter().map(Slot::restarts).sum();
        let tail = match self.latest_exit() {
            Some((role, reason)) => format!("; {restarts} restarts, last: {role}: {reason}"),
            None => String::new(),
        };
        let (down, starting) = (missing(false), missing(true));
        let start_error = self.slots.iter().find_map(|slot| slot.start_error.as_ref());
        let head = match (down.is_empty(), starting.is_empty()) {
            // All daemons are ready, but only gatewayd knows whether clients can be served.
            (true, true) => {
                let unready = self.unready_reason();
                if unready.is_empty() { "serving".to_owned() } else { format!("not ready: {unready}") }
            }
            (true, false) => format!("waiting for {starting} to serve"),
            (false, _) => match start_error {
                Some(error) => format!("cannot start {down} yet: {error}"),
                None => format!("restarting {down}"),
            },
        };
        head + &tail
    }

    fn latest_exit(&self) -> Option<(Role, &str)> {
        self.slots
            .iter()
            .filter_map(|slot| Some((slot.role, slot.last_exit.as_ref()?)))
            .max_by_key(|(_, exit)| exit.at_unix_ms)
            .map(|(role, exit)| (role, exit.reason.as_str()))
    }

    fn feed_watchdog(&mut self) {
        let Some(interval) = self.resources.notifier.watchdog_interval() else {
            return;
        };
        if self.last_watchdog.is_none_or(|at| at.elapsed() >= interval) {
            self.last_watchdog = Some(Instant::now());
            self.resources.notifier.watchdog();
        }
    }
}

//! A deterministic executor that runs the tasks of all processes on one thread, in virtual time and in an order that
//! the seed determines.
//!
//! The next task is picked at random from the ready tasks, sorted by number. The wake-up order, which may be
//! nondeterministic in libraries, therefore has no effect (ADR 18). Each step advances time slightly. When no task is
//! ready, time jumps to the next timer.

use crate::trace::Trace;
use mareedb_history::Random;
use mareedb_ipc::world::World;
use mareedb_ipc::{Role, Waiter};
use parking_lot::Mutex;
use std::any::Any;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// Nanoseconds of virtual time that a step takes.
const STEP_NS: u64 = 1_000;
/// The initial virtual time. It is nonzero so that clocks can lag behind it.
const START_NS: u64 = 1_000_000_000;
/// The initial wall-clock time, in milliseconds since the Unix epoch.
const WALL_START_MS: u64 = 1_750_000_000_000;

/// One run of a daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process {
    /// The number of the node.
    pub node: usize,
    /// The daemon.
    pub role: Role,
    /// The number of the run, starting at 1.
    pub run: u32,
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of node{}", self.role, self.node + 1)
    }
}

/// A panic in a task, which stops the simulation.
#[derive(Clone, Debug)]
pub struct Panicked {
    /// The process that panicked, or `None` for one of the simulator's own tasks.
    pub process: Option<Process>,
    /// The panic's message and source location.
    pub message: String,
}

type Body = Pin<Box<dyn Future<Output = ()>>>;

struct Task {
    process: Option<Process>,
    /// The logical thread within the process.
    thread: u16,
    /// The task's future, or `None` while it is being polled.
    body: Option<Body>,
    waker: Waker,
}

struct TaskWaker {
    number: u64,
    woken: Arc<Mutex<Vec<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.lock().push(self.number);
    }
}

enum Due {
    Wake(Waker),
    Call(Box<dyn FnOnce()>),
}

/// A node's clocks.
#[derive(Clone, Copy, Debug, Default)]
struct Clocks {
    /// The drift of the monotonic clock, in parts per million. A positive value makes it run fast.
    drift_ppm: i64,
    /// The offset of the wall clock, in milliseconds. A positive value puts it ahead.
    wall_ms: i64,
}

impl Clocks {
    fn local(self, ns: u64) -> u64 {
        // A few hours at a drift of a few percent cannot overflow 64 bits.
        let drift = ns.cast_signed() * self.drift_ppm / 1_000_000;
        ns.checked_add_signed(drift).expect("clock overflow")
    }

    /// Returns the earliest true time at which the monotonic clock reaches `local`.
    fn global(self, local: u64) -> u64 {
        let rate = 1_000_000_u64.saturating_add_signed(self.drift_ppm);
        let (whole, part) = (local / rate, local % rate);
        let mut ns = whole * 1_000_000 + part * 1_000_000 / rate;
        // Correct rounding errors in either direction.
        while ns > 0 && self.local(ns - 1) >= local {
            ns -= 1;
        }
        while self.local(ns) < local {
            ns += 1;
        }
        ns
    }
}

/// A doorbell.
#[derive(Default)]
struct Doorbell {
    rung: Cell<bool>,
    waiting: RefCell<Option<Waker>>,
}

/// The executor, and the world in which its tasks run.
pub struct Executor {
    base: Instant,
    now: Cell<u64>,
    order: RefCell<Random>,
    entropy: RefCell<Random>,
    tasks: RefCell<BTreeMap<u64, Task>>,
    next_task: Cell<u64>,
    /// The numbers of the ready tasks, in ascending order.
    ready: RefCell<Vec<u64>>,
    /// Ready tasks of stopped processes and stalled threads.
    held: RefCell<BTreeSet<u64>>,
    woken: Arc<Mutex<Vec<u64>>>,
    due: RefCell<BTreeMap<(u64, u64), Due>>,
    next_due: Cell<u64>,
    running: Cell<Option<Process>>,
    running_thread: Cell<u16>,
    stalled: RefCell<BTreeSet<(Process, u16)>>,
    alive: RefCell<BTreeSet<Process>>,
    stopped: RefCell<BTreeSet<Process>>,
    clocks: RefCell<Vec<Clocks>>,
    doorbells: RefCell<BTreeMap<(usize, Waiter), Rc<Doorbell>>>,
    steps: Cell<u64>,
    cancelled: OnceCell<Arc<AtomicBool>>,
    /// The nodes that stand for a release that uses format level 0.
    pub old_nodes: RefCell<BTreeSet<usize>>,
    /// The trace of this run.
    pub trace: Trace,
}

impl Executor {
    /// Creates an executor for `nodes` nodes.
    pub fn new(seed: u64, nodes: usize) -> Rc<Executor> {
        Rc::new(Executor {
            base: Instant::now(),
            now: Cell::new(START_NS),
            order: RefCell::new(Random::of(seed, 1)),
            entropy: RefCell::new(Random::of(seed, 2)),
            tasks: RefCell::default(),
            next_task: Cell::new(0),
            ready: RefCell::default(),
            held: RefCell::default(),
            woken: Arc::default(),
            due: RefCell::default(),
            next_due: Cell::new(0),
            running: Cell::new(None),
            old_nodes: RefCell::default(),
            running_thread: Cell::new(0),
            stalled: RefCell::default(),
            alive: RefCell::default(),
            stopped: RefCell::default(),
            clocks: RefCell::new(vec![Clocks::default(); nodes]),
            doorbells: RefCell::default(),
            steps: Cell::new(0),
            cancelled: OnceCell::new(),
            trace: Trace::new(),
        })
    }

    /// Makes [`Executor::run`] fail as soon as another thread sets the flag.
    pub fn cancel_by(&self, flag: Arc<AtomicBool>) {
        self.cancelled.get_or_init(|| flag);
    }

    /// Returns the virtual time since the start of the simulation, in nanoseconds.
    pub fn now_ns(&self) -> u64 {
        self.now.get() - START_NS
    }

    /// Returns the virtual time since the start of the simulation, in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.now_ns() / 1_000_000
    }

    /// Reads a node's monotonic clock, in microseconds.
    pub fn up_us_of(&self, node: usize) -> u64 {
        self.clocks.borrow()[node].local(self.now.get()) / 1_000
    }

    /// Returns the number of steps so far. A step is one poll of a task.
    pub fn steps(&self) -> u64 {
        self.steps.get()
    }

    /// Adds an event to the trace.
    pub fn note(&self, message: impl FnOnce() -> String) {
        self.trace.note(self.now_ns(), message);
    }

    /// Sets the drift of a node's monotonic clock, in parts per million.
    pub fn set_drift(&self, node: usize, ppm: i64) {
        self.clocks.borrow_mut()[node].drift_ppm = ppm;
    }

    /// Sets how far ahead a node's wall clock is, in milliseconds.
    pub fn set_wall(&self, node: usize, ahead_ms: i64) {
        self.clocks.borrow_mut()[node].wall_ms = ahead_ms;
    }

    /// Returns whether a fault has set a node's wall clock back.
    pub fn is_wall_behind(&self, node: usize) -> bool {
        self.clocks.borrow()[node].wall_ms < 0
    }

    /// Registers a process so that it can spawn tasks.
    pub fn start_process(&self, process: Process) {
        self.alive.borrow_mut().insert(process);
    }

    /// Returns whether a process is alive, which includes being paused.
    pub fn is_alive(&self, process: Process) -> bool {
        self.alive.borrow().contains(&process)
    }

    /// Kills a process by dropping its tasks.
    pub fn kill(&self, process: Process) {
        self.alive.borrow_mut().remove(&process);
        self.stopped.borrow_mut().remove(&process);
        let dead: Vec<Task> = {
            let mut tasks = self.tasks.borrow_mut();
            let numbers: Vec<u64> =
                tasks.iter().filter(|(_, task)| task.process == Some(process)).map(|(number, _)| *number).collect();
            numbers.iter().filter_map(|number| tasks.remove(number)).collect()
        };
        let before = self.running.replace(Some(process));
        drop(dead);
        self.running.set(before);
    }

    /// Pauses a process. Its tasks do not run until it is resumed.
    pub fn stop(&self, process: Process) {
        if self.is_alive(process) {
            self.stopped.borrow_mut().insert(process);
        }
    }

    /// Returns whether a process is paused.
    pub fn is_stopped(&self, process: Process) -> bool {
        self.stopped.borrow().contains(&process)
    }

    /// Resumes a paused process.
    pub fn resume(&self, process: Process) {
        if self.stopped.borrow_mut().remove(&process) {
            self.woken.lock().extend(std::mem::take(&mut *self.held.borrow_mut()));
        }
    }

    /// Spawns a task in `process`, or in the simulator itself if that is `None`.
    pub fn spawn(&self, process: Option<Process>, body: impl Future<Output = ()> + 'static) {
        self.add(process, 0, Box::pin(body));
    }

    /// Spawns a task on a logical thread of a process.
    pub fn spawn_on_thread(&self, process: Process, thread: u16, body: impl Future<Output = ()> + 'static) {
        self.add(Some(process), thread, Box::pin(body));
    }

    /// Holds back the tasks of one logical thread for `ns` nanoseconds, while the process's other threads continue.
    pub fn stall_thread(self: &Rc<Self>, process: Process, thread: u16, ns: u64) {
        self.stalled.borrow_mut().insert((process, thread));
        let executor = self.clone();
        self.after(ns, move || {
            executor.stalled.borrow_mut().remove(&(process, thread));
            executor.woken.lock().extend(executor.held.take());
        });
    }

    fn add(&self, process: Option<Process>, thread: u16, body: Body) {
        if process.is_some_and(|process| !self.is_alive(process)) {
            // The task comes from a destructor of the killed process.
            return;
        }
        let number = self.next_task.get();
        self.next_task.set(number + 1);
        let waker = Waker::from(Arc::new(TaskWaker { number, woken: self.woken.clone() }));
        let task = Task { process, thread, body: Some(body), waker };
        self.tasks.borrow_mut().insert(number, task);
        self.woken.lock().push(number);
    }

    /// Calls a function after `ns` nanoseconds.
    pub fn after(&self, ns: u64, call: impl FnOnce() + 'static) {
        self.schedule(self.now.get() + ns, Due::Call(Box::new(call)));
    }

    fn schedule(&self, at: u64, due: Due) -> (u64, u64) {
        let number = self.next_due.get();
        self.next_due.set(number + 1);
        self.due.borrow_mut().insert((at, number), due);
        (at, number)
    }

    /// Rings a doorbell.
    pub fn ring_doorbell(&self, node: usize, waiter: Waiter) {
        let doorbell = self.doorbell(node, waiter);
        doorbell.rung.set(true);
        if let Some(waker) = doorbell.waiting.take() {
            waker.wake();
        }
    }

    fn doorbell(&self, node: usize, waiter: Waiter) -> Rc<Doorbell> {
        let mut doorbells = self.doorbells.borrow_mut();
        doorbells.entry((node, waiter)).or_default().clone()
    }

    /// Waits until a doorbell rings. Completes immediately if it has rung since the last wait.
    pub fn wait_for_doorbell(&self, node: usize, waiter: Waiter) -> impl Future<Output = ()> + use<> {
        let doorbell = self.doorbell(node, waiter);
        std::future::poll_fn(move |context| {
            if doorbell.rung.replace(false) {
                return Poll::Ready(());
            }
            doorbell.waiting.replace(Some(context.waker().clone()));
            Poll::Pending
        })
    }

    /// Runs for `ns` nanoseconds or until `done` returns `true`. `done` is called whenever no task is ready.
    ///
    /// # Errors
    /// Returns an error if a task panics or the run is cancelled.
    pub fn run(&self, ns: u64, done: &dyn Fn() -> bool) -> Result<(), Panicked> {
        let end = self.now.get() + ns;
        let cancelled = self.cancelled.get();
        loop {
            if cancelled.is_some_and(|flag| flag.load(Ordering::Relaxed)) {
                return Err(Panicked { process: None, message: "cancelled".to_owned() });
            }
            self.take_woken();
            if let Some(number) = self.pick_ready() {
                self.step(number)?;
                self.now.set(self.now.get() + STEP_NS);
                self.run_due();
                continue;
            }
            if done() {
                return Ok(());
            }
            let next = self.due.borrow().keys().next().map(|(at, _)| *at);
            match next {
                Some(at) if at <= end => {
                    self.now.set(at.max(self.now.get()));
                    self.run_due();
                }
                _ => {
                    self.now.set(end.max(self.now.get()));
                    return Ok(());
                }
            }
        }
    }

    fn take_woken(&self) {
        let woken = std::mem::take(&mut *self.woken.lock());
        let mut ready = self.ready.borrow_mut();
        for number in woken {
            if let Err(at) = ready.binary_search(&number) {
                ready.insert(at, number);
            }
        }
    }

    fn pick_ready(&self) -> Option<u64> {
        loop {
            let number = {
                let mut ready = self.ready.borrow_mut();
                if ready.is_empty() {
                    return None;
                }
                let at = if ready.len() == 1 { 0 } else { self.order.borrow_mut().index(ready.len()) };
                ready.remove(at)
            };
            let (process, thread) = match self.tasks.borrow().get(&number) {
                Some(task) => (task.process, task.thread),
                None => continue,
            };
            let stopped =
                process.is_some_and(|it| self.is_stopped(it) || self.stalled.borrow().contains(&(it, thread)));
            if stopped {
                self.held.borrow_mut().insert(number);
            } else {
                return Some(number);
            }
        }
    }

    fn step(&self, number: u64) -> Result<(), Panicked> {
        let (process, mut body, waker) = {
            let mut tasks = self.tasks.borrow_mut();
            let task = tasks.get_mut(&number).expect("the selected task should exist");
            let body = task.body.take().expect("the task should not already be running");
            self.running_thread.set(task.thread);
            (task.process, body, task.waker.clone())
        };
        self.steps.set(self.steps.get() + 1);
        self.trace.mix(number ^ self.now.get().rotate_left(20));
        self.running.set(process);
        let mut context = Context::from_waker(&waker);
        let polled = catch_unwind(AssertUnwindSafe(|| body.as_mut().poll(&mut context)));
        let finished = match polled {
            Ok(Poll::Pending) => {
                let mut tasks = self.tasks.borrow_mut();
                match tasks.get_mut(&number) {
                    Some(task) => {
                        task.body = Some(body);
                        None
                    }
                    // The process was killed while this task was running.
                    None => Some(body),
                }
            }
            Ok(Poll::Ready(())) => {
                self.tasks.borrow_mut().remove(&number);
                Some(body)
            }
            Err(payload) => {
                let message = crate::panics::message(&*payload);
                self.running.set(None);
                // The task's destructors may also panic.
                let dropped = catch_unwind(AssertUnwindSafe(|| drop(body)));
                drop(dropped);
                return Err(Panicked { process, message });
            }
        };
        drop(finished);
        self.running_thread.set(0);
        self.running.set(None);
        Ok(())
    }

    fn run_due(&self) {
        loop {
            let due = {
                let mut due = self.due.borrow_mut();
                match due.first_entry() {
                    Some(first) if first.key().0 <= self.now.get() => first.remove_entry(),
                    _ => return,
                }
            };
            match due {
                (_, Due::Wake(waker)) => waker.wake(),
                (_, Due::Call(call)) => call(),
            }
        }
    }

    /// Drops all tasks in a deterministic order.
    pub fn clear(&self) {
        let alive: Vec<Process> = self.alive.borrow().iter().copied().collect();
        for process in alive {
            self.kill(process);
        }
        let tasks = std::mem::take(&mut *self.tasks.borrow_mut());
        drop(tasks);
        let due = std::mem::take(&mut *self.due.borrow_mut());
        drop(due);
    }

    fn clocks_of(&self, process: Option<Process>) -> Clocks {
        process.map_or_else(Clocks::default, |process| self.clocks.borrow()[process.node])
    }
}

impl World for Executor {
    fn now(&self) -> Instant {
        let local = self.clocks_of(self.running.get()).local(self.now.get());
        self.base + Duration::from_nanos(local)
    }

    fn uptime_us(&self) -> u64 {
        self.clocks_of(self.running.get()).local(self.now.get()) / 1_000
    }

    fn wall_ms(&self) -> u64 {
        let ahead = self.clocks_of(self.running.get()).wall_ms;
        (WALL_START_MS + self.now_ms()).saturating_add_signed(ahead)
    }

    fn fill_random(&self, bytes: &mut [u8]) {
        let mut entropy = self.entropy.borrow_mut();
        for part in bytes.chunks_mut(8) {
            let number = entropy.next_u64().to_le_bytes();
            part.copy_from_slice(&number[..part.len()]);
        }
    }

    fn thread(&self) -> u16 {
        self.running_thread.get()
    }

    fn spawn_on(&self, thread: u16, task: Pin<Box<dyn Future<Output = ()> + Send>>) {
        self.add(self.running.get(), thread, task);
    }

    fn wake_at(&self, at: Instant, waker: &Waker) -> (u64, u64) {
        let local = at.saturating_duration_since(self.base).as_nanos();
        let local = u64::try_from(local).expect("clock overflow");
        let at = self.clocks_of(self.running.get()).global(local);
        self.schedule(at, Due::Wake(waker.clone()))
    }

    fn cancel(&self, timer: (u64, u64)) {
        self.due.borrow_mut().remove(&timer);
    }

    fn is_old_release(&self) -> bool {
        self.running.get().is_some_and(|process| self.old_nodes.borrow().contains(&process.node))
    }

    fn ring(&self, waiter: Waiter) {
        if let Some(process) = self.running.get() {
            self.ring_doorbell(process.node, waiter);
        }
    }
}

/// Extracts the message from a panic payload.
pub(crate) fn text(payload: &(dyn Any + Send)) -> String {
    payload
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "non-string panic payload".into())
}

/// Yields to the other ready tasks.
pub async fn yield_now() {
    let mut yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

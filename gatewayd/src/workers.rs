//! The threads that serve clients (ADR 60).
//!
//! Each worker has its own single-threaded runtime and its own rings, so a request stays on one thread from its socket
//! to its response. The main thread keeps Raft's traffic, which client load therefore cannot delay.

use futures::FutureExt;
use futures::future::RemoteHandle;
use mareedb_ipc::{DaemonError, ExitCode};
use parking_lot::Mutex;
use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Number of tasks that run before a thread's own loop gets a turn to move messages. A single task can take
/// milliseconds, for example to write a large response.
const EVENT_INTERVAL: u32 = 32;
/// Every second task may be one that another thread has woken. By default, a busy worker would give those 3 % of its turns.
const REMOTE_INTERVAL: u32 = 2;
const STACK_BYTES: usize = 4 << 20;
/// The parts of a write up to this size are joined, because `send` costs the kernel less than `writev`.
const JOINED_BYTES_MAX: usize = 1 << 10;

thread_local! {
    static CURRENT: Cell<Option<usize>> = const { Cell::new(None) };
    static IS_BESIDE: Cell<bool> = const { Cell::new(false) };
}

/// Returns the number of the worker for which the caller runs, or `None` on any other thread.
pub(crate) fn current() -> Option<usize> {
    CURRENT.get()
}

/// Returns whether the caller runs [`beside`] its worker.
pub(crate) fn is_beside() -> bool {
    IS_BESIDE.get()
}

/// Runs `work` on a thread of its own, with the caller's runtime and rings, so that it may compute for long without
/// yielding. Dropping the result cancels it.
pub(crate) fn beside<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> RemoteHandle<T> {
    let (worker, runtime, (work, result)) = (current(), Handle::current(), work.remote_handle());
    tokio::task::spawn_blocking(move || {
        let before = (CURRENT.replace(worker), IS_BESIDE.replace(true));
        runtime.block_on(work);
        CURRENT.set(before.0);
        IS_BESIDE.set(before.1);
    });
    result
}

/// The time at which a worker's loop last ran.
#[derive(Clone, Default)]
pub(crate) struct Progress(Arc<AtomicU64>);

impl Progress {
    pub(crate) fn record(&self, now_us: u64) {
        self.0.store(now_us, Ordering::Relaxed);
    }
}

struct Worker {
    runtime: Handle,
    progress: Progress,
    connections: Arc<AtomicUsize>,
}

/// Counts a connection until it is dropped.
struct Counted(Arc<AtomicUsize>);

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The runtimes of gatewayd's threads.
pub struct Workers {
    main: Handle,
    workers: Vec<Worker>,
    /// The worker at which the search for the next connection's worker begins.
    next: AtomicUsize,
    stop: watch::Sender<bool>,
    /// The first error that has ended a worker.
    error: Arc<Mutex<Option<DaemonError>>>,
    threads: Mutex<Vec<std::thread::JoinHandle<Runtime>>>,
}

impl Workers {
    /// Creates an instance without workers, which runs everything on the caller's runtime.
    pub fn on_this_thread() -> Workers {
        Workers {
            main: Handle::current(),
            workers: Vec::new(),
            next: AtomicUsize::new(0),
            stop: watch::Sender::new(false),
            error: Arc::default(),
            threads: Mutex::default(),
        }
    }

    /// Starts a worker that runs `work`, which returns only if it fails.
    pub(crate) fn add<F: Future<Output = DaemonError>>(
        &mut self,
        work: impl FnOnce(Progress) -> F + Send + 'static,
    ) -> io::Result<()> {
        let (number, progress) = (self.workers.len(), Progress::default());
        let (own_progress, mut stop, error) = (progress.clone(), self.stop.subscribe(), self.error.clone());
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .event_interval(EVENT_INTERVAL)
            .global_queue_interval(REMOTE_INTERVAL)
            .thread_name("blocking")
            .build()?;
        // If the thread cannot start, dropping its runtime within the caller's would panic.
        let (handle, runtime) = (runtime.handle().clone(), ManuallyDrop::new(runtime));
        let run = move || {
            CURRENT.set(Some(number));
            let runtime = ManuallyDrop::into_inner(runtime);
            runtime.block_on(async {
                tokio::select! {
                    biased;
                    failure = work(own_progress) => drop(error.lock().get_or_insert(failure)),
                    _ = stop.wait_for(|stop| *stop) => {}
                }
            });
            runtime
        };
        let thread = std::thread::Builder::new().name(format!("worker-{number}")).stack_size(STACK_BYTES).spawn(run)?;
        self.threads.lock().push(thread);
        self.workers.push(Worker { runtime: handle, progress, connections: Arc::default() });
        Ok(())
    }

    /// Returns the main thread's runtime.
    pub(crate) fn main(&self) -> &Handle {
        &self.main
    }

    /// Returns the runtime for the node's background tasks.
    pub(crate) fn first(&self) -> &Handle {
        self.workers.first().map_or(&self.main, |worker| &worker.runtime)
    }

    /// Returns the workers' runtimes in turn, for long-lived tasks that are not connections of clients.
    pub(crate) fn next(&self) -> &Handle {
        self.in_turn().next().map_or(&self.main, |worker| &worker.runtime)
    }

    fn in_turn(&self) -> impl Iterator<Item = &Worker> {
        let first = self.next.fetch_add(1, Ordering::Relaxed) % self.workers.len().max(1);
        self.workers[first..].iter().chain(&self.workers[..first])
    }

    /// Serves a connection on the worker that has the fewest.
    pub(crate) fn serve(&self, tasks: &mut JoinSet<()>, connection: impl Future<Output = ()> + Send + 'static) {
        let Some(worker) = self.in_turn().min_by_key(|worker| worker.connections.load(Ordering::Relaxed)) else {
            tasks.spawn(connection);
            return;
        };
        worker.connections.fetch_add(1, Ordering::Relaxed);
        let counted = Counted(worker.connections.clone());
        tasks.spawn_on(connection.map(move |()| drop(counted)), &worker.runtime);
    }

    /// Returns the time by which the loop of every worker had last run.
    ///
    /// # Errors
    /// Returns the error that has ended a worker.
    pub(crate) fn slowest_progress_us(&self) -> Result<u64, DaemonError> {
        let times = self.workers.iter().map(|worker| worker.progress.0.load(Ordering::Relaxed));
        self.error.lock().take().map_or_else(|| Ok(times.min().unwrap_or(0)), Err)
    }

    /// Returns the name of the worker whose loop has not run for the longest time.
    pub(crate) fn slowest_name(&self) -> String {
        let slowest = (0..self.workers.len()).min_by_key(|it| self.workers[*it].progress.0.load(Ordering::Relaxed));
        format!("worker-{}", slowest.unwrap_or(0))
    }

    /// Stops the workers, and then drops their tasks. No task can therefore observe that another one is gone.
    pub(crate) fn stop(&self) {
        self.stop.send_replace(true);
        let threads = std::mem::take(&mut *self.threads.lock());
        let runtimes: Vec<_> = threads.into_iter().filter_map(|thread| thread.join().ok()).collect();
        runtimes.into_iter().for_each(Runtime::shutdown_background);
    }
}

/// Returns the error for a worker that could not be started.
pub(crate) fn start_failed(error: io::Error) -> DaemonError {
    let reason = format!(
        "cannot start a thread: {error}. Raise the process limit (the unit's TasksMax, the container's pids limit, \
         ulimit -u) or the memory limit (MemoryMax, ulimit -d), or lower server.gateway_workers"
    );
    DaemonError::Failed(ExitCode::Failed, reason)
}

/// An accepted connection that can move between threads. It registers with the runtime of the thread that uses it, so
/// that its previous thread is no longer involved in waking it.
pub(crate) struct MovableStream {
    /// This is `None` only after a move has failed.
    stream: Option<TcpStream>,
    thread: Option<usize>,
}

impl MovableStream {
    pub(crate) fn new(stream: TcpStream) -> MovableStream {
        MovableStream { stream: Some(stream), thread: current() }
    }

    /// Returns the stream, registered with the calling thread.
    pub(crate) fn get(&mut self) -> io::Result<&mut TcpStream> {
        if self.thread != current()
            && let Some(stream) = self.stream.take()
        {
            self.stream = Some(TcpStream::from_std(stream.into_std()?)?);
            self.thread = current();
        }
        self.stream.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    pub(crate) fn fd(&self) -> io::Result<BorrowedFd<'_>> {
        self.stream.as_ref().map(AsFd::as_fd).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for MovableStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().get()?).poll_read(context, out)
    }
}

impl AsyncWrite for MovableStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(self.get_mut().get()?).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if bytes.iter().map(|part| part.len()).sum::<usize>() > JOINED_BYTES_MAX {
            return Pin::new(self.get_mut().get()?).poll_write_vectored(context, bytes);
        }
        let (mut joined, mut len) = ([0; JOINED_BYTES_MAX], 0);
        for part in bytes {
            joined[len..len + part.len()].copy_from_slice(part);
            len += part.len();
        }
        self.poll_write(context, &joined[..len])
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().get()?).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(self.get_mut().get()?).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::sync::oneshot;

    fn start(count: usize) -> Workers {
        let mut workers = Workers::on_this_thread();
        for _ in 0..count {
            workers.add(|_| pending()).unwrap();
        }
        workers
    }

    #[tokio::test]
    async fn a_connection_goes_to_the_worker_that_has_the_fewest() {
        let (workers, mut tasks) = (start(3), JoinSet::new());
        let mut connect = async |stays: bool| {
            let (sender, worker) = oneshot::channel();
            workers.serve(&mut tasks, async move {
                sender.send(current().unwrap()).unwrap();
                if stays {
                    pending::<()>().await;
                }
            });
            if !stays {
                tasks.join_next().await;
            }
            worker.await.unwrap()
        };
        assert_eq!([connect(true).await, connect(false).await, connect(true).await], [0, 1, 2]);
        assert_eq!(connect(true).await, 1);
        workers.stop();
    }

    #[tokio::test]
    async fn a_moved_stream_does_not_depend_on_its_previous_thread() {
        let workers = start(1);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = MovableStream::new(listener.accept().await.unwrap().0);
        client.write_u8(1).await.unwrap();
        let used = workers.first().spawn(async move { (stream.read_u8().await.unwrap(), stream) });
        let (first, mut stream) = used.await.unwrap();
        workers.stop();
        client.write_u8(2).await.unwrap();
        assert_eq!((first, stream.read_u8().await.unwrap()), (1, 2));
    }

    /// ETCD-31
    #[tokio::test]
    async fn work_beside_a_worker_does_not_block_it_and_ends_with_its_caller() {
        let workers = start(2);
        let caller = workers.workers[1].runtime.spawn(async {
            let ((unblock, blocked), (report, reported)) = (std::sync::mpsc::channel::<()>(), oneshot::channel());
            let (held, released) = oneshot::channel::<()>();
            let result = beside(async move {
                let _held = held;
                report.send((current(), is_beside())).unwrap();
                blocked.recv().unwrap();
                pending::<()>().await;
            });
            assert_eq!((reported.await.unwrap(), is_beside()), ((Some(1), true), false));
            unblock.send(()).unwrap();
            drop(result);
            released.await.unwrap_err();
        });
        caller.await.unwrap();
        workers.stop();
    }

    #[tokio::test]
    async fn the_error_of_a_worker_reaches_the_main_thread() {
        let mut workers = start(1);
        assert_eq!(workers.slowest_progress_us().unwrap(), 0);
        workers.add(async |_| DaemonError::Failed(ExitCode::Failed, "broken".into())).unwrap();
        workers.stop();
        assert_eq!(workers.slowest_progress_us().unwrap_err().to_string(), "broken");
    }
}

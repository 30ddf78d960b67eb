//! The jobs that change a shard's state machines. The jobs of one group run in order, one at a time.
//!
//! One thread normally runs them all, which costs the fewest wake-ups. If a long job keeps another group waiting, the
//! main loop starts a further thread (LIVE-14). A thread exits when it has no job and another one is already idle.

use super::threads::Request;
use mareedb_ipc::wire::{GroupId, ReplicaId};
use mareedb_ipc::world::now;
use mareedb_planted::planted;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time that a job waits for a thread before a further one is started.
const WAIT_MAX: Duration = Duration::from_millis(25);
/// The time within which an idle thread must start a job.
const START_LIMIT: Duration = Duration::from_millis(500);
/// Maximum number of threads that apply entries in one shard.
const THREADS_MAX: usize = 8;

/// A job for an apply thread.
pub(super) enum ApplyJob {
    Request(Request),
    /// Removes the state of a replica that the log has dropped.
    Drop(ReplicaId),
}

struct Waiting {
    group: GroupId,
    job: ApplyJob,
    since: Instant,
}

/// The queue of a shard's apply threads. The number of outstanding consensusd requests bounds its length.
#[derive(Default)]
pub(super) struct ApplyQueue {
    state: Mutex<State>,
    pushed: Condvar,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Waiting>,
    /// The groups whose jobs are running.
    running: Vec<GroupId>,
    has_idle_thread: bool,
    last_thread_requested: Option<Instant>,
    is_closed: bool,
}

impl State {
    /// Returns the position of the first job whose group has no running job.
    fn first_ready(&self) -> Option<usize> {
        self.waiting.iter().position(|waiting| !self.running.contains(&waiting.group))
    }

    fn take(&mut self) -> Option<(GroupId, ApplyJob)> {
        let Waiting { group, job, .. } = self.waiting.remove(self.first_ready()?)?;
        self.running.push(group);
        Some((group, job))
    }
}

impl ApplyQueue {
    pub(super) fn push(&self, group: GroupId, job: ApplyJob) {
        self.state.lock().waiting.push_back(Waiting { group, job, since: now() });
        self.pushed.notify_one();
    }

    /// Waits for the next job, or returns `None` if the calling thread should exit. `finished` is the group of the job
    /// that the thread has just completed.
    pub(super) fn next(&self, finished: Option<GroupId>) -> Option<(GroupId, ApplyJob)> {
        let mut state = self.state.lock();
        state.running.retain(|group| Some(*group) != finished);
        while !state.is_closed {
            if let Some(job) = state.take() {
                return Some(job);
            }
            if std::mem::replace(&mut state.has_idle_thread, true) {
                break;
            }
            self.pushed.wait(&mut state);
            state.has_idle_thread = false;
        }
        None
    }

    /// Returns whether the caller should start a further thread, because a job has waited too long for one.
    pub(super) fn needs_thread(&self) -> bool {
        planted!(OneApplyThread => return false);
        let mut state = self.state.lock();
        if state.has_idle_thread || !(1..THREADS_MAX).contains(&state.running.len()) {
            return false;
        }
        let Some(ready) = state.first_ready() else {
            return false;
        };
        // A thread that was just requested may not be running yet.
        let since = state.waiting[ready].since;
        let since = state.last_thread_requested.map_or(since, |requested| requested.max(since));
        let is_needed = now().saturating_duration_since(since) > WAIT_MAX;
        if is_needed {
            state.last_thread_requested = Some(now());
        }
        is_needed
    }

    /// SUP-3: returns whether an idle thread has failed to start a job. A running job may take any time.
    pub(super) fn is_hung(&self) -> bool {
        let state = self.state.lock();
        let is_late = |ready: usize| now().saturating_duration_since(state.waiting[ready].since) > START_LIMIT;
        state.has_idle_thread && state.first_ready().is_some_and(is_late)
    }

    /// Makes the threads exit.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.pushed.notify_all();
    }

    /// Removes the next job, which the caller completes before it calls anything else.
    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn pop(&self) -> Option<(GroupId, ApplyJob)> {
        self.state.lock().waiting.pop_front().map(|waiting| (waiting.group, waiting.job))
    }

    #[cfg(any(test, feature = "simulation"))]
    pub(super) fn is_empty(&self) -> bool {
        self.state.lock().waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: GroupId = GroupId(1);
    const OTHER: GroupId = GroupId(2);

    fn push(queue: &ApplyQueue, group: GroupId, number: u64) {
        queue.push(group, ApplyJob::Drop(ReplicaId(number)));
    }

    fn next(queue: &ApplyQueue, finished: Option<GroupId>) -> Option<u64> {
        match queue.next(finished)? {
            (_, ApplyJob::Drop(replica)) => Some(replica.0),
            (_, ApplyJob::Request(_)) => unreachable!("no request was queued"),
        }
    }

    fn let_jobs_age(queue: &ApplyQueue) {
        queue.state.lock().waiting.iter_mut().for_each(|waiting| waiting.since -= 2 * WAIT_MAX);
    }

    /// LIVE-14
    #[test]
    fn only_the_jobs_of_other_groups_overtake_a_running_job() {
        let queue = ApplyQueue::default();
        push(&queue, SLOW, 1);
        push(&queue, SLOW, 2);
        assert_eq!(next(&queue, None), Some(1));
        let_jobs_age(&queue);
        assert!(!queue.needs_thread(), "a further thread could not run the group's next job");
        push(&queue, OTHER, 3);
        let_jobs_age(&queue);
        assert!(queue.needs_thread());
        assert_eq!(next(&queue, None), Some(3));
        assert_eq!(next(&queue, Some(SLOW)), Some(2));
    }

    #[test]
    fn sup_3_only_a_job_that_an_idle_thread_could_start_indicates_a_hang() {
        let queue = ApplyQueue::default();
        let is_hung_later = || {
            queue.state.lock().waiting.iter_mut().for_each(|waiting| waiting.since -= 2 * START_LIMIT);
            queue.is_hung()
        };
        push(&queue, SLOW, 1);
        push(&queue, SLOW, 2);
        assert_eq!(next(&queue, None), Some(1));
        queue.state.lock().has_idle_thread = true;
        assert!(!is_hung_later());
        push(&queue, OTHER, 3);
        assert!(is_hung_later());
        queue.state.lock().has_idle_thread = false;
        assert!(!is_hung_later());
    }

    #[test]
    fn only_one_thread_stays_idle() {
        let queue = ApplyQueue::default();
        std::thread::scope(|scope| {
            let threads = [(); 2].map(|()| scope.spawn(|| next(&queue, None)));
            while !threads.iter().any(|thread| thread.is_finished()) {
                std::thread::yield_now();
            }
            push(&queue, OTHER, 1);
            let mut jobs = threads.map(|thread| thread.join().unwrap());
            jobs.sort();
            assert_eq!(jobs, [None, Some(1)]);
        });
    }
}

//! A deterministic single-threaded async executor with a virtual clock.
//!
//! The seed alone determines the order of tasks and timers. Virtual time does not advance while tasks run; it jumps to
//! the next timer when no task is ready.
//!
//! Every task belongs to a group, which represents one process lifetime. Killing a group drops its tasks at their
//! current await points, and pausing a group defers them.

use crate::world::rng::{SimRng, Stream};
use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

/// Number of polls without an advance of virtual time after which the run is considered livelocked.
const POLLS_MAX: u64 = 1_000_000;

/// A set of tasks that are killed and paused together, like those of one process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskGroup(usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TaskKey {
    slot: usize,
    number: u64,
}

type BoxedTask = Pin<Box<dyn Future<Output = ()>>>;

struct Task {
    number: u64,
    group: TaskGroup,
    /// `None` while the task is being polled.
    future: Option<(BoxedTask, Waker)>,
    waker: Arc<TaskWaker>,
}

/// Adds its task to the ready queue, unless the task is already queued.
struct TaskWaker {
    key: TaskKey,
    queued: AtomicBool,
    ready: Arc<Mutex<VecDeque<TaskKey>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }
    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            lock(&self.ready).push_back(self.key);
        }
    }
}

fn lock(ready: &Mutex<VecDeque<TaskKey>>) -> MutexGuard<'_, VecDeque<TaskKey>> {
    ready.lock().unwrap_or_else(PoisonError::into_inner)
}

enum TimerAction {
    Wake(Waker),
    Run(Box<dyn FnOnce()>),
}

/// A poll count, and the action to run when the executor reaches it.
type PollTrigger = (u64, Box<dyn FnOnce()>);

struct Timer {
    at_ns: u64,
    number: u64,
    action: TimerAction,
}

impl PartialEq for Timer {
    fn eq(&self, other: &Timer) -> bool {
        self.number == other.number
    }
}
impl Eq for Timer {}
impl PartialOrd for Timer {
    fn partial_cmp(&self, other: &Timer) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Timer {
    fn cmp(&self, other: &Timer) -> std::cmp::Ordering {
        (self.at_ns, self.number).cmp(&(other.at_ns, other.number))
    }
}

#[derive(Default)]
struct GroupState {
    dead: bool,
    paused: bool,
    deferred: Vec<TaskKey>,
}

struct Inner {
    now_ns: Cell<u64>,
    next_number: Cell<u64>,
    timers: RefCell<BinaryHeap<Reverse<Timer>>>,
    tasks: RefCell<Vec<Option<Task>>>,
    free: RefCell<Vec<usize>>,
    ready: Arc<Mutex<VecDeque<TaskKey>>>,
    groups: RefCell<Vec<GroupState>>,
    rng: SimRng,
    trace: Cell<u64>,
    polls: Cell<u64>,
    triggers: RefCell<Vec<PollTrigger>>,
    next_trigger: Cell<u64>,
}

/// A handle to the executor. Cloning is cheap.
#[derive(Clone)]
pub struct Executor(Rc<Inner>);

impl Executor {
    /// Creates an executor at virtual time 0. `seed` determines the order of ready tasks.
    pub fn new(seed: u64) -> Executor {
        Executor(Rc::new(Inner {
            now_ns: Cell::new(0),
            next_number: Cell::new(1),
            timers: RefCell::default(),
            tasks: RefCell::default(),
            free: RefCell::default(),
            ready: Arc::default(),
            groups: RefCell::default(),
            rng: SimRng::new(seed, Stream::Tasks, 0),
            trace: Cell::new(0x9e37_79b9_7f4a_7c15),
            polls: Cell::new(0),
            triggers: RefCell::default(),
            next_trigger: Cell::new(u64::MAX),
        }))
    }

    /// Returns the virtual time in nanoseconds since the start of the run.
    pub fn now_ns(&self) -> u64 {
        self.0.now_ns.get()
    }

    /// Mixes `value` into the trace hash.
    pub fn add_to_trace(&self, value: u64) {
        let mixed = (self.0.trace.get() ^ value).wrapping_mul(0xff51_afd7_ed55_8ccd);
        self.0.trace.set(mixed ^ (mixed >> 32));
    }

    /// Returns the trace hash, which covers every poll and every value passed to [`Executor::add_to_trace`].
    pub fn trace(&self) -> u64 {
        self.0.trace.get()
    }

    /// Returns the number of task polls so far.
    pub fn polls(&self) -> u64 {
        self.0.polls.get()
    }

    /// Creates an empty task group.
    pub fn new_group(&self) -> TaskGroup {
        let mut groups = self.0.groups.borrow_mut();
        groups.push(GroupState::default());
        TaskGroup(groups.len() - 1)
    }

    /// Returns whether `group` has not been killed.
    pub fn is_alive(&self, group: TaskGroup) -> bool {
        !self.0.groups.borrow()[group.0].dead
    }

    /// Spawns a task in `group`. If the group has been killed, the future is dropped.
    pub fn spawn(&self, group: TaskGroup, future: impl Future<Output = ()> + 'static) {
        if !self.is_alive(group) {
            return;
        }
        let slot = self.0.free.borrow_mut().pop();
        let mut tasks = self.0.tasks.borrow_mut();
        let slot = slot.unwrap_or_else(|| {
            tasks.push(None);
            tasks.len() - 1
        });
        let key = TaskKey { slot, number: self.allocate_number() };
        let flag = Arc::new(TaskWaker { key, queued: AtomicBool::new(false), ready: self.0.ready.clone() });
        let waker = Waker::from(flag.clone());
        tasks[slot] = Some(Task { number: key.number, group, future: Some((Box::pin(future), waker)), waker: flag });
        drop(tasks);
        self.wake(key);
    }

    fn wake(&self, key: TaskKey) {
        let flag = self.0.tasks.borrow()[key.slot].as_ref().map(|task| task.waker.clone());
        if let Some(flag) = flag.filter(|flag| flag.key == key) {
            flag.wake();
        }
    }

    fn allocate_number(&self) -> u64 {
        self.0.next_number.replace(self.0.next_number.get() + 1)
    }

    /// Drops all tasks of `group`. Timers that would have woken them have no effect.
    pub fn kill(&self, group: TaskGroup) {
        self.0.groups.borrow_mut()[group.0].dead = true;
        let mut dead = Vec::new();
        for (slot, task) in self.0.tasks.borrow_mut().iter_mut().enumerate() {
            // The task that is being polled is dropped when its poll returns.
            if task.as_ref().is_some_and(|t| t.group == group && t.future.is_some()) {
                dead.push(task.take());
                self.0.free.borrow_mut().push(slot);
            }
        }
        drop(dead);
    }

    /// Pauses or resumes the tasks of `group`, like SIGSTOP and SIGCONT.
    pub fn pause(&self, group: TaskGroup, paused: bool) {
        let deferred = {
            let state = &mut self.0.groups.borrow_mut()[group.0];
            state.paused = paused;
            if paused { Vec::new() } else { std::mem::take(&mut state.deferred) }
        };
        lock(&self.0.ready).extend(deferred);
    }

    /// Runs `action` at the virtual time `at_ns`, or at the current time if that has passed.
    pub fn run_at(&self, at_ns: u64, action: impl FnOnce() + 'static) {
        self.add_timer(at_ns, TimerAction::Run(Box::new(action)));
    }

    /// Wakes `waker` at the virtual time `at_ns`, or at the current time if that has passed.
    pub fn wake_at(&self, at_ns: u64, waker: Waker) {
        self.add_timer(at_ns, TimerAction::Wake(waker));
    }

    fn add_timer(&self, at_ns: u64, action: TimerAction) {
        let timer = Timer { at_ns: at_ns.max(self.now_ns()), number: self.allocate_number(), action };
        self.0.timers.borrow_mut().push(Reverse(timer));
    }

    /// Sleeps until the virtual time `at_ns`.
    pub async fn sleep_until(&self, at_ns: u64) {
        let mut armed = false;
        std::future::poll_fn(|context| {
            if self.now_ns() >= at_ns {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut armed, true) {
                self.wake_at(at_ns, context.waker().clone());
            }
            Poll::Pending
        })
        .await;
    }

    /// Sleeps for `ns` nanoseconds of virtual time.
    pub async fn sleep(&self, ns: u64) {
        self.sleep_until(self.now_ns() + ns).await;
    }

    /// Polls tasks until none is ready, without advancing virtual time.
    ///
    /// # Panics
    /// Panics after 1,000,000 polls, which indicates a livelock.
    pub fn run_ready(&self) {
        for _ in 0..POLLS_MAX {
            let Some(key) = self.take_ready() else { return };
            if self.polls() >= self.0.next_trigger.get() {
                self.fire_triggers();
            }
            self.poll(key);
        }
        panic!("livelock at {} ns: tasks keep waking each other", self.now_ns());
    }

    /// Runs `action` between two polls, after `polls` further polls, regardless of the virtual time.
    pub fn after_polls(&self, polls: u64, action: impl FnOnce() + 'static) {
        let at = self.polls() + polls;
        self.0.triggers.borrow_mut().push((at, Box::new(action)));
        self.0.next_trigger.set(at.min(self.0.next_trigger.get()));
    }

    fn fire_triggers(&self) {
        let triggers = self.0.triggers.take();
        let (due, left): (Vec<_>, Vec<_>) = triggers.into_iter().partition(|(at, _)| *at <= self.polls());
        self.0.next_trigger.set(left.iter().map(|(at, _)| *at).min().unwrap_or(u64::MAX));
        self.0.triggers.replace(left);
        due.into_iter().for_each(|(_, action)| action());
    }

    fn take_ready(&self) -> Option<TaskKey> {
        let mut ready = lock(&self.0.ready);
        let n = ready.len() as u64;
        // Mostly FIFO, but 25% of the time a random ready task runs first.
        if n > 1 && self.0.rng.ratio(1, 4) {
            return ready.swap_remove_front(self.0.rng.below(n) as usize);
        }
        ready.pop_front()
    }

    fn poll(&self, key: TaskKey) {
        let taken = {
            let mut tasks = self.0.tasks.borrow_mut();
            let Some(task) = tasks[key.slot].as_mut().filter(|task| task.number == key.number) else { return };
            let state = &mut self.0.groups.borrow_mut()[task.group.0];
            if state.paused {
                state.deferred.push(key);
                return;
            }
            task.waker.queued.store(false, Ordering::Relaxed);
            task.future.take().map(|(future, waker)| (future, waker, task.group))
        };
        let Some((mut future, waker, group)) = taken else { return };
        self.add_to_trace(key.number);
        self.add_to_trace(self.now_ns());
        self.0.polls.set(self.polls() + 1);
        let done = future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
        if done || !self.is_alive(group) {
            let task = self.0.tasks.borrow_mut()[key.slot].take();
            self.0.free.borrow_mut().push(key.slot);
            drop((task, future));
        } else if let Some(task) = &mut self.0.tasks.borrow_mut()[key.slot] {
            task.future = Some((future, waker));
        }
    }

    /// Advances virtual time to the next timer and fires it. If no timer is due by `until_ns`, advances to `until_ns`
    /// and returns false.
    pub fn advance(&self, until_ns: u64) -> bool {
        let next = {
            let mut timers = self.0.timers.borrow_mut();
            if timers.peek().is_some_and(|Reverse(timer)| timer.at_ns <= until_ns) { timers.pop() } else { None }
        };
        let Some(Reverse(timer)) = next else {
            self.0.now_ns.set(until_ns.max(self.now_ns()));
            return false;
        };
        self.0.now_ns.set(timer.at_ns.max(self.now_ns()));
        match timer.action {
            TimerAction::Wake(waker) => waker.wake(),
            TimerAction::Run(run) => run(),
        }
        true
    }

    /// Drops all tasks, timers and triggers, which breaks the `Rc` cycles that they hold.
    pub fn clear(&self) {
        let tasks = std::mem::take(&mut *self.0.tasks.borrow_mut());
        drop(tasks);
        let timers = std::mem::take(&mut *self.0.timers.borrow_mut());
        drop(timers);
        let triggers = self.0.triggers.take();
        drop(triggers);
        lock(&self.0.ready).clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(exec: &Executor, until_ns: u64) {
        loop {
            exec.run_ready();
            if !exec.advance(until_ns) {
                return;
            }
        }
    }

    fn log() -> (Rc<RefCell<Vec<u64>>>, impl Fn(u64) + Clone) {
        let log = Rc::new(RefCell::new(Vec::new()));
        let write = log.clone();
        (log, move |v| write.borrow_mut().push(v))
    }

    #[test]
    fn time_advances_to_the_next_timer() {
        let exec = Executor::new(1);
        let (log, write) = log();
        for ns in [30, 10, 20] {
            let exec2 = exec.clone();
            let write = write.clone();
            exec.spawn(exec.new_group(), async move {
                exec2.sleep(ns).await;
                write(exec2.now_ns());
            });
        }
        run(&exec, 25);
        assert_eq!(*log.borrow(), [10, 20]);
        assert_eq!(exec.now_ns(), 25);
        run(&exec, 100);
        assert_eq!(*log.borrow(), [10, 20, 30]);
    }

    #[test]
    fn killed_group_drops_its_tasks_and_frees_their_slots() {
        let exec = Executor::new(1);
        let (log, write) = log();
        let dead = exec.new_group();
        let other = exec.new_group();
        let held = Rc::new(());
        for group in [dead, other] {
            let exec2 = exec.clone();
            let write = write.clone();
            let held = held.clone();
            exec.spawn(group, async move {
                exec2.sleep(10).await;
                write(group.0 as u64);
                drop(held);
            });
        }
        exec.run_ready();
        exec.kill(dead);
        assert_eq!(Rc::strong_count(&held), 2, "the killed task must release its captures");
        let write2 = write.clone();
        exec.spawn(other, async move { write2(77) });
        exec.spawn(dead, async { unreachable!("a killed group must not run tasks") });
        run(&exec, 100);
        assert_eq!(*log.borrow(), [77, 1]);
    }

    #[test]
    fn paused_group_runs_only_after_resume() {
        let exec = Executor::new(1);
        let (log, write) = log();
        let group = exec.new_group();
        let exec2 = exec.clone();
        exec.spawn(group, async move {
            exec2.sleep(10).await;
            write(exec2.now_ns());
        });
        exec.run_ready();
        exec.pause(group, true);
        run(&exec, 50);
        assert!(log.borrow().is_empty());
        exec.pause(group, false);
        run(&exec, 60);
        assert_eq!(*log.borrow(), [50]);
    }

    #[test]
    fn seed_determines_task_order_and_trace() {
        let run_seed = |seed| {
            let exec = Executor::new(seed);
            let (log, write) = log();
            for n in 0..50 {
                let write = write.clone();
                let exec2 = exec.clone();
                exec.spawn(exec.new_group(), async move {
                    exec2.sleep(5).await;
                    write(n);
                });
            }
            exec.spawn(exec.new_group(), std::future::pending());
            run(&exec, 10);
            let order = log.borrow().clone();
            (order, exec.trace())
        };
        assert_eq!(run_seed(1), run_seed(1));
        assert_ne!(run_seed(1).0, run_seed(2).0);
        assert_ne!(run_seed(1).1, run_seed(2).1);
    }

    #[test]
    #[should_panic(expected = "livelock")]
    fn livelock_is_detected() {
        let exec = Executor::new(1);
        exec.spawn(exec.new_group(), async {
            loop {
                ringkv_storage::disk::fault::testing::yield_once().await;
            }
        });
        exec.run_ready();
    }
}

//! The watchdog, which finds cores whose event loop has stopped. It decides `/livez`, and feeds systemd's watchdog.
//!
//! The main thread keeps a message in each core's mailbox. A core that takes none is *stalled*. A restart cannot help a
//! core that only lacks CPU time, so the time for which its thread waits for a CPU does not count. A core is *hung*
//! once its thread has slept or computed for [`HANG_TIME`] without taking a message.

use crate::host::core_thread::{CoreMessage, Mailbox};
use crate::systemd::Systemd;
use ringkv_storage::util::lock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Handle;

/// The time between two checks. A check never counts for more, so a pause of the whole process is no stall.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A store is stalled once its core has taken no message, or its disk has not finished a WAL write, for this long.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(5);
/// The time after which a core is hung.
pub const HANG_TIME: Duration = Duration::from_secs(60);

/// Watches the cores of one node. Clones share their state.
#[derive(Clone, Default)]
pub struct Watchdog(Arc<Mutex<Vec<Core>>>);

struct Core {
    mailbox: Mailbox,
    stores: Vec<u16>,
    /// The number of messages that the core had taken at the last check.
    messages: u64,
    stall: Stall,
}

/// The time since a core has last taken a message.
#[derive(Clone, Copy, Debug, Default)]
struct Stall {
    total: Duration,
    /// The part of `total` in which the thread has not waited for a CPU.
    counted: Duration,
    /// The state of the thread at the last check.
    thread: Option<ThreadState>,
}

#[derive(Clone, Copy, Debug)]
struct ThreadState {
    is_runnable: bool,
    cpu_time: Duration,
}

impl ThreadState {
    /// Reads the state of a thread of this process; see proc_pid_stat(5).
    fn read(thread_id: i32) -> Option<ThreadState> {
        let stat = std::fs::read_to_string(format!("/proc/self/task/{thread_id}/stat")).ok()?;
        let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
        let is_runnable = fields.next()? == "R";
        let user_ticks: u64 = fields.nth(10)?.parse().ok()?;
        let system_ticks: u64 = fields.next()?.parse().ok()?;
        let cpu_ms = (user_ticks + system_ticks) * 1000 / rustix::param::clock_ticks_per_second();
        Some(ThreadState { is_runnable, cpu_time: Duration::from_millis(cpu_ms) })
    }
}

impl Stall {
    /// Adds a check without progress. A thread whose state is unknown counts as asleep.
    fn extend(&mut self, thread: Option<ThreadState>) {
        self.total += CHECK_INTERVAL;
        self.counted += match thread.filter(|thread| thread.is_runnable) {
            Some(now) => now.cpu_time.saturating_sub(self.thread.unwrap_or(now).cpu_time).min(CHECK_INTERVAL),
            None => CHECK_INTERVAL,
        };
        self.thread = thread;
    }

    fn is_stalled(&self) -> bool {
        self.total >= STALL_TIME
    }

    fn is_hung(&self) -> bool {
        self.counted >= HANG_TIME
    }

    fn cause(&self) -> &'static str {
        match self.thread {
            None => "the state of its thread is unknown",
            Some(ThreadState { is_runnable: false, .. }) => "its thread is blocked",
            Some(_) if self.counted < self.total / 2 => "its thread gets too little CPU time",
            Some(_) => "its thread is computing",
        }
    }
}

impl Core {
    fn check(&mut self, number: usize) {
        let Some(progress) = self.mailbox.progress() else { return self.stall = Stall::default() };
        let before = self.stall;
        let messages = progress.messages.load(Relaxed);
        if messages == self.messages {
            self.stall.extend(ThreadState::read(progress.thread_id.load(Relaxed)));
        } else {
            self.stall = Stall::default();
        }
        self.messages = messages;
        if self.mailbox.queued() == 0 {
            self.mailbox.post(CoreMessage::Probe);
        }

        let seconds = self.stall.total.max(before.total).as_secs();
        let cause = self.stall.cause();
        if self.stall.is_hung() && !before.is_hung() {
            tracing::error!("core {number} has hung for {seconds} s, so /livez fails: {cause}; restart the node");
        } else if self.stall.is_stalled() && !before.is_stalled() {
            tracing::warn!("core {number} has stalled for {seconds} s: {cause}; check the CPU load and the disk");
        } else if before.is_stalled() && !self.stall.is_stalled() {
            tracing::info!("core {number} runs again after {seconds} s");
        }
    }
}

impl Watchdog {
    /// Starts the checks on the main thread's `runtime`. systemd thus also notices if that thread hangs.
    pub(crate) fn start(runtime: &Handle, systemd: Systemd) -> Watchdog {
        let watchdog = Watchdog::default();
        runtime.spawn(watchdog.clone().run(systemd));
        watchdog
    }

    async fn run(self, systemd: Systemd) {
        loop {
            self.cores().iter_mut().enumerate().for_each(|(number, core)| core.check(number));
            if self.hung_core().is_none() {
                systemd.alive();
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Starts to watch the next core, which runs `stores`.
    pub(crate) fn watch(&self, mailbox: Mailbox, stores: Vec<u16>) {
        mailbox.post(CoreMessage::Probe);
        self.cores().push(Core { mailbox, stores, messages: 0, stall: Stall::default() });
    }

    /// Returns whether the core of `store` is stalled.
    pub(crate) fn is_stalled(&self, store: u16) -> bool {
        self.cores().iter().any(|core| core.stall.is_stalled() && core.stores.contains(&store))
    }

    /// Returns the number of a hung core.
    pub(crate) fn hung_core(&self) -> Option<usize> {
        self.cores().iter().position(|core| core.stall.is_hung())
    }

    fn cores(&self) -> MutexGuard<'_, Vec<Core>> {
        lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the stall after 10 minutes in which the thread gets `cpu_ms` per check.
    fn stall(is_runnable: bool, cpu_ms: u64) -> Stall {
        let mut stall = Stall::default();
        for check in 0..600 {
            stall.extend(Some(ThreadState { is_runnable, cpu_time: Duration::from_millis(check * cpu_ms) }));
        }
        stall
    }

    #[test]
    fn blocked_or_looping_core_hangs_and_a_starved_one_only_stalls() {
        assert!(stall(false, 0).is_hung());
        assert!(stall(true, 1000).is_hung());
        for cpu_ms in [0, 10] {
            let starved = stall(true, cpu_ms);
            assert!(starved.is_stalled() && !starved.is_hung());
        }
    }

    #[test]
    fn running_thread_is_runnable_and_gains_cpu_time() {
        let read = || ThreadState::read(rustix::thread::gettid().as_raw_pid()).unwrap();
        let first = read();
        assert!(first.is_runnable);
        assert!((0..10_000_000).any(|_| read().cpu_time > first.cpu_time));
    }
}

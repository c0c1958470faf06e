//! The limits of one run of a script.

use crate::limits::{COMMAND_BYTES_MAX, SMALL_BYTES};
use rustix::time::{ClockId, clock_gettime};
use std::cell::{Cell, OnceCell, RefCell};
use std::sync::Weak;
use std::time::{Duration, Instant};

/// The number of bytes that are copied or compared in one step.
pub const BYTES_PER_STEP: usize = 64;

/// The resources of one run.
#[derive(Clone, Copy)]
pub struct Limits {
    /// Instructions of Lua, and the equivalent work of library functions.
    steps: usize,
    /// A single instruction can take long, for example if it joins long strings, so the time has a limit too.
    cpu_time: Duration,
    /// The number of instructions between two checks.
    pub check_interval: u32,
    /// The memory of Lua, including garbage.
    pub memory_bytes: usize,
    /// The size of one command, of one reply, and by which the values of the keys may grow.
    pub data_bytes: usize,
}

impl Limits {
    /// The limits on a worker's thread.
    pub const SHORT: Limits = Limits {
        steps: 20_000,
        cpu_time: Duration::from_millis(2),
        check_interval: 16,
        memory_bytes: 512 << 10,
        data_bytes: SMALL_BYTES,
    };
    /// The limits of the first run on another thread.
    pub const MEDIUM: Limits = Limits {
        steps: 500_000,
        cpu_time: Duration::from_millis(50),
        check_interval: 64,
        memory_bytes: 16 << 20,
        data_bytes: 4 << 20,
    };
    /// The limits that clients see. [`Limit::text`] repeats them.
    pub const LONG: Limits = Limits {
        steps: 50_000_000,
        cpu_time: Duration::from_secs(5),
        check_interval: 64,
        memory_bytes: 64 << 20,
        data_bytes: COMMAND_BYTES_MAX,
    };
}

/// A resource that a script has used up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    Steps,
    Memory,
    Data,
    Pattern,
    Nesting,
}

impl Limit {
    pub fn text(self) -> &'static str {
        match self {
            Limit::Steps => "the script exceeds 50 million instructions or 5 s of CPU time; let it do less",
            Limit::Memory => "the script exceeds 64 MiB of memory; let it handle less data",
            Limit::Data => "a command, a reply or the writes of the script exceed 32 MiB; let it handle less data",
            Limit::Pattern => "matching a string pattern takes too many steps; use a simpler pattern or shorter text",
            Limit::Nesting => "the reply of the script is nested too deeply; return fewer levels of tables",
        }
    }
}

/// The reason for which a run has no effect. A script cannot catch it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Stop {
    Limit(Limit),
    /// The script needs something that the proxy does not offer. Holds the text of the error, with its code.
    Refused(String),
    /// The script does not compile.
    Syntax(String),
}

/// The resources that the current run has left.
pub struct Budget {
    pub limits: Limits,
    /// If this is set, the run stops once its value is dropped.
    pub caller: OnceCell<Weak<()>>,
    steps_left: Cell<usize>,
    /// The start of the run, and the thread's CPU time then.
    started: Cell<(Instant, Duration)>,
    stop: RefCell<Option<Stop>>,
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Budget {
    pub fn new(limits: Limits) -> Budget {
        let started = Cell::new((Instant::now(), cpu_time()));
        Budget {
            limits,
            caller: OnceCell::new(),
            steps_left: Cell::new(limits.steps),
            started,
            stop: RefCell::default(),
        }
    }

    /// Begins the next run.
    pub fn restart(&self) {
        self.steps_left.set(self.limits.steps);
        self.started.set((Instant::now(), cpu_time()));
    }

    /// Records the first reason to stop, and returns the error that unwinds the script.
    pub fn stop(&self, reason: Stop) -> mlua::Error {
        self.stop.borrow_mut().get_or_insert(reason);
        mlua::Error::runtime("the script is stopped")
    }

    /// Like [`Budget::stop`], for a limit.
    pub fn exceed(&self, limit: Limit) -> mlua::Error {
        self.stop(Stop::Limit(limit))
    }

    /// Returns the reason for which the run has stopped.
    pub fn stopped(&self) -> Option<Stop> {
        self.stop.borrow().clone()
    }

    /// Takes `steps` before their work is done. Fails if the run must stop, now or since an earlier call.
    pub fn charge(&self, steps: usize) -> mlua::Result<()> {
        self.charge_as(Limit::Steps, steps)
    }

    /// Like [`Budget::charge`], and names `limit` as the reason.
    pub fn charge_as(&self, limit: Limit, steps: usize) -> mlua::Result<()> {
        let (started, cpu_before) = self.started.get();
        let time_max = self.limits.cpu_time;
        // The CPU clock needs a system call, and cannot be ahead of the other one.
        let is_late = started.elapsed() > time_max && cpu_time().saturating_sub(cpu_before) > time_max;
        let is_abandoned = self.caller.get().is_some_and(|caller| caller.strong_count() == 0);
        let may_continue = !is_late && !is_abandoned && self.stop.borrow().is_none();
        let left = self.steps_left.get().checked_sub(steps).filter(|_| may_continue);
        self.steps_left.set(left.ok_or_else(|| self.exceed(limit))?);
        Ok(())
    }
}

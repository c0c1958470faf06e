//! The throttle that balances flushes, compactions and scrubbing against client requests.
//!
//! The jobs share a core with the event loop. The throttle has four inputs: compaction pressure, level-0 runs,
//! memtable fill, and the flush lag behind the WAL. Besides the engine's admission control, it has two outputs:
//!
//! - `write` delays write replies, so that clients write no faster than the jobs can process the data.
//! - `cpu` limits each job's CPU share, so that requests stay fast while there is little background debt.
//!
//! The policy is in [`ringkv_storage::throttle`], and this module enforces it. See `docs/design/load.md`.

mod cpu;
mod write;

pub(super) use self::write::DelayedReply;

use self::cpu::CpuThrottle;
use self::write::WriteThrottle;

#[derive(Default)]
pub(super) struct Throttle {
    pub(super) write: WriteThrottle,
    pub(super) cpu: CpuThrottle,
}

impl Throttle {
    /// Returns the time at which the next delayed reply or sleeping job is due, boot ns.
    pub(super) fn next_deadline_ns(&self) -> u64 {
        self.write.next_deadline_ns().min(self.cpu.next_deadline_ns())
    }
}

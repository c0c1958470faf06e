//! A linearizability checker for key-value histories.
//!
//! A history is linearizable if some sequential order of its operations respects real time and produces every observed
//! result (Herlihy and Wing 1990). Keys are independent registers, so each key is checked separately. The search is
//! that of Wing and Gong (1993), with the memoization of Lowe (2017) and Porcupine. The `search` module adds pruning
//! rules for registers.
//!
//! # History format
//! A history has one JSON object per line, as written by `kvbench --history` and `kvsim run --history`. Blank lines are
//! skipped.
//!
//! ```text
//! {"client":3,"key":"k17","op":"put","value":"3.42","call":1200,"return":1900,"outcome":"ok","version":12}
//! {"client":4,"key":"k17","op":"get","value":"3.42","call":1950,"return":2100,"outcome":"ok","version":12}
//! {"client":4,"key":"k17","op":"get","value":null,"call":2150,"return":2300,"outcome":"ok"}
//! {"client":3,"key":"k17","op":"delete","call":2000,"return":2200,"outcome":"ok","version":13}
//! {"client":5,"key":"k17","op":"put","value":"5.1","call":2000,"outcome":"unknown"}
//! {"client":5,"key":"k17","op":"put","value":"5.2","call":2400,"return":2500,"outcome":"failed"}
//! ```
//!
//! | Field | Meaning |
//! |---|---|
//! | `client` | Client ID. One client's operations may overlap. |
//! | `key` | Any string. Binary keys are written as hex. |
//! | `op` | `put`, `delete` or `get`. |
//! | `value` | A string that identifies the value written or read. Null or missing if a get found no value. |
//! | `call` | Invocation time. All times use one clock and one arbitrary unit. |
//! | `return` | Response time. Required if the outcome is `ok`. |
//! | `outcome` | `ok`, `failed` (definitely not applied) or `unknown`. |
//! | `version` | Raft log index of a successful write, or of the write that a get observed. Missing or 0 if not recorded. |
//! | `shard` | Optional shard ID. It allows versions to be compared across the keys of a shard. |
//!
//! Every key is initially absent. An operation precedes another if its `return` is less than the other's `call`; equal
//! times are concurrent. A write with an unknown outcome may take effect at any time after its call, or never. The
//! check is strictest when every put has a unique value.
//!
//! # Versions
//! Recorded versions must be consistent with every write being applied exactly once. [`Finding`] lists the violations.

mod check;
mod explain;
mod history;
mod mutate;
mod search;
mod versions;

pub use check::{Finding, Report, check, check_with};
pub use history::{HistoryError, Kind, Op, Outcome, read, write};
pub use mutate::Mutation;

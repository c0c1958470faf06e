//! A linearizability checker for key-value histories.
//!
//! A history is linearizable if some sequential order of its operations respects real time and produces every observed
//! result (Herlihy and Wing 1990). Keys are independent, so each key is checked separately. The search is that of
//! Wing and Gong (1993), with the memoization of Lowe (2017) and Porcupine. The `search` module adds pruning rules.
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
//! {"client":6,"key":"c","op":"cas","value":"x","expect":"absent","call":10,"return":20,"outcome":"ok","version":7}
//! {"client":7,"key":"c","op":"cas","value":"y","expect":{"version":5},"call":30,"return":40,"outcome":"mismatch"}
//! {"client":7,"key":"c","op":"cas","value":null,"expect":{"value":"x"},"call":50,"outcome":"unknown"}
//! {"client":8,"key":"n","op":"increment","delta":5,"value":"5","call":10,"return":20,"outcome":"ok","version":9}
//! ```
//!
//! | Field | Meaning |
//! |---|---|
//! | `client` | Client ID. One client's operations may overlap. |
//! | `key` | Any string. Binary keys are written as hex. |
//! | `op` | `put`, `delete`, `get`, `cas` (compare-and-set), `increment` or `event`. |
//! | `value` | A string that identifies the value written or read. Null or missing stands for no value, so such a `cas` deletes. For an `increment`, the sum if it is known. |
//! | `expect` | The condition of a `cas`: `"absent"`, `{"value":"x"}` or `{"version":7}`. |
//! | `delta` | The signed 64-bit number that an `increment` adds to a decimal value. An absent key counts as 0. |
//! | `call` | Invocation time. All times use one clock and one arbitrary unit. |
//! | `return` | Response time. Required if the outcome is `ok` or `mismatch`. |
//! | `outcome` | `ok`, `mismatch` (the condition did not hold), `failed` (definitely not applied) or `unknown`. |
//! | `version` | Version of a successful write, or of the value that a get or a mismatch found. Missing or 0 if not recorded. |
//! | `shard` | Optional shard ID. It allows versions to be compared across the keys of a shard. |
//!
//! Every key is initially absent. An operation precedes another if its `return` is less than the other's `call`; equal
//! times are concurrent. A write with an unknown outcome may take effect at any time after its call, or never. The
//! check is strictest when every put has a unique value.
//!
//! # Versions
//! Recorded versions must be consistent with every write being applied exactly once, and no two writes of a key may
//! share a version. On a key with a `cas` or an `increment`, the versions must also rise from write to write.
//! [`Finding`] lists the violations.
//!
//! # Locks
//! A lock needs no operations of its own. Acquiring it is a `cas` from absent to the owner, whose version is the
//! fencing token. Releasing it is a `cas` from the owner to no value. Its expiry is such a release with an unknown
//! outcome, called when the TTL ends. The history is valid only if the holders exclude each other and tokens rise.
//!
//! # Events
//! An `event` has the key, value and version of a write, the watcher as its `client`, and its arrival as both times.
//! Events of one watcher with equal times count in the order of their lines. A watcher must cover all keys and all
//! writes of the history. It must receive each acknowledged write exactly once, in the order of the versions within a
//! shard. Any other event needs a write of its own with an unknown outcome.
//!
//! # Transactions
//! A line with `steps` is a [`Transaction`] on lists, which [`check_lists`] checks for strict serializability. Its keys
//! are independent of those of the other lines. `client`, `call`, `return` and `outcome` are as above.
//!
//! ```text
//! {"client":1,"steps":[{"op":"append","key":"a","value":7},{"op":"read","key":"b","list":[3,5]}],
//!  "call":10,"return":20,"outcome":"ok"}
//! ```
//!
//! The example is one line. Each list is initially empty, and no two appends to it may have the same value. Each run of
//! a closure is a transaction of its own, and has `failed` after a conflict. A plain get or append is a transaction
//! with one step. The reads of a snapshot are one transaction, with the times of the call that took it.

mod check;
mod events;
mod explain;
mod finding;
mod history;
mod lists;
mod mutate;
mod search;
mod versions;

pub use check::{Report, check, check_with};
pub use finding::{EventFault, Finding};
pub use history::{Expect, History, HistoryError, Kind, Op, Outcome, read, read_all, write, write_transactions};
pub use lists::{Anomaly, Dependency, Step, Transaction, check_lists};
pub use mutate::{Mutation, with_stale_list};

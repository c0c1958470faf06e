//! Depth-first searches for a linearization of one key (Wing and Gong 1993; Lowe 2017; Porcupine).
//!
//! Operations with a known result are *required*, and writes with an unknown outcome are *optional*. An operation is
//! *available* if it was called no later than the earliest return among the remaining required operations. A search
//! linearizes available operations one at a time and backtracks at dead ends. It memoizes each visited state.
//!
//! `register` searches keys that have only puts, deletes and gets, with pruning rules that hold only for them.
//! `general` searches all other keys, by the sequential specification in `model`.

pub(crate) mod general;
mod model;
pub(crate) mod register;
mod timeline;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Linearizable,
    Violation,
    /// The search reached its step limit.
    Undecided,
}

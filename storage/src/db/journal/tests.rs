//! Journal tests.

mod basic;
mod corruption;
mod harness;
mod hostile;
mod interrupted;
mod model;
pub(in crate::db) mod power;
mod sync;

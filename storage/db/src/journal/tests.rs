//! Journal tests.

mod basic;
mod corruption;
mod harness;
mod hostile;
mod interrupted;
mod model;
pub(crate) mod power;
mod sync;

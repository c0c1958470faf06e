//! Journal tests.

mod basic;
mod corruption;
pub(crate) mod harness;
mod hostile;
mod interrupted;
mod model;
pub(crate) mod power;
mod sync;

//! The session, driven from outside: step by step, and through chaos.

mod chaos;
mod coalesce;
mod memory;
mod outcomes;
mod pool;
mod seeds;
mod steps;
mod world;

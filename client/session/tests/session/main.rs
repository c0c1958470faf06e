//! Black-box tests of the session: scripted scenarios and randomized fault injection.

mod chaos;
mod coalesce;
mod memory;
mod outcomes;
mod pool;
mod seeds;
mod steps;
mod world;

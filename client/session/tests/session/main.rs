//! Black-box tests of the session: scripted scenarios and randomized fault injection.

mod chaos;
mod coalesce;
mod map_changes;
mod memory;
mod outcomes;
mod pool;
mod rebalance;
mod seeds;
mod steps;
mod world;

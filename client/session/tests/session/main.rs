//! Black-box tests of the session: scripted scenarios and randomized fault injection.

mod chaos;
mod coalesce;
mod eventual;
mod group;
mod identity;
mod large_cluster;
mod large_values;
mod map_changes;
mod memory;
mod outcomes;
mod pool;
mod reasons;
mod rebalance;
mod seeds;
mod steps;
mod world;

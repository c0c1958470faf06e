//! Tests of the controller against a model of the stores and their Raft groups.

mod commands;
mod creation;
mod eventual;
mod fairness;
mod identity;
mod meta_nodes;
mod model;
mod random;
mod recovery;
mod repair;
mod sizes;
mod space;
mod splits;
mod tenants;
mod tokens;

//! The session, driven from outside: step by step, and through chaos.

mod chaos;
mod gather;
mod memory;
mod outcomes;
mod seeds;
mod spread;
mod steps;
mod world;

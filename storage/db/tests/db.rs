//! Integration tests of the embedded database, through its public API.

#![expect(clippy::unwrap_used, reason = "tests may panic")]

mod db {
    mod basics;
    mod budget;
    mod child;
    mod dead_data;
    mod descriptors;
    mod environment;
    mod footprint;
    mod full;
    mod harness;
    mod kill;
    mod limits;
    mod model;
    mod power;
    mod releases;
    mod threads;
    mod trees;
}

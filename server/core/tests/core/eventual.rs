//! Tests of the pure parts of eventual keyspaces. The simulator tests the protocol.

mod hostile;
mod merge;
mod updates;

//! Tests of the commands that change a running cluster.

pub mod compact;
pub mod founding;
pub mod keyspaces;
pub mod membership;
pub mod split;

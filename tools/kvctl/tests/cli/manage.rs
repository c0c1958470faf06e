//! Tests of the commands that change a running cluster.

pub mod clock;
mod compact;
pub mod founding;
pub mod keyspaces;
mod late_requests;
pub mod membership;
mod restart;
mod small_disks;
pub mod split;
mod tenants;

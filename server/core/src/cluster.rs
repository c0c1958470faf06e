//! Membership, placement and leadership: the decisions that concern several nodes.

pub mod gossip;
pub mod leadership;
pub mod meta;
pub mod planner;
pub mod recovery;
pub mod reporter;
pub mod restart_lease;
pub mod spreading;

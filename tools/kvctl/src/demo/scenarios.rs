//! The scripts: the default `tour`, the failover measurement `kills`, the `cart`, and the page's `guided` scenarios.

pub mod cart;
pub mod guided;
pub mod kills;
pub mod tour;

//! The scripts: the default `tour`, the failover measurement `kills`, the `cart`, and the page's `guided` scenarios,
//! which include the `bank`.

mod bank;
pub mod cart;
pub mod guided;
pub mod kills;
pub mod tour;

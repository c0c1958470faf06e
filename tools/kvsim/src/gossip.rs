//! A simulation of gossip alone, with up to 1,000 nodes.
//!
//! The nodes run the production state machine, [`ringkv_core::gossip`], and exchange encoded datagrams over a network
//! that loses, delays, reorders and duplicates them. They have no stores, so this module shares no code with the
//! cluster simulation. A run depends only on its [`Options`].
//!
//! ```
//! use kvsim::gossip::{Options, Scenario, Simulation};
//!
//! let mut simulation = Simulation::new(Options { nodes: 10, ..Options::default() })?;
//! for scenario in [Scenario::Start, Scenario::Death] {
//!     assert!(simulation.run(scenario, &mut |_elapsed_ms| {}).violations.is_empty());
//! }
//! # Ok::<(), String>(())
//! ```

mod checker;
mod cluster;
mod scenario;

pub use scenario::{Report, Scenario, Simulation};

use ringkv_core::gossip::Settings;
use ringkv_wire::gossip::Datagram;

/// The parameters of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The seed of all random choices.
    pub seed: u64,
    /// Number of nodes: 2 to 1,000.
    pub nodes: usize,
    /// Share of the datagrams that the network loses: 0 to 100 percent.
    pub loss_percent: u32,
    /// Duration of [`Scenario::Steady`], in virtual seconds.
    pub steady_seconds: u32,
    /// The settings of every node.
    pub settings: Settings,
    /// A planted bug, for canaries. It may edit each datagram that is sent, and drops it by returning false.
    pub flaw: Option<fn(&mut Datagram) -> bool>,
}

impl Default for Options {
    fn default() -> Options {
        Options { seed: 0, nodes: 100, loss_percent: 5, steady_seconds: 60, settings: Settings::default(), flaw: None }
    }
}

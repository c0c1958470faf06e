//! The scenarios of the gossip simulation. Each begins and ends with a healthy cluster, so they can run in any order
//! after [`Scenario::Start`].

use super::Options;
use super::checker::{Checker, view_error};
use super::cluster::{Cluster, MS, node_id};
use ringkv_wire::gossip::monitor_order;

/// The time within which all nodes must know of one death or one restart: 15 s at the default interval.
const SPREAD_ROUNDS: u64 = 30;
/// The time within which all views must be right after any other change.
const RECOVERY_ROUNDS: u64 = 240;
/// The duration of a lasting fault.
const FAULT_ROUNDS: u64 = 240;
/// The most suspicions that a bad link may cause in that time: the backoff allows 5 for each direction.
const BAD_LINK_SUSPICIONS_MAX: u64 = 10;

/// A fault, and the behavior that is checked. In every scenario, no reachable node may be declared down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Scenario {
    /// All nodes start, and must learn of each other.
    Start,
    /// Nothing fails, apart from the network's usual loss.
    Steady,
    /// One node crashes, and must be down everywhere within 30 rounds.
    Death,
    /// One node crashes together with its three monitors.
    MonitorsDie,
    /// One node restarts at a new address, which must be known everywhere within 30 rounds.
    Restart,
    /// The link between one node and one of its monitors fails for 240 rounds.
    BadLink,
    /// One node receives nothing for 120 rounds, and then sends nothing for as long. The others must stay alive.
    OneWay,
    /// The network loses 30% of the datagrams, and a tenth of the nodes pause for 20 rounds.
    Overload,
    /// Two halves are apart until each sees the other as down, and for 240 more rounds. They must then merge.
    Partition,
    /// All running nodes change their addresses at once. Only the seed's name stays valid.
    Readdress,
    /// All nodes restart at once with other addresses. Only the seed's name stays valid.
    RestartAll,
}

/// The outcome of one scenario.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// Virtual time from the fault until all views were right, in ms. For a partition and for overload, the time
    /// starts at the end of the fault. `None` if the views stayed wrong or the scenario does not change them.
    pub converged_ms: Option<u64>,
    /// Times that a node declared a reachable node down.
    pub false_deaths: u64,
    /// Mean traffic sent per node and second, including IPv4 and UDP headers.
    pub bytes_per_node_s: u64,
    /// The first few failed checks. Empty if the scenario passed.
    pub violations: Vec<String>,
}

/// A simulated cluster on which scenarios run one after another.
pub struct Simulation(Cluster);

impl Simulation {
    /// Creates a cluster of stopped nodes. The first scenario must be [`Scenario::Start`].
    ///
    /// # Errors
    /// A message that names the option that is out of range.
    pub fn new(options: Options) -> Result<Simulation, String> {
        options.settings.validate().map_err(|error| error.to_string())?;
        if !(2..=1000).contains(&options.nodes) {
            return Err(format!("cannot simulate {} nodes; use 2 to 1000", options.nodes));
        }
        if options.loss_percent > 100 {
            return Err(format!("cannot lose {}% of the datagrams; use 0 to 100", options.loss_percent));
        }
        Ok(Simulation(Cluster::new(options)))
    }

    /// Runs one scenario. `progress` is called often with the scenario's virtual time so far, in ms.
    pub fn run(&mut self, scenario: Scenario, progress: &mut dyn FnMut(u64)) -> Report {
        let cluster = &mut self.0;
        let started_ns = cluster.now_ns;
        let bytes_before = cluster.bytes_sent;
        let mut run = Run { cluster, started_ns, progress };
        let converged_ms = run.play(scenario);
        // Suspicions that are still open belong to this scenario.
        run.wait(SPREAD_ROUNDS);
        let node_ms = (cluster.now_ns - started_ns) / MS * cluster.nodes.len() as u64;
        let bytes_per_node_s = (cluster.bytes_sent - bytes_before) * 1000 / node_ms;
        let Checker { false_deaths, violations, .. } = std::mem::take(&mut cluster.checker);
        Report { converged_ms, false_deaths, bytes_per_node_s, violations }
    }
}

struct Run<'a> {
    cluster: &'a mut Cluster,
    started_ns: u64,
    progress: &'a mut dyn FnMut(u64),
}

impl Run<'_> {
    fn play(&mut self, scenario: Scenario) -> Option<u64> {
        let Options { nodes, steady_seconds, settings, .. } = self.cluster.options;
        // A random node comes first, followed by its monitors.
        let mut order: Vec<usize> = (0..nodes).collect();
        order.sort_by_key(|&index| monitor_order(node_id(index)));
        order.rotate_left(self.cluster.random_below(nodes as u64) as usize);
        match scenario {
            Scenario::Start => {
                (0..nodes).for_each(|index| self.cluster.start(index));
                self.converge(RECOVERY_ROUNDS)
            }
            Scenario::Steady => {
                self.wait(u64::from(steady_seconds) * 1000 / settings.interval_ms);
                None
            }
            Scenario::Death => self.crash(&order[..1], SPREAD_ROUNDS),
            Scenario::MonitorsDie => self.crash(&order[..4.min(nodes - 1)], 2 * SPREAD_ROUNDS),
            Scenario::Restart => {
                self.cluster.move_to_new_host(order[0]);
                self.cluster.start(order[0]);
                self.converge_except(order[0])
            }
            Scenario::BadLink => self.bad_link([order[0], order[1]]),
            Scenario::OneWay => self.one_way(order[0]),
            Scenario::Overload => self.overload(&order[..nodes.div_ceil(10)]),
            Scenario::Partition => self.partition(),
            Scenario::Readdress | Scenario::RestartAll => {
                self.cluster.checker.unreachable.extend(0..nodes);
                self.cluster.rotate_addresses();
                if scenario == Scenario::RestartAll {
                    (0..nodes).for_each(|index| self.cluster.start(index));
                }
                self.converge(RECOVERY_ROUNDS)
            }
        }
    }

    fn crash(&mut self, victims: &[usize], limit_rounds: u64) -> Option<u64> {
        victims.iter().for_each(|&index| self.cluster.crash(index));
        let converged_ms = self.converge(limit_rounds);
        self.cluster.checker.unreachable.extend(victims);
        victims.iter().for_each(|&index| self.cluster.start(index));
        self.converge(RECOVERY_ROUNDS);
        converged_ms
    }

    fn bad_link(&mut self, link: [usize; 2]) -> Option<u64> {
        let raised = |cluster: &Cluster| -> u64 {
            let ends = link.iter().flat_map(|&index| &cluster.nodes[index].gossip);
            ends.map(|gossip| gossip.counters().suspicions_raised).sum()
        };
        if self.cluster.nodes.len() == 2 {
            // No third node can relay a refutation.
            self.cluster.checker.unreachable.extend(link);
        }
        let before = raised(self.cluster);
        self.cluster.cuts = [link, [link[1], link[0]]].into();
        self.wait(FAULT_ROUNDS);
        self.cluster.cuts.clear();
        let suspicions = raised(self.cluster) - before;
        if suspicions > BAD_LINK_SUSPICIONS_MAX {
            self.cluster.checker.report(format!("flapping: one bad link caused {suspicions} suspicions"));
        }
        None
    }

    fn one_way(&mut self, victim: usize) -> Option<u64> {
        let nodes = 0..self.cluster.nodes.len();
        self.cluster.checker.sides = nodes.clone().map(|index| index == victim).collect();
        self.cluster.cuts = nodes.clone().map(|other| [other, victim]).collect();
        self.wait(FAULT_ROUNDS / 2);
        self.cluster.cuts = nodes.map(|other| [victim, other]).collect();
        self.wait(FAULT_ROUNDS / 2);
        self.cluster.cuts.clear();
        self.converge(RECOVERY_ROUNDS)
    }

    fn overload(&mut self, paused: &[usize]) -> Option<u64> {
        self.cluster.checker.unreachable.extend(paused);
        self.cluster.loss_percent = self.cluster.loss_percent.max(30);
        self.wait(FAULT_ROUNDS / 4);
        paused.iter().for_each(|&index| self.cluster.pause(index));
        self.wait(20);
        paused.iter().for_each(|&index| self.cluster.resume(index));
        self.wait(FAULT_ROUNDS / 4);
        self.cluster.loss_percent = self.cluster.options.loss_percent;
        self.converge(RECOVERY_ROUNDS)
    }

    fn partition(&mut self) -> Option<u64> {
        let nodes = &mut self.cluster.nodes;
        let half = nodes.len() / 2;
        nodes[half..].iter_mut().for_each(|node| node.side = true);
        self.cluster.checker.sides = nodes.iter().map(|node| node.side).collect();
        self.converge(RECOVERY_ROUNDS);
        self.wait(FAULT_ROUNDS);
        self.cluster.nodes.iter_mut().for_each(|node| node.side = false);
        self.converge(RECOVERY_ROUNDS)
    }

    /// Advances time by a fifth of a round.
    fn step(&mut self) {
        self.cluster.advance(self.cluster.options.settings.interval_ms * MS / 5);
        (self.progress)((self.cluster.now_ns - self.started_ns) / MS);
    }

    fn wait(&mut self, rounds: u64) {
        (0..5 * rounds).for_each(|_| self.step());
    }

    /// Waits for the other nodes to learn of a restart, and then for the restarted node to learn of all of them.
    fn converge_except(&mut self, restarted: usize) -> Option<u64> {
        let others = (0..self.cluster.nodes.len()).filter(|&index| index != restarted).collect();
        let converged_ms = self.converge_views(others, SPREAD_ROUNDS);
        self.converge(RECOVERY_ROUNDS);
        converged_ms
    }

    fn converge(&mut self, limit_rounds: u64) -> Option<u64> {
        self.converge_views((0..self.cluster.nodes.len()).collect(), limit_rounds)
    }

    /// Runs until the view of each observer has been right, and returns the time taken in ms.
    fn converge_views(&mut self, mut observers: Vec<usize>, limit_rounds: u64) -> Option<u64> {
        let from_ns = self.cluster.now_ns;
        let mut error = String::new();
        for _ in 0..5 * limit_rounds {
            self.step();
            // An observer is not checked again once it is right, because a full check takes quadratic time.
            loop {
                let Some(&observer) = observers.last() else { return Some((self.cluster.now_ns - from_ns) / MS) };
                if let Some(found) = view_error(&self.cluster.nodes, observer, self.cluster.now()) {
                    error = found;
                    break;
                }
                observers.pop();
            }
        }
        self.cluster.checker.violations.push(format!("{error}, after {limit_rounds} rounds"));
        None
    }
}

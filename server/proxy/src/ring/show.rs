//! The `kvproxy ring` report: each server's share of the ring, and the keys that a join or leave would move.
//!
//! For comparison, the report also gives the keys that would move under modulo hashing (`hash % N`).

use super::servers::{self, Server, ServersError};
use comfy_table::{Table, TableStyle};
use ringkv_wire::ids::Position;
use ringkv_wire::ring::placement::Ring;
use serde::Serialize;
use std::fmt;

/// Number of positions on the ring, 2^32.
const RING_SIZE: f64 = 4_294_967_296.0;
/// Number of keys sampled to estimate the movement under `hash % N`.
const SAMPLE_KEYS: u32 = 100_000;

/// The report. `Display` prints it as tables.
#[derive(Debug, Serialize)]
pub struct RingReport {
    /// Each server's share, in list order.
    pub servers: Vec<Share>,
    /// The effect of each server leaving (unless it is the only one), followed by the effect of one join.
    pub changes: Vec<Change>,
    /// All virtual nodes in clockwise order, or empty if they were not requested.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tokens: Vec<Token>,
}

/// One server's share of the ring.
#[derive(Debug, Serialize)]
pub struct Share {
    /// The server, as `host:port`.
    pub server: String,
    /// The server's weight. The default is 100.
    pub weight: u16,
    /// Number of virtual nodes.
    pub tokens: usize,
    /// Percentage of the ring that the server owns.
    pub percent: f64,
}

/// The effect of one membership change.
#[derive(Debug, Serialize)]
pub struct Change {
    /// The kind of change: `join` or `leave`.
    pub change: &'static str,
    /// The server that joins or leaves.
    pub server: String,
    /// Percentage of keys that move to another server.
    pub moves_percent: f64,
    /// Percentage of keys that would move under `hash % N`.
    pub modulo_moves_percent: f64,
}

/// A virtual node.
#[derive(Debug, Serialize)]
pub struct Token {
    /// Position on the ring. The virtual node owns the range after the previous one, up to and including this position.
    pub position: u32,
    /// The server that owns the virtual node.
    pub server: String,
}

/// Builds the report for `servers`. It lists all virtual nodes if `tokens` is true.
///
/// `joining` is the server whose join is simulated. The default is a new server of weight 100.
///
/// # Errors
/// If `servers` is empty, or if it has a duplicate or a hash collision, with or without the joining server.
pub fn report(servers: &[Server], joining: Option<Server>, tokens: bool) -> Result<RingReport, ServersError> {
    let ring = servers::ring(servers)?;
    let candidates = || (1..).map(|n| Server { name: format!("new-server:{n}"), weight: 100, credentials: None });
    let is_unused = |server: &Server| servers.iter().all(|other| other.name != server.name);
    let joining = joining.or_else(|| candidates().find(is_unused)).ok_or(ServersError::Empty)?;
    let mut changes = Vec::new();
    for (at, leaving) in servers.iter().enumerate().filter(|_| servers.len() > 1) {
        let mut rest = servers.to_vec();
        rest.remove(at);
        changes.push(change("leave", leaving, (&ring, servers), &rest)?);
    }
    let more: Vec<Server> = servers.iter().chain([&joining]).cloned().collect();
    changes.push(change("join", &joining, (&ring, servers), &more)?);
    let name = |at: usize| servers.get(at).map_or_else(String::new, |server| server.name.clone());
    let all = ring.tokens().map(|(Position(position), at)| Token { position, server: name(at) });
    let tokens = all.filter(|_| tokens).collect();
    Ok(RingReport { servers: shares(servers, &ring), changes, tokens })
}

fn shares(servers: &[Server], ring: &Ring) -> Vec<Share> {
    let mut widths = vec![(0, 0u64); servers.len()];
    for (width, (_, at)) in range_widths(ring.tokens().map(|(position, _)| position.0).collect()).zip(ring.tokens()) {
        widths[at].0 += 1;
        widths[at].1 += width;
    }
    let share = |(server, (tokens, sum)): (&Server, (usize, u64))| Share {
        server: server.name.clone(),
        weight: server.weight,
        tokens,
        percent: sum as f64 / RING_SIZE * 100.0,
    };
    servers.iter().zip(widths).map(share).collect()
}

/// Returns the width of the range that ends at each of the ascending positions `ends`. The first range wraps around.
fn range_widths(ends: Vec<u32>) -> impl Iterator<Item = u64> {
    let mut before = ends.last().map_or(0, |last| i64::from(*last) - (1 << 32));
    ends.into_iter().map(i64::from).map(move |end| end.abs_diff(std::mem::replace(&mut before, end)))
}

/// Computes the keys that move when the server list changes from `before` to `after`.
fn change(
    change: &'static str,
    server: &Server,
    (ring, before): (&Ring, &[Server]),
    after: &[Server],
) -> Result<Change, ServersError> {
    let ring_after = servers::ring(after)?;
    // The tokens of both rings divide the positions into ranges that each have a single owner in either ring.
    let mut edges: Vec<u32> = ring.tokens().chain(ring_after.tokens()).map(|(position, _)| position.0).collect();
    edges.sort_unstable();
    edges.dedup();
    let owner = |ring: &Ring, servers: &[Server], at: u32| {
        ring.first_successor(Position(at), |_| true).and_then(|at| servers.get(at)).map(|server| server.name.clone())
    };
    let has_moved = |&(_, edge): &(u64, u32)| owner(ring, before, edge) != owner(&ring_after, after, edge);
    let moved: u64 = range_widths(edges.clone()).zip(edges).filter(has_moved).map(|(width, _)| width).sum();
    Ok(Change {
        change,
        server: server.name.clone(),
        moves_percent: moved as f64 / RING_SIZE * 100.0,
        modulo_moves_percent: modulo_moves_percent(before, after),
    })
}

/// Estimates, from a sample, the percentage of keys that would move under `hash % N`.
fn modulo_moves_percent(before: &[Server], after: &[Server]) -> f64 {
    let owner_of =
        |servers: &[Server], hash: u64| servers.get((hash % servers.len() as u64) as usize).map(|s| s.name.clone());
    let moves = |key: &u32| {
        let (hash, _) = servers::key_position(format!("key:{key}").as_bytes());
        owner_of(before, hash) != owner_of(after, hash)
    };
    (0..SAMPLE_KEYS).filter(moves).count() as f64 / f64::from(SAMPLE_KEYS) * 100.0
}

impl fmt::Display for RingReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shares = Table::new();
        shares.load_style(TableStyle::new()).set_header(["server", "weight", "virtual nodes", "share"]);
        for share in &self.servers {
            let [weight, tokens] = [usize::from(share.weight), share.tokens].map(|number| number.to_string());
            shares.add_row([share.server.clone(), weight, tokens, format!("{:.2}%", share.percent)]);
        }
        let mut changes = Table::new();
        changes.load_style(TableStyle::new()).set_header(["change", "keys that move", "with hash % N"]);
        for change in &self.changes {
            let moved = [change.moves_percent, change.modulo_moves_percent].map(|percent| format!("{percent:.2}%"));
            let [ring, modulo] = moved;
            changes.add_row([format!("{} {}", change.server, change.change), ring, modulo]);
        }
        write!(f, "{shares}\n\n{changes}")?;
        for token in &self.tokens {
            write!(f, "\n{:#010x} {}", token.position, token.server)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_sum_to_100_and_changes_move_minimal_keys() {
        let servers: Vec<Server> = ["a:1", "b:1", "c:1*200"].map(|server| server.parse().unwrap()).into();
        let summary = report(&servers, None, true).unwrap();
        let sum: f64 = summary.servers.iter().map(|share| share.percent).sum();
        assert!((sum - 100.0).abs() < 1e-6, "{sum}");
        assert_eq!(summary.tokens.len(), 150 + 150 + 300);
        assert!(summary.tokens.is_sorted_by_key(|token| token.position));
        assert_eq!(summary.changes.len(), 4);
        for (share, leave) in summary.servers.iter().zip(&summary.changes) {
            assert!(
                (share.percent - leave.moves_percent).abs() < 1e-6,
                "a leave moves exactly the server's share: {leave:?}"
            );
            assert!(leave.modulo_moves_percent > leave.moves_percent, "{leave:?}");
        }
        let join = &summary.changes[3];
        assert!((15.0..25.0).contains(&join.moves_percent), "the new server has 20% of the weight: {join:?}");
        assert!((70.0..80.0).contains(&join.modulo_moves_percent), "modulo hashing moves 75% of the keys: {join:?}");
    }

    #[test]
    fn single_server_owns_the_whole_ring() {
        let summary = report(&["a:1".parse().unwrap()], Some("b:1".parse().unwrap()), false).unwrap();
        assert!((summary.servers[0].percent - 100.0).abs() < 1e-6);
        assert_eq!(summary.changes.len(), 1);
        assert!(summary.to_string().contains("b:1 join"));
    }
}

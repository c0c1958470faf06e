//! Draws a pool's ring as concentric circles of characters: the leaders outside, and the other replicas inside.
//!
//! An eventual shard has no leader, so its first replica, which clients prefer, is outside.
//!
//! Each character shows the shard at its angle, so a pool with more than about 100 shards is only sampled.

use std::f64::consts::TAU;

use super::{POSITIONS, PoolRing, ShardRange};

/// The radius of the outer circle, in rows. A row is about as high as two columns are wide.
const RADIUS: i32 = 11;
/// The most inner circles. Further replicas are not drawn.
const INNER_CIRCLES_MAX: usize = 4;
const MARKS: &[u8] = b"123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const NO_LEADER: char = '?';
/// ANSI foreground colors, which the nodes take in turn.
const COLORS: [u8; 6] = [36, 33, 35, 32, 34, 31];

/// Returns the character for the node at `index` in the map. All nodes after the 61st share `#`.
pub fn mark(index: usize) -> char {
    MARKS.get(index).map_or('#', |&mark| char::from(mark))
}

/// Returns the drawing, with a legend on its right. `color` adds ANSI escape codes.
pub fn draw(ring: &PoolRing, color: bool) -> String {
    let lacks_leader = ring.shards.iter().any(|shard| outer_node(ring, shard).is_none());
    let legend = [
        format!("pool {}: {} {}shards", ring.pool, ring.shards.len(), if ring.eventual { "eventual " } else { "" }),
        format!("keyspaces: {}", ring.keyspaces.join(", ")),
        String::new(),
        "Position 0 is at the top, and".to_owned(),
        "positions increase clockwise.".to_owned(),
        String::new(),
        format!("outer circle: {}", if ring.eventual { "preferred coordinators" } else { "leaders" }),
        "inner circles: other replicas".to_owned(),
        if lacks_leader { format!("{NO_LEADER}: no leader") } else { String::new() },
    ];
    let line = |row: i32| {
        let circles: String = (-2 * RADIUS - 1..=2 * RADIUS + 1).map(|column| cell(ring, row, column, color)).collect();
        let text = usize::try_from(row + legend.len() as i32 / 2).ok().and_then(|at| legend.get(at));
        format!(" {circles}   {}", text.map_or("", String::as_str)).trim_end().to_owned()
    };
    (-RADIUS..=RADIUS).map(line).collect::<Vec<_>>().join("\n")
}

fn outer_node(ring: &PoolRing, shard: &ShardRange) -> Option<u32> {
    if ring.eventual { shard.nodes.first().copied() } else { shard.leader }
}

/// Returns the character at a row and column, both counted from the center.
fn cell(ring: &PoolRing, row: i32, column: i32, color: bool) -> String {
    let right = f64::from(column) / 2.0;
    let up = f64::from(-row);
    let position = (right.atan2(up).rem_euclid(TAU) / TAU * POSITIONS as f64) as u32;
    let Some(shard) = ring.shards.get(ring.shards.partition_point(|shard| shard.end < position)) else {
        return " ".to_owned();
    };
    let outer = outer_node(ring, shard);
    // `hypot` would need glibc 2.35.
    let distance = (right * right + up * up).sqrt();
    // The outer circle is 2 rows thick, and a gap of 1 row separates it from the inner ones.
    let node = match (f64::from(RADIUS) - distance).round() as i32 {
        0 | 1 if outer.is_none() => return NO_LEADER.to_string(),
        0 | 1 => outer,
        depth @ 3.. => {
            let others = shard.nodes.iter().filter(|&&node| Some(node) != outer);
            others.take(INNER_CIRCLES_MAX).nth(depth as usize - 3).copied()
        }
        _ => None,
    };
    match node.and_then(|node| ring.nodes.iter().position(|share| share.node == node)) {
        Some(index) if color => format!("\x1b[{}m{}\x1b[0m", COLORS[index % COLORS.len()], mark(index)),
        Some(index) => mark(index).to_string(),
        None => " ".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::ring::tests::ring;
    use crate::scene::Scene;

    #[test]
    fn positions_run_clockwise_from_the_top_with_leaders_outside() {
        let mut ring = ring(&Scene::new(4, 3, 2));
        for (shard, leader) in ring.shards.iter_mut().zip([Some(1), Some(2), Some(3), None]) {
            shard.leader = leader;
            shard.nodes = vec![1, 2, 3];
        }
        let quadrants = [(-8, 15), (8, 15), (8, -15), (-8, -15)];
        assert_eq!(quadrants.map(|(row, column)| cell(&ring, row, column, false)).concat(), "123?");
        assert_eq!((-RADIUS..0).map(|row| cell(&ring, row, 1, false)).collect::<String>(), "11 23      ");
        assert!(draw(&ring, false).contains("?: no leader") && !draw(&ring, false).contains('\x1b'));
    }
}

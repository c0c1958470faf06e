//! A whole store flushes as its rota says.

use crate::scene::{KEYS, Scene};
use ringkv_shard::config::Budgets;

#[test]
fn trees_of_one_age_are_flushed_far_apart_before_the_log_is_full() {
    const TREES: usize = 8;
    // Each takes two pages: these fill 8 MiB.
    const PUTS: u64 = 1024;
    let budgets = Budgets { segment_bytes: 2 << 20, log_keep_bytes: 8 << 20, ..Budgets::default() };
    let scene = Scene::within((1, 1, TREES), budgets);
    let mut flushed_at = Vec::new();
    for put in 0..PUTS {
        assert!(scene.put(&format!("k{}", put % KEYS), 6000));
        scene.until(10, || false);
        flushed_at.resize(scene.tables(0).len(), put);
    }
    assert!((TREES..TREES + 3).contains(&flushed_at.len()), "{flushed_at:?}");
    assert!(flushed_at[0] > PUTS * 2 / 5, "none of a young log: {flushed_at:?}");
    assert!(flushed_at.windows(2).all(|two| two[1] - two[0] > PUTS / 32), "{flushed_at:?}");
}

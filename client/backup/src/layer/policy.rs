//! Decides when the layers of a slice are merged, so that a restore reads few layers and little dead data.

use crate::manifest::{LAYERS_MAX, Layer};

fn sum(layers: &[Layer], size: fn(&Layer) -> u64) -> u64 {
    layers.iter().map(size).fold(0, u64::saturating_add)
}

/// Returns whether the deltas have reached half of the full layer. A new full layer then replaces all.
pub fn is_outgrown(layers: &[Layer]) -> bool {
    let Some((full, deltas)) = layers.split_first() else { return false };
    // Deletions are small, but leave dead records in the full layer.
    sum(deltas, |layer| layer.bytes) > full.bytes / 2 || sum(deltas, |layer| layer.records) > full.records / 2
}

/// Returns the number of the first delta to merge with all newer ones, if there are too many layers.
///
/// This is the merge policy of Bigtable (Mathieu et al., "Competitive Data-Structure Dynamization", 2021): afterwards,
/// each delta is larger than all newer ones together. Most backups thus read no old layer at all.
pub fn first_to_merge(layers: &[Layer]) -> Option<usize> {
    let is_small = |&number: &usize| layers[number].bytes <= sum(&layers[number + 1..], |layer| layer.bytes);
    (layers.len() > LAYERS_MAX).then(|| (1..LAYERS_MAX).find(is_small).unwrap_or(LAYERS_MAX - 1))
}

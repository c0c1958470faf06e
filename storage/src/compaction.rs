//! Compaction policy. [`picker`] chooses a compaction, and [`Tree::compact`](crate::tree::Tree::compact) runs it.
//! [`activity`] decides when a tree that receives few writes is flushed, and how much dead data it may keep.

pub mod activity;
#[cfg(test)]
mod model;
pub mod picker;

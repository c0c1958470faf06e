//! Compaction policy. [`picker`] chooses a compaction, and [`Tree::compact`](crate::tree::Tree::compact) runs it.

pub mod picker;

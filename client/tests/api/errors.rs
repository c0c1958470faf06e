//! The errors of calls: their types, their advice, their deadlines, and the handles of other clusters.

mod advice;
mod closures;
mod deadlines;
mod foreign;

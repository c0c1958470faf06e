//! The rules. Each one is a function from the source tree to its findings.

pub mod ceilings;
mod crate_count;
mod dead;
mod documents;
mod imports;
mod line_width;
mod local_paths;
mod markdown_paths;
mod packing;
mod size;
mod words;

use crate::{Finding, Tree};

/// All rules.
pub const ALL: [fn(&Tree) -> Vec<Finding>; 11] = [
    size::check,
    words::check,
    imports::check,
    dead::check,
    documents::check,
    local_paths::check,
    line_width::check,
    markdown_paths::check,
    crate_count::check,
    ceilings::check,
    packing::check,
];

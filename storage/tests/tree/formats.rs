//! Tests that the engine reads and writes its frozen file formats.

pub mod format_v1;
pub mod frozen;

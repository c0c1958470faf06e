//! Presents results: as tables, as charts, and in HdrHistogram's format.

pub mod chart;
pub mod compare;
pub mod figures;
pub mod format;
pub mod hgrm;
pub mod svg;

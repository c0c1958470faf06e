//! How the program was compiled.
//!
//! This crate's settings stand for those of the whole program, so an optimized profile must optimize this crate too.

/// Whether the optimization level is above 0.
pub const IS_OPTIMIZED: bool = cfg!(optimized);

/// Whether the program runs at its full speed: it is optimized, and has no debug assertions.
pub const SUITS_MEASUREMENTS: bool = IS_OPTIMIZED && !cfg!(debug_assertions);

//! HEADER NEEDED.

pub(super) mod apply;
pub(super) mod read;
pub(crate) mod repair;
pub(crate) mod replica;
pub(super) mod snapshot;
pub(super) mod write;

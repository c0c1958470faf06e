//! HEADER NEEDED.

pub(super) mod batch_delay;
pub(super) mod group_commit;

//! HEADER NEEDED.

pub(super) mod inbound;
pub(super) mod ingress;
pub(super) mod peers;

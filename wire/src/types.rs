//! The small types and the limits that the messages share.

pub mod address;
pub mod ids;
pub mod limits;
pub mod range;
pub mod status;
pub mod value;
pub mod version;

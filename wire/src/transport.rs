//! The layers below the messages: handshake, framing and protocol versions.

pub mod frame;
pub mod hello;
pub mod protocol;

//! What hostile and clumsy clients may cost: their own connections.

mod bytes;
mod drain;
mod many_connections;

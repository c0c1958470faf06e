//! Tests of resource limits and shutdown: a hostile or faulty client may lose only its own connection.

mod bytes;
mod drain;
mod flow;
mod many_connections;
mod tenants;

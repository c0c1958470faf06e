//! Tests of access control on a secured cluster. `SECURITY.md` names the promise that each one checks.

mod clients;
mod harness;
mod matrix;
mod requests;

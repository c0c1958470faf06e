//! Tests of access control on a secured cluster. `SECURITY.md` names the promise that each one checks.

mod clients;
mod fairness;
mod harness;
mod matrix;
mod requests;

//! `guide-example PAGE:LINE` runs the Rust block that starts at this line of the guide.
//!
//! The tests run it between a page's shell commands, so it has the seeds and the credential of the reader's shell.

use std::error::Error;
use std::pin::Pin;

type Outcome = Result<(), Box<dyn Error>>;

#[expect(unused, reason = "an example names a result to explain it")]
mod examples {
    use ringkv::scan::Row;
    use ringkv::*;
    use std::time::Duration;

    type Example = fn() -> crate::Outcome;

    pub const ALL: &[(&str, Example)] = include!(concat!(env!("OUT_DIR"), "/examples.rs"));
}

fn main() -> Outcome {
    let name = std::env::args().nth(1).unwrap_or_default();
    let example = examples::ALL.iter().find(|example| example.0 == name);
    example.ok_or(format!("no Rust block starts at `{name}`; pass PAGE:LINE, such as docs/use/ttl.md:22"))?.1()
}

fn block_on(fragment: Pin<Box<dyn Future<Output = Outcome>>>) -> Outcome {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(fragment)
}

async fn connect() -> Result<ringkv::Client, Box<dyn Error>> {
    Ok(ringkv::Builder::from_env()?.connect().await?)
}

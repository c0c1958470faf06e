//! The `expire`, `persist` and `ttl` subcommands, and the syntax of a TTL.

use std::process::ExitCode;
use std::time::Duration;

use humantime::format_duration;
use ringkv::Ttl;
use ringkv_wire::limits::TTL_MS_MAX;
use ringkv_wire::value::ttl_to_ms;
use serde_json::json;

use super::eventual::{Flags, Keyspace};
use super::{KeyArgs, not_found};
use crate::cli::times::parse_duration;
use crate::output::print_result;

/// Parses a TTL with a unit, such as `30s`, and checks its range.
pub fn parse(text: &str) -> Result<Duration, String> {
    const RANGE: &str = "a TTL is 1ms to 100years";
    if text.starts_with('-') {
        return Err(format!("{RANGE}, and cannot be negative"));
    }
    let ttl = parse_duration(text).map_err(|error| format!("{error}; {RANGE}, such as 30s or 7d"))?;
    let is_valid = (Duration::from_millis(1)..=Duration::from_millis(TTL_MS_MAX)).contains(&ttl);
    if is_valid { Ok(ttl) } else { Err(RANGE.to_owned()) }
}

pub async fn expire(KeyArgs { key, target }: KeyArgs, ttl: Duration) -> anyhow::Result<ExitCode> {
    if !target.connect_strong("expire").await?.expire(key, ttl).await? {
        return Ok(not_found());
    }
    print_result(&target.cluster, json!({ "ttl_ms": ttl_to_ms(ttl) }), format!("expires in {}", format_duration(ttl)));
    Ok(ExitCode::SUCCESS)
}

pub async fn persist(KeyArgs { key, target }: KeyArgs) -> anyhow::Result<ExitCode> {
    let client = target.connect_strong("persist").await?;
    let had_ttl = client.persist(&key).await?;
    if !had_ttl && client.ttl(key).await? == Ttl::Absent {
        return Ok(not_found());
    }
    let text = if had_ttl { "TTL removed" } else { "the key has no TTL" };
    print_result(&target.cluster, json!({ "changed": had_ttl }), text);
    Ok(ExitCode::SUCCESS)
}

pub async fn show(KeyArgs { key, target }: KeyArgs) -> anyhow::Result<ExitCode> {
    let client = target.connect().await?;
    let ttl = match Keyspace::find(&client, &target, Flags::default(), None).await? {
        Some(keyspace) => keyspace.ttl(&key).await?,
        None => client.ttl(key).await?,
    };
    if ttl == Ttl::Absent {
        return Ok(not_found());
    }
    let text = ttl.remaining().map_or("no TTL".to_owned(), |ttl| format_duration(ttl).to_string());
    print_result(&target.cluster, json!({ "ttl_ms": ttl.remaining().map(ttl_to_ms) }), text);
    Ok(ExitCode::SUCCESS)
}

//! Reads at the levels that followers may serve.
//!
//! The comparison with the model checks each result against its bound and against the staleness that it reports. This
//! workload also checks that a client's bounded reads never go back behind its own writes and reads.

use super::mix::Job;
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use ringkv_session::{Call, Command, Completion, ReadLevel, Value};
use std::time::Duration;

/// Number of keys for [`read_own_write`]. They are never deleted, so their versions only rise.
const OWN_KEYS: u64 = 4;

fn random_bound(job: &Job) -> ReadLevel {
    ReadLevel::Bounded(Duration::from_millis(*job.rng.pick(&[0, 1, 20, 100, 100, 400, 400, 3_000, u64::MAX])))
}

/// Reads keys that the other workloads change, and some that expire.
pub(super) async fn read(job: &Job) {
    let rng = &job.rng;
    let key = |_| match rng.below(4) {
        0 => format!("ttl{}", rng.below(16)),
        _ => format!("k{}", job.workload.random_key(rng)),
    };
    let level = if job.workload.no_lease || rng.ratio(1, 3) { ReadLevel::Any } else { random_bound(job) };
    // A single get reports no staleness, which does not hold if the clocks are beyond their drift bound.
    let command = if job.workload.no_lease || rng.ratio(1, 5) {
        Command::Get { keyspace: KEYSPACE, key: key(0).into() }
    } else {
        Command::GetMany { keyspace: KEYSPACE, keys: (0..rng.between(1, 3)).map(key).collect() }
    };
    job.submit(Call { level: Some(level), ..job.new_call(command) }).await;
}

/// Puts a key, and then reads it twice with a bound that may be far older than the put.
pub(super) async fn read_own_write(job: &Job) {
    if job.workload.no_lease {
        return;
    }
    let key = Bytes::from(format!("own{}", job.rng.below(OWN_KEYS)));
    let put = Command::Put { keyspace: KEYSPACE, key: key.clone(), value: job.unique_value(16) };
    let Completion::Write(Ok(ack)) = job.submit(job.new_call(put)).await else { return };
    let mut seen = ack.version;
    for _ in 0..2 {
        let get = job.new_call(Command::Get { keyspace: KEYSPACE, key: key.clone() });
        let Completion::Get(Ok(found)) = job.submit(Call { level: Some(random_bound(job)), ..get }).await else {
            return;
        };
        let version = found.map_or(0, |Value { version, .. }| version);
        if version < seen {
            let key = key.escape_ascii();
            job.report_violation(format!("Read your writes: a client read {key} at version {version} after {seen}"));
        }
        seen = version;
    }
}

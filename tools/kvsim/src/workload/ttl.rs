//! Reads of a key around the end of its TTL, when the leader's clock and the log disagree about it.
//!
//! The comparison with the model is the check. It rejects a key that expires before its TTL in log time, that returns
//! after a reply has shown it expired, or that a read still finds when its TTL is over in real time.

use super::mix::{Job, step};
use crate::world::cluster::KEYSPACE;
use bytes::Bytes;
use ringkv_session::{Call, Command as SessionCommand, Completion};
use ringkv_wire::command::{Action, Command};

const KEYS: u64 = 16;

/// Puts a key with a TTL, and reads it twice near its expiry or some time afterward.
pub(super) async fn read_around_expiry(job: &Job) {
    let rng = &job.rng;
    let key = Bytes::from(format!("ttl{}", rng.below(KEYS)));
    let ttl_ms = rng.between(1, *rng.pick(&[5, 100, 1_500]));
    let put = SessionCommand::Put { keyspace: KEYSPACE, key: key.clone(), value: job.unique_value(16) };
    let call = Call { ttl_ms: Some(ttl_ms), ..job.new_call(put) };
    let Completion::Write(Ok(_)) = job.submit(call).await else { return };
    let spread_ms = *rng.pick(&[3, 30, 1_000]);
    job.sleep_ms((ttl_ms + rng.between(0, 2 * spread_ms)).saturating_sub(spread_ms)).await;
    for _ in 0..2 {
        // A get step is evaluated at its entry's log time, and a plain get at the leader's.
        if rng.ratio(1, 5) {
            drop(job.atomic(Command { conditions: Vec::new(), steps: vec![step(&key, Action::Get)] }).await);
        } else {
            let get = job.new_call(SessionCommand::Get { keyspace: KEYSPACE, key: key.clone() });
            job.submit(Call { omits_values: ttl_ms.is_multiple_of(2), ..get }).await;
        }
        job.sleep_ms(rng.between(0, spread_ms)).await;
    }
}

//! Extracts the result of each client method from the driver's reply.

use crate::bytes::{detach, detach_value};
use crate::driver::call_queue::{Interrupted, Reason, Reply};
use crate::request::Commit;
use crate::{Error, Outcome, Result, Value, WriteAck};
use ringkv_session::{
    Arena, Cause, Completion, Error as Detail, EventualReply, Failure, MultiGetResults, Object, QueryReply, ReadSource,
    SessionStats, Status, StepResult,
};
use ringkv_wire::ring::topology::ClusterMap;
use std::sync::Arc;

/// Returns the error for a reply that is not the expected completion.
#[cold]
pub(crate) fn error(reply: Reply, is_write: bool) -> Detail {
    let Interrupted { reason, maybe_sent } =
        reply.err().unwrap_or(Interrupted { reason: Reason::Closed, maybe_sent: true });
    let outcome = if is_write && maybe_sent { Outcome::Unknown } else { Outcome::NotApplied };
    match reason {
        Reason::Closed => Detail::Closed { outcome },
        Reason::Forked => Detail::Forked { outcome },
        Reason::Stalled => Detail::Deadline(Box::new(Failure::new(outcome, Cause::DriverStalled))),
        Reason::UnfitRuntime => {
            Detail::Runtime("its tokio runtime has no timers or no I/O; build the runtime with `enable_all`".into())
        }
    }
}

pub(crate) fn completion(reply: Reply) -> Result<Completion> {
    reply.map_err(|interrupted| error(Err(interrupted), false).into())
}

pub(crate) fn get(reply: Reply) -> Result<Option<Value>> {
    match reply {
        // The session has copied such a value already.
        Ok(Completion::Get(Ok(Some(found)))) if found.value.len() <= Arena::COPY_BYTES_MAX => Ok(Some(found.into())),
        Ok(Completion::Get(result)) => Ok(result?.map(detach_value)),
        other => Err(error(other, false).into()),
    }
}

pub(crate) fn get_with_source(reply: Reply) -> Result<(Option<Value>, ReadSource)> {
    let results = get_many(reply, 1);
    let source = results.source(0);
    let value = results.into_iter().next().transpose()?.map(|found| found.map(detach_value));
    Ok(value.zip(source).ok_or(Detail::Closed { outcome: Outcome::NotApplied })?)
}

pub(crate) fn write(reply: Reply) -> Result<WriteAck> {
    match reply {
        Ok(Completion::Write(result)) => Ok(result?),
        Ok(Completion::Atomic(result)) => Ok(WriteAck { version: result?.version }),
        other => Err(error(other, true).into()),
    }
}

pub(crate) fn atomic(reply: Reply) -> Result<Commit> {
    match reply {
        Ok(Completion::Atomic(result)) => {
            let mut commit = result?;
            for result in &mut commit.results {
                if let StepResult::Value(Some(found)) = result {
                    found.value = detach(std::mem::take(&mut found.value));
                }
            }
            Ok(Commit { version: (commit.version > 0).then_some(commit.version), results: commit.results })
        }
        other => Err(error(other, true).into()),
    }
}

pub(crate) fn eventual(reply: Reply, is_write: bool) -> Result<Box<EventualReply>> {
    match reply {
        Ok(Completion::Eventual(result)) => Ok(result?),
        other => Err(error(other, is_write).into()),
    }
}

pub(crate) fn query(reply: Reply) -> Result<QueryReply, Detail> {
    match reply {
        Ok(Completion::Query(result)) => result.map(|reply| *reply),
        other => Err(error(other, false)),
    }
}

pub(crate) fn get_many(reply: Reply, count: usize) -> MultiGetResults {
    match reply {
        Ok(Completion::GetMany(result)) => result,
        other => MultiGetResults::failed(count, &error(other, false)),
    }
}

pub(crate) fn write_many(reply: Reply, count: usize) -> Vec<Result<WriteAck>> {
    match reply {
        Ok(Completion::WriteMany(results)) => results.into_iter().map(|result| Ok(result?)).collect(),
        other => vec![Err(error(other, true).into()); count],
    }
}

pub(crate) fn map(reply: Reply) -> Result<Arc<ClusterMap>> {
    match reply {
        Ok(Completion::Map(result)) => Ok(result?),
        other => Err(error(other, false).into()),
    }
}

pub(crate) fn stats(reply: Reply) -> Result<SessionStats> {
    match reply {
        Ok(Completion::Stats(result)) => Ok(*result?),
        other => Err(error(other, false).into()),
    }
}

pub(crate) fn status(reply: Reply) -> Result<String> {
    match reply {
        Ok(Completion::Status(result)) => Ok(result?),
        other => Err(error(other, false).into()),
    }
}

pub(crate) fn object(reply: Reply) -> Result<Option<Object>> {
    Ok(eventual(reply, false)?.object)
}

/// Returns the error for a command that was applied, but whose reply lacks the expected result.
pub(crate) fn missing_result() -> Error {
    Detail::ResultEvicted(Box::new(Failure::new(Outcome::Applied, Cause::Replied(Status::ResultEvicted)))).into()
}

//! Extracts the result of each client method from the driver's reply.

use crate::call_queue::{Interrupted, Reason, Reply};
use crate::{Cause, ClusterMap, Error, Failure, MultiGetResults, Outcome, ReadSource, SessionStats, Value, WriteAck};
use ringkv_session::{Commit, Completion, EventualReply};
use ringkv_wire::msg::query::QueryReply;
use std::sync::Arc;

/// Returns the error for a reply that is not the expected completion.
#[cold]
pub(crate) fn error(reply: Reply, is_write: bool) -> Error {
    let Interrupted { reason, maybe_sent } =
        reply.err().unwrap_or(Interrupted { reason: Reason::Closed, maybe_sent: true });
    let outcome = if is_write && maybe_sent { Outcome::Unknown } else { Outcome::NotApplied };
    match reason {
        Reason::Closed => Error::Closed { outcome },
        Reason::Forked => Error::Forked { outcome },
        Reason::Stalled => Error::Deadline(Box::new(Failure::new(outcome, Cause::DriverStalled))),
        Reason::UnfitRuntime => {
            Error::Runtime("its tokio runtime has no timers or no I/O; build the runtime with `enable_all`".into())
        }
    }
}

pub(crate) fn get(reply: Reply) -> Result<Option<Value>, Error> {
    match reply {
        Ok(Completion::Get(result)) => result,
        other => Err(error(other, false)),
    }
}

pub(crate) fn get_with_source(reply: Reply) -> Result<(Option<Value>, ReadSource), Error> {
    let results = get_many(reply, 1);
    let source = results.source(0);
    let value = results.into_iter().next().transpose()?;
    value.zip(source).ok_or(Error::Closed { outcome: Outcome::NotApplied })
}

pub(crate) fn write(reply: Reply) -> Result<WriteAck, Error> {
    match reply {
        Ok(Completion::Write(result)) => result,
        other => Err(error(other, true)),
    }
}

pub(crate) fn atomic(reply: Reply) -> Result<Commit, Error> {
    match reply {
        Ok(Completion::Atomic(result)) => result,
        other => Err(error(other, true)),
    }
}

pub(crate) fn eventual(reply: Reply, is_write: bool) -> Result<Box<EventualReply>, Error> {
    match reply {
        Ok(Completion::Eventual(result)) => result,
        other => Err(error(other, is_write)),
    }
}

pub(crate) fn query(reply: Reply) -> Result<QueryReply, Error> {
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

pub(crate) fn write_many(reply: Reply, count: usize) -> Vec<Result<WriteAck, Error>> {
    match reply {
        Ok(Completion::WriteMany(result)) => result,
        other => vec![Err(error(other, true)); count],
    }
}

pub(crate) fn map(reply: Reply) -> Result<Arc<ClusterMap>, Error> {
    match reply {
        Ok(Completion::Map(result)) => result,
        other => Err(error(other, false)),
    }
}

pub(crate) fn stats(reply: Reply) -> Result<SessionStats, Error> {
    match reply {
        Ok(Completion::Stats(result)) => result.map(|stats| *stats),
        other => Err(error(other, false)),
    }
}

pub(crate) fn status(reply: Reply) -> Result<String, Error> {
    match reply {
        Ok(Completion::Status(result)) => result,
        other => Err(error(other, false)),
    }
}

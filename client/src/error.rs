//! The client's only error type. It classifies the detailed errors of the session and of admin commands.

use crate::Outcome;
use bytes::Bytes;
use ringkv_net::CredentialError;
use ringkv_net::admin::AdminError;
use ringkv_session::transaction::Run;
use ringkv_session::{AbortReason, Cause, Error as Detail, ParseContextError, Status};
use std::fmt;
use std::sync::Arc;

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Returns `Ok(value)` with the error type [`Error`], for the closure of an update, a transaction or a lock.
///
/// Those calls fail with the error type of their closure: any `Send` type with `From<ringkv::Error>`, such as
/// `anyhow::Error`, `Box<dyn Error + Send + Sync>` or the application's enum. `bail!`, `Err(AppError::X)` or a return
/// type names that type, but `?` does not. **If the compiler says "type annotations needed", end the closure with this
/// function.** Such a closure can fail with a text, which becomes [`ErrorKind::Application`].
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// let read = client.transact(async |tx| ringkv::ok(tx.get("ada").await?.ok_or("no such account")?));
/// assert_eq!(read.await.unwrap_err().kind(), ringkv::ErrorKind::Application);
/// # Ok(()) });
/// ```
pub fn ok<T>(value: T) -> Result<T> {
    Ok(value)
}

/// The part of a key that a message shows.
const SHOWN_KEY_BYTES: usize = 64;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The reason that a call did not succeed. Its message names the cause and a remedy, and never shows a credential.
///
/// **A write that returns an error may still have been applied.** Check [`Error::outcome`] or [`Error::advice`].
///
/// ```
/// # ringkv_testing::with_client(async |client| {
/// use ringkv::{ErrorKind, Outcome};
///
/// let error = client.put("", "a key cannot be empty").await.unwrap_err();
/// assert_eq!((error.kind(), error.outcome()), (ErrorKind::InvalidInput, Outcome::NotApplied));
/// # Ok(()) });
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Error(Arc<Repr>);

#[derive(PartialEq, Eq)]
pub(crate) enum Repr {
    /// The error of a call, with the key that it is about if the caller cannot tell that.
    Call(Detail, Option<Bytes>),
    Admin(AdminError),
    /// An error that the client has found before it wrote anything.
    Local(ErrorKind, Source),
    /// The failure of a call on many keys, after it has completed `done` of them.
    Partial {
        cause: Error,
        outcome: Outcome,
        done: u64,
    },
}

/// A foreign error, which is compared by its message.
pub(crate) struct Source(BoxError);

impl PartialEq for Source {
    fn eq(&self, other: &Source) -> bool {
        self.0.to_string() == other.0.to_string()
    }
}

impl Eq for Source {}

/// The class of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument or a setting is invalid, or the keyspace does not offer the call.
    InvalidInput,
    /// The stored value does not fit the call: it does not decode, is no number or lock, or would exceed its limits.
    InvalidData,
    /// A condition does not hold, so nothing was written. See [`Error::failed_condition`].
    ConditionFailed,
    /// The keyspace does not exist, or was dropped.
    NoKeyspace,
    /// The cluster has refused the credential, or its token lacks a grant.
    AccessDenied,
    /// The write adds data to a keyspace that has reached its size limit. Deletes still work.
    OverLimit,
    /// The call got no definite reply before its timeout.
    Timeout,
    /// The cluster cannot serve the call now.
    Unavailable,
    /// So many calls wait that this one would have timed out, or would exceed the client's memory limit. The call had
    /// no effect. Back off before a retry, or pass the refusal on to whoever causes the load.
    Overloaded,
    /// Others held the lock, or kept changing the keys, until the timeout.
    Contended,
    /// The lock has expired, or its key was changed. Another owner may hold it now.
    LockLost,
    /// The next changes of a watch are no longer kept.
    Compacted,
    /// The cluster no longer keeps the snapshot.
    SnapshotLost,
    /// The write was applied, but it is on fewer than W nodes so far, or its result was lost.
    Incomplete,
    /// The client was closed, its runtime has shut down, or it belongs to the parent of this process.
    Closed,
    /// The application has made the error from a text, in a closure without an error type of its own. See [`ok`].
    Application,
}

/// The action that an application should take after an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Advice {
    /// The write was applied. Treat the call as successful.
    Proceed,
    /// The call had no effect. It is safe to retry after a delay.
    Retry,
    /// The write may have been applied, or may still be applied later. Read the key before deciding to retry.
    VerifyByRead,
    /// The call relied on a state that has changed. Begin again with a new read, lock, watch or snapshot.
    StartOver,
    /// The call had no effect, and this client is closed or its cluster was replaced. Connect a new one.
    Reconnect,
    /// The same call will fail again. Correct its arguments, the stored data or the client's settings. A batch may
    /// have written its other keys.
    FixRequest,
}

/// A condition of a call that did not hold. If the keys of the call share a hash tag, it is the first such condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailedCondition {
    /// The position among the call's conditions, from 0.
    pub index: usize,
    /// The version that the condition's key had, or `None` if it was absent.
    pub current_version: Option<u64>,
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, source: impl Into<BoxError>) -> Error {
        Error(Arc::new(Repr::Local(kind, Source(source.into()))))
    }

    pub(crate) fn invalid(source: impl Into<BoxError>) -> Error {
        Error::new(ErrorKind::InvalidInput, source)
    }

    /// Returns the error of a call whose time has ended before it wrote anything.
    pub(crate) fn overdue() -> Error {
        let text =
            "the call did not finish before its timeout (not applied); raise the timeout, or do less in one call";
        Error::new(ErrorKind::Timeout, text)
    }

    /// Returns the error of a transaction's `run`. The caller has not numbered its steps, so the error names the key.
    pub(crate) fn of_run(run: &Run, detail: Detail) -> Error {
        let key = run.failed_key(&detail).cloned();
        Error(Arc::new(Repr::Call(detail, key)))
    }

    /// Turns the error of one key into that of a call that has completed `done` other keys.
    pub(crate) fn after(self, done: u64, outcome: Outcome) -> Error {
        let cause = if let Repr::Partial { cause, .. } = &*self.0 { cause.clone() } else { self };
        Error(Arc::new(Repr::Partial { cause, outcome, done }))
    }

    /// Returns the underlying error, which is never partial.
    pub(crate) fn root(&self) -> &Repr {
        if let Repr::Partial { cause, .. } = &*self.0 { &cause.0 } else { &self.0 }
    }

    /// Returns the class of the error.
    pub fn kind(&self) -> ErrorKind {
        match &*self.0 {
            Repr::Call(detail, _) => kind_of(detail),
            Repr::Admin(AdminError::Refused(_) | AdminError::WrongCluster(_)) => ErrorKind::InvalidInput,
            Repr::Admin(AdminError::Denied(_)) => ErrorKind::AccessDenied,
            Repr::Admin(AdminError::OutcomeUnknown(_)) => ErrorKind::Timeout,
            Repr::Admin(_) => ErrorKind::Unavailable,
            Repr::Local(kind, _) => *kind,
            Repr::Partial { cause, .. } => cause.kind(),
        }
    }

    /// Returns whether the write was applied. Reads are never applied. A call that has written only some of its keys
    /// has an unknown outcome.
    pub fn outcome(&self) -> Outcome {
        match &*self.0 {
            Repr::Call(detail, _) => detail.outcome(),
            Repr::Admin(AdminError::OutcomeUnknown(_)) => Outcome::Unknown,
            Repr::Admin(_) | Repr::Local(..) => Outcome::NotApplied,
            Repr::Partial { outcome, .. } => *outcome,
        }
    }

    /// Returns the action that the application should take. A loop that follows it succeeds or ends, once the cluster
    /// can serve the call within its timeout.
    pub fn advice(&self) -> Advice {
        match (self.outcome(), &*self.0) {
            (Outcome::Applied, _) => Advice::Proceed,
            // The read would show that a key is missing, and each repetition would fail on that key again.
            (_, Repr::Partial { cause, .. }) if cause.is_refused_key() => Advice::FixRequest,
            (Outcome::Unknown, _) => Advice::VerifyByRead,
            (Outcome::NotApplied, _) => self.advice_without_effect(),
        }
    }

    fn is_refused_key(&self) -> bool {
        self.kind() != ErrorKind::LockLost && self.advice() == Advice::FixRequest
    }

    fn advice_without_effect(&self) -> Advice {
        match (self.kind(), self.root()) {
            (_, Repr::Call(detail, _)) if is_cluster_replaced(detail) => Advice::Reconnect,
            // The writes of the context may be lost for good, while a new read returns a context that works.
            (_, Repr::Call(detail, _)) if detail.status() == Some(Status::ContextAhead) => Advice::StartOver,
            // The acquire has taken longer than the lock's TTL.
            (ErrorKind::LockLost, Repr::Local(..)) => Advice::FixRequest,
            (ErrorKind::Timeout | ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::Contended, _) => {
                Advice::Retry
            }
            (ErrorKind::ConditionFailed | ErrorKind::LockLost | ErrorKind::Compacted | ErrorKind::SnapshotLost, _) => {
                Advice::StartOver
            }
            (ErrorKind::Closed, _) => Advice::Reconnect,
            _ => Advice::FixRequest,
        }
    }

    /// Returns whether the kind is [`ErrorKind::ConditionFailed`].
    pub fn is_condition_failed(&self) -> bool {
        self.kind() == ErrorKind::ConditionFailed
    }

    /// Returns the condition that did not hold, if the kind is [`ErrorKind::ConditionFailed`].
    pub fn failed_condition(&self) -> Option<FailedCondition> {
        let Repr::Call(Detail::Aborted(abort), _) = self.root() else { return None };
        let failed = FailedCondition { index: abort.at.into(), current_version: abort.current_version };
        self.is_condition_failed().then_some(failed)
    }

    /// Returns the number of keys that a batch or a range delete is known to have completed. It is 0 for other calls.
    pub fn completed_keys(&self) -> u64 {
        if let Repr::Partial { done, .. } = *self.0 { done } else { 0 }
    }
}

/// Returns the start of `key` for a message.
pub(crate) fn shown(key: &[u8]) -> String {
    let (start, rest) = key.split_at(key.len().min(SHOWN_KEY_BYTES));
    format!("{}{}", start.escape_ascii(), if rest.is_empty() { "" } else { "..." })
}

fn is_cluster_replaced(detail: &Detail) -> bool {
    match detail {
        Detail::Snapshot(failure) => is_cluster_replaced(&failure.cause),
        _ => detail.failure().is_some_and(|failure| failure.is_cluster_replaced),
    }
}

fn kind_of(detail: &Detail) -> ErrorKind {
    match detail {
        _ if detail.is_access_denied() => ErrorKind::AccessDenied,
        Detail::Aborted(abort) if matches!(abort.reason, AbortReason::ConditionFailed | AbortReason::RangeChanged) => {
            ErrorKind::ConditionFailed
        }
        Detail::Aborted(_) | Detail::CounterRange { .. } => ErrorKind::InvalidData,
        Detail::Rejected(_) if matches!(detail.status(), Some(Status::ObjectFull | Status::Overflow)) => {
            ErrorKind::InvalidData
        }
        Detail::Rejected(failure) if failure.cause == Cause::Replied(Status::OverLimit) => ErrorKind::OverLimit,
        Detail::NoKeyspace(_) | Detail::KeyspaceDropped { .. } => ErrorKind::NoKeyspace,
        Detail::Deadline(_) => ErrorKind::Timeout,
        Detail::Overloaded { .. } | Detail::Congested { .. } => ErrorKind::Overloaded,
        Detail::Contended | Detail::LockHeld => ErrorKind::Contended,
        Detail::SnapshotLost { .. } => ErrorKind::SnapshotLost,
        Detail::LockLost => ErrorKind::LockLost,
        Detail::Compacted { .. } => ErrorKind::Compacted,
        Detail::Underreplicated { .. } | Detail::ResultEvicted(_) => ErrorKind::Incomplete,
        Detail::Closed { .. } | Detail::Forked { .. } => ErrorKind::Closed,
        Detail::Runtime(_) => ErrorKind::InvalidInput,
        _ if detail.advice() == ringkv_session::Advice::FixRequest => ErrorKind::InvalidInput,
        _ => ErrorKind::Unavailable,
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Repr::Call(Detail::Deadline(failure), _) if failure.cause == Cause::NoMap => {
                write!(f, "cannot reach the cluster: {failure}")
            }
            Repr::Call(detail, None) => detail.fmt(f),
            Repr::Call(detail, Some(key)) => write!(f, "key \"{}\": {detail}", shown(key)),
            Repr::Admin(error) => error.fmt(f),
            Repr::Local(_, source) => source.0.fmt(f),
            Repr::Partial { cause, done: 0, .. } => cause.fmt(f),
            Repr::Partial { cause, done, .. } => write!(f, "the call has completed only {done} of its keys: {cause}"),
        }
    }
}

/// Includes the message, because `unwrap` and `main` report an error through `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ({:?}): {self}", self.kind(), self.outcome())
    }
}

impl std::error::Error for Error {}

#[doc(hidden)]
impl From<Detail> for Error {
    #[cold]
    fn from(detail: Detail) -> Error {
        Error(Arc::new(Repr::Call(detail, None)))
    }
}

impl From<&str> for Error {
    fn from(text: &str) -> Error {
        Error::new(ErrorKind::Application, text)
    }
}

impl From<String> for Error {
    fn from(text: String) -> Error {
        Error::new(ErrorKind::Application, text)
    }
}

impl From<AdminError> for Error {
    fn from(error: AdminError) -> Error {
        Error(Arc::new(Repr::Admin(error)))
    }
}

impl From<CredentialError> for Error {
    fn from(error: CredentialError) -> Error {
        Error::invalid(error)
    }
}

impl From<ParseContextError> for Error {
    fn from(error: ParseContextError) -> Error {
        Error::invalid(error)
    }
}

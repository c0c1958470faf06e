//! The errors of cluster mode, and their replies.

use crate::commands::{UNSUPPORTED, unsupported};
use ringkv::internal::{Detail, ErrorExt};
use ringkv::{Error, Outcome};
use ringkv_session::Advice;
use std::borrow::Cow;

/// The reason for an error reply.
#[derive(Clone, Debug)]
pub enum Failure {
    /// A call to the cluster failed.
    Call(Error),
    /// The text of the reply, which starts with its error code.
    Text(Cow<'static, str>),
    /// The keyspace does not offer the command. Holds the detail for [`unsupported`].
    Unsupported(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Call(error)
    }
}

impl From<&'static str> for Failure {
    fn from(text: &'static str) -> Failure {
        Failure::Text(text.into())
    }
}

/// The error for a command that does not run, because the cluster no longer accepts its token.
pub const REVOKED: &str = "NOAUTH access denied (not applied): the token was revoked or has expired; \
    connect again with a new one from `kvctl token create`";
const DROPPED: &str = "ERR the proxy's keyspace was dropped; create it again with `kvctl keyspace create`";

impl Failure {
    /// A command has met a conflict in each of its attempts.
    pub const CONTENDED: Failure = Failure::Text(Cow::Borrowed(
        "NOTAPPLIED other clients changed the keys during every attempt until the timeout; retry later. They wait only \
         for a token with `write`. A reader needs that, or `kvctl scan --snapshot` and `read` on the whole cluster",
    ));
    /// The keyspace of database 0 does not exist.
    pub const DROPPED: Failure = Failure::Text(Cow::Borrowed(DROPPED));

    /// Returns whether a call found its keyspace dropped.
    pub fn is_keyspace_dropped(&self) -> bool {
        matches!(self, Failure::Call(error) if matches!(error.detail(), Some(Detail::KeyspaceDropped { .. })))
    }

    /// Returns whether the command has definitely written nothing.
    pub fn had_no_effect(&self) -> bool {
        match self {
            Failure::Call(error) => error.outcome() == Outcome::NotApplied,
            Failure::Text(text) => !text.starts_with("UNKNOWN"),
            Failure::Unsupported(_) => true,
        }
    }

    /// Returns whether the cause is the state of the cluster, and not the command.
    pub fn is_transient(&self) -> bool {
        let text = self.text();
        text.starts_with("NOTAPPLIED ") || text.starts_with("UNKNOWN ")
    }

    /// Returns the text of the error reply.
    pub fn text(&self) -> String {
        match self {
            Failure::Call(error) => error_text(error),
            Failure::Text(text) => text.to_string(),
            Failure::Unsupported(detail) => format!("{UNSUPPORTED} the command is not supported {detail}"),
        }
    }

    /// Like [`Failure::text`], for the command `name`.
    pub fn text_for(&self, name: &[u8]) -> String {
        if let Failure::Unsupported(detail) = self { unsupported(name, detail) } else { self.text() }
    }
}

/// Formats `error` with the Redis error code that gives its outcome: `ERR`, `NOAUTH`, `NOPERM`, `OOM`, `NOTAPPLIED`,
/// `UNKNOWN` or `UNDERREPLICATED`.
pub fn error_text(error: &Error) -> String {
    let is_final = matches!(error.detail().map_or(Advice::FixRequest, Detail::advice), Advice::FixRequest);
    let code = match (error.detail(), error.outcome()) {
        (Some(Detail::KeyspaceDropped { .. }), _) if is_final => return DROPPED.into(),
        (Some(Detail::Underreplicated { .. }), _) => "UNDERREPLICATED",
        (Some(Detail::Unauthenticated { .. }), _) if is_final => "NOAUTH",
        _ if is_final => match error.kind() {
            ringkv::ErrorKind::AccessDenied => "NOPERM",
            ringkv::ErrorKind::OverLimit => "OOM",
            _ => "ERR",
        },
        (_, Outcome::NotApplied) => "NOTAPPLIED",
        (_, Outcome::Applied) => "UNKNOWN the command was applied, but its reply is lost:",
        (_, Outcome::Unknown) => "UNKNOWN",
    };
    format!("{code} {error}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_session::{Cause, Status};

    #[test]
    fn errors_of_transactions_tell_whether_they_were_applied() {
        let failure = |outcome, status| Box::new(ringkv_session::Failure::new(outcome, Cause::Replied(status)));
        for (detail, start) in [
            (Detail::Deadline(failure(Outcome::NotApplied, Status::Locked)), "NOTAPPLIED "),
            (Detail::Deadline(failure(Outcome::NotApplied, Status::ParticipantDown)), "NOTAPPLIED "),
            (Detail::Deadline(failure(Outcome::Unknown, Status::ParticipantDown)), "UNKNOWN "),
            (
                Detail::ResultEvicted(failure(Outcome::Applied, Status::ResultEvicted)),
                "UNKNOWN the command was applied",
            ),
            (Detail::Rejected(failure(Outcome::NotApplied, Status::OverLimit)), "OOM "),
            (Detail::Rejected(failure(Outcome::Unknown, Status::OverLimit)), "UNKNOWN "),
            (Detail::CrossPool(Box::default()), "ERR "),
            (Detail::CommandSize("it is too large"), "ERR "),
        ] {
            let text = error_text(&detail.into());
            assert!(text.starts_with(start), "{text}");
        }
    }
}

//! The refusal of an admin command.

use ringkv_wire::msg::admin::AdminReply;

/// The reason why a command was not applied. The text names the cause and a remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The command is invalid, or the cluster's state forbids it.
    #[error("{0}")]
    Invalid(String),
    /// The cause may go away within seconds.
    #[error("{0}")]
    NotYet(String),
}

impl Refusal {
    pub(super) fn is_final(&self) -> bool {
        matches!(self, Refusal::Invalid(_))
    }
}

impl From<Refusal> for AdminReply {
    fn from(refusal: Refusal) -> AdminReply {
        match refusal {
            Refusal::Invalid(reason) => AdminReply::Refused(reason),
            Refusal::NotYet(reason) => AdminReply::Unavailable(reason),
        }
    }
}

pub(super) fn refuse<T>(reason: impl ToString) -> Result<T, Refusal> {
    Err(Refusal::Invalid(reason.to_string()))
}

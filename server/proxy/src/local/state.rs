//! The state machine of one client connection.
//!
//! A command runs only in the state that the client asked for. A pipelining client sends `SELECT 99` and `SET` before
//! it sees the error for `SELECT`, so an error alone does not protect database 0. The connection therefore remembers
//! each refused [`Mode`], and refuses all commands on keys until the client withdraws the request.

use super::auth::Auth;
use crate::cluster::session::Session;
use crate::commands::UNSUPPORTED;
use crate::resp::Version;
use bytes::Bytes;

/// A connection state that changes the meaning of later commands, and that the proxy cannot provide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A database that does not exist.
    Database,
    /// An authenticated user.
    User,
    /// The protocol version of a `HELLO` that failed.
    Protocol,
    /// A RESP2 subscriber, whose commands on keys Redis does not run.
    Subscription,
    /// A monitor, whose commands on keys Redis does not run.
    Monitor,
    /// Client-side caching. The client would cache values and never receive their invalidation.
    Tracking,
    /// Reads that do not count as an access for eviction.
    NoTouch,
}

impl Mode {
    /// Returns why the proxy refuses the mode.
    pub(super) fn reason(self) -> &'static str {
        match self {
            Mode::Database => "SELECT named a database that does not exist",
            Mode::User => "AUTH works only in front of a secured ringkv cluster: connect without a user and password",
            Mode::Protocol => "HELLO did not switch to the requested protocol version",
            Mode::Subscription => "SUBSCRIBE is not supported by this proxy",
            Mode::Monitor => "MONITOR is not supported by this proxy",
            Mode::Tracking => "CLIENT TRACKING is not supported by this proxy",
            Mode::NoTouch => "CLIENT NO-TOUCH is not supported by this proxy",
        }
    }

    /// Returns the error code for the request. A single Redis server can refuse the others too.
    fn code(self) -> &'static str {
        if matches!(self, Mode::Database | Mode::User | Mode::Protocol) { "ERR" } else { UNSUPPORTED }
    }

    /// Returns the commands that withdraw the request for the mode.
    fn remedy(self) -> &'static str {
        match self {
            Mode::Database => "SELECT 0",
            Mode::User | Mode::Monitor => "RESET",
            Mode::Protocol => "HELLO 2 or HELLO 3",
            Mode::Subscription => "UNSUBSCRIBE",
            Mode::Tracking => "CLIENT TRACKING OFF",
            Mode::NoTouch => "CLIENT NO-TOUCH OFF",
        }
    }
}

/// Which replies the client wants (`CLIENT REPLY`).
///
/// The proxy implements this mode, because a client that expects no reply would take a refusal for the reply to a later
/// command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replies {
    /// All replies.
    #[default]
    On,
    /// No replies.
    Off,
    /// All replies except those to `CLIENT REPLY SKIP` itself and to the command after it.
    SkipTwo,
    /// All replies except the next.
    SkipOne,
}

/// The command that ends a connection. The connection closes after the pending replies are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closing {
    /// The client sent `QUIT`.
    Quit,
    /// The client sent part of an HTTP request.
    Http,
}

/// Per-connection state that local commands read and change.
#[derive(Default)]
pub struct ConnState {
    /// The connection ID, as reported by `CLIENT ID` and `HELLO`.
    pub id: u64,
    /// The protocol version in which replies are encoded.
    pub version: Version,
    /// Set once no further command may run.
    pub closing: Option<Closing>,
    /// Cluster mode: the database and the transaction.
    pub session: Session,
    /// The client's identity, in front of a secured cluster.
    pub auth: Auth,
    /// Whether the backend is a cluster, which has transactions and several databases.
    pub(super) is_cluster: bool,
    pub(super) name: Bytes,
    /// Whether `MULTI` was refused. Commands are then refused until `EXEC`, `DISCARD` or `RESET`.
    pub(super) is_multi_refused: bool,
    pub(super) replies: Replies,
    /// The modes that the client has requested and not withdrawn, each at most once.
    refused: Vec<Mode>,
}

impl ConnState {
    /// Creates the initial state of connection `id`: RESP2, without a name. `is_cluster` tells the backend.
    pub fn new(id: u64, is_cluster: bool, auth: Auth) -> ConnState {
        ConnState { id, is_cluster, auth, ..ConnState::default() }
    }

    /// Returns whether the reply to the current command is discarded. Call it once, after [`ConnState::handle_local`].
    pub fn next_reply_is_muted(&mut self) -> bool {
        let muted = self.replies != Replies::On;
        self.replies = match self.replies {
            Replies::SkipTwo => Replies::SkipOne,
            Replies::SkipOne => Replies::On,
            lasting => lasting,
        };
        muted
    }

    /// Records that the client requested `mode`, and returns the text of the error reply.
    pub(super) fn refuse(&mut self, mode: Mode) -> String {
        if !self.refused.contains(&mode) {
            self.refused.push(mode);
        }
        format!("{} {}; commands on keys are refused until {}", mode.code(), mode.reason(), mode.remedy())
    }

    /// Records that the client no longer requests `mode`.
    pub(super) fn withdraw(&mut self, mode: Mode) {
        self.refused.retain(|refused| *refused != mode);
    }

    /// Returns the text of the error reply for a command on keys, or `None` if such a command may run.
    pub(super) fn refusal(&self) -> Option<String> {
        let mode = self.refused.first()?;
        let reason = mode.reason();
        let remedy = mode.remedy();
        Some(format!("{UNSUPPORTED} command not run after an earlier error ({reason}); send {remedy} first"))
    }
}

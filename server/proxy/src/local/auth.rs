//! `AUTH`, and `HELLO` with `AUTH`, in front of a secured cluster. The password is a token, and the user is ignored.
//!
//! Only the cluster can check a token. The command therefore leaves a pending login, and the connection dispatches
//! nothing further until [`ConnState::finish_login`] has run.

use super::LocalCommand;
use super::state::ConnState;
use crate::cluster::Cluster;
use crate::cluster::failure::error_text;
use crate::listener::seats::Seat;
use crate::resp::requests::Command;
use crate::resp::write;
use crate::ring::wrong_arguments;
use ringkv::internal::{Detail, ErrorExt};
use ringkv_wire::access::Token;
use std::net::IpAddr;
use std::rc::Rc;

const NO_AUTH: &str = "NOAUTH Authentication required; send AUTH with a credential from `kvctl token create`";

/// The identity of a connection.
#[derive(Default)]
pub struct Auth {
    /// `None` unless the backend is a secured cluster. Otherwise, whether commands may run without `AUTH`.
    allows_anonymous: Option<bool>,
    /// Whether commands are refused until an `AUTH` succeeds.
    is_locked: bool,
    /// The backend of the client's token. Without one, commands run under the proxy's own token.
    pub backend: Option<Rc<Cluster>>,
    /// Set when the identity changes. Later commands must not join the pipeline of the earlier ones.
    pub has_changed: bool,
    /// The token of the last command, and that command's arguments if it is a `HELLO`.
    login: Option<(Token, Option<Vec<Vec<u8>>>)>,
}

impl Auth {
    /// Returns the identity of a new connection. `allows_anonymous` is `None` unless the cluster is secured.
    pub fn new(allows_anonymous: Option<bool>) -> Auth {
        Auth { allows_anonymous, is_locked: allows_anonymous == Some(false), ..Auth::default() }
    }

    /// Returns the identity after `RESET`.
    pub(super) fn reset(&self) -> Auth {
        Auth { has_changed: self.backend.is_some(), ..Auth::new(self.allows_anonymous) }
    }

    /// Returns whether the client must authenticate before it may send other commands.
    pub fn is_locked(&self) -> bool {
        self.is_locked
    }

    /// Waits until the cluster no longer accepts the client's token. Never returns for a client without one.
    pub async fn revoked(&self) {
        match &self.backend {
            Some(backend) => backend.revocation.wait().await,
            None => std::future::pending().await,
        }
    }

    /// Returns whether the last command waits for [`ConnState::finish_login`].
    pub fn has_login(&self) -> bool {
        self.login.is_some()
    }
}

impl ConnState {
    /// Handles `command` if it authenticates, or if the client must authenticate first. Returns its reply, which is
    /// empty for a pending login.
    pub(super) fn check_auth(&mut self, local: Option<LocalCommand>, command: &Command<'_>) -> Option<Vec<u8>> {
        self.auth.allows_anonymous?;
        let result = match (local, command.args()) {
            // The transaction refuses `AUTH`, and `EXEC` then fails.
            _ if self.session.is_in_transaction() => return None,
            (Some(LocalCommand::Auth), [_, password] | [_, _, password]) => self.start_login(password, None),
            (Some(LocalCommand::Auth), _) => {
                self.lock();
                Err(wrong_arguments(command.name()))
            }
            (Some(LocalCommand::Hello), args) if let Some(at) = find_auth(args) => match args.get(at + 2) {
                Some(password) => {
                    let others = args[1..at].iter().chain(&args[at + 3..]).map(|arg| arg.to_vec());
                    self.start_login(password, Some(others.collect()))
                }
                None => {
                    self.lock();
                    Err("ERR syntax error: the option AUTH of HELLO takes a user name and a password".into())
                }
            },
            (Some(LocalCommand::Quit | LocalCommand::Reset | LocalCommand::Http), _) => return None,
            _ if self.auth.is_locked => Err(NO_AUTH.into()),
            _ => return None,
        };
        Some(result.map_or_else(|text| write::error_reply(&text), |()| Vec::new()))
    }

    /// Ends the previous identity. Commands that were pipelined behind a failed `AUTH` must not run under it.
    fn lock(&mut self) {
        self.auth = Auth { is_locked: true, has_changed: true, ..Auth::new(self.auth.allows_anonymous) };
    }

    fn start_login(&mut self, password: &[u8], hello: Option<Vec<Vec<u8>>>) -> Result<(), String> {
        self.lock();
        let token = String::from_utf8_lossy(password).parse().map_err(|error| format!("WRONGPASS {error}"))?;
        self.auth.login = Some((token, hello));
        Ok(())
    }

    /// Has the cluster behind `own` check the token of the pending login, and returns the reply to that command.
    /// The client has the address `from`, and the `seat` if the proxy requires a login.
    pub async fn finish_login(&mut self, own: &Cluster, from: IpAddr, seat: Option<&Seat>) -> Vec<u8> {
        let mut out = Vec::new();
        self.log_in(own, from, seat, &mut out).await.map_or_else(|text| write::error_reply(&text), |()| out)
    }

    async fn log_in(
        &mut self,
        own: &Cluster,
        from: IpAddr,
        seat: Option<&Seat>,
        out: &mut Vec<u8>,
    ) -> Result<(), String> {
        let ((token, hello), users) = self.auth.login.take().zip(own.users.as_ref()).ok_or(NO_AUTH)?;
        let backend = users.log_in(own, token, from).await.map_err(|error| match error.detail() {
            Some(Detail::Unauthenticated { reason, .. }) => format!("WRONGPASS {reason}"),
            _ => error_text(&error),
        })?;
        if seat.is_some_and(|seat| !seat.log_in(token.hash())) {
            return Err("ERR max number of clients reached".into());
        }
        self.auth.backend = Some(backend);
        self.auth.is_locked = false;
        match hello {
            Some(args) => self.hello(&args.iter().map(Vec::as_slice).collect::<Vec<_>>(), out)?,
            None => write::ok(out),
        }
        Ok(())
    }
}

/// Returns the position of the option `AUTH` in the `args` of a `HELLO`, where only `SETNAME` may precede it.
fn find_auth(args: &[&[u8]]) -> Option<usize> {
    (2..args.len()).step_by(2).find(|&at| args[at].eq_ignore_ascii_case(b"AUTH"))
}

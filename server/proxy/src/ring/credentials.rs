//! The user and password with which the proxy authenticates to Redis servers.

use super::servers::Server;
use anyhow::{Context, ensure};
use percent_encoding::percent_decode_str;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// The environment variable that holds the user.
const USER_VARIABLE: &str = "KVPROXY_REDIS_USER";
/// The environment variable that holds the password.
const PASSWORD_VARIABLE: &str = "KVPROXY_REDIS_PASSWORD";
/// Maximum length of a password file. Redis accepts no longer argument before a client has authenticated.
const PASSWORD_BYTES_MAX: usize = 16 << 10;

/// A password, and optionally an ACL user. The `Debug` output shows neither.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// Empty for the default user.
    user: Vec<u8>,
    password: Vec<u8>,
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Parses the percent-encoded `user:password` or `:password` of a URL. Returns `None` if there is no colon.
    pub(super) fn from_url(user_info: &str) -> Option<Credentials> {
        let (user, password) = user_info.split_once(':')?;
        Some(Credentials { user: percent_decode_str(user).collect(), password: percent_decode_str(password).collect() })
    }

    /// Returns the words of the `AUTH` command. Without a user, it has the form that Redis 5 also accepts.
    pub(super) fn auth_command(&self) -> Vec<&[u8]> {
        match self.user.as_slice() {
            [] => vec![b"AUTH", &self.password],
            user => vec![b"AUTH", user, &self.password],
        }
    }

    /// Returns the start of a server's `reply` to `AUTH` that is safe to show.
    ///
    /// A server that does not know the command repeats its arguments in quotes, possibly truncated.
    pub(super) fn redact<'r>(&self, reply: &'r [u8]) -> &'r [u8] {
        let unquoted = reply.split(|byte| b"'`\"".contains(byte)).next().unwrap_or_default();
        let end = memchr::memmem::find(unquoted, &self.password).filter(|_| !self.password.is_empty());
        end.and_then(|end| unquoted.get(..end)).unwrap_or(unquoted)
    }
}

/// The flags for the credentials of the servers that have none in their URL.
#[derive(Debug, clap::Args)]
pub struct CredentialArgs {
    /// ACL user on the Redis servers [default: $KVPROXY_REDIS_USER, or else the default user].
    #[arg(long, value_name = "NAME", requires = "redis")]
    redis_user: Option<OsString>,
    /// File that holds the password of the Redis servers [default: the password in $KVPROXY_REDIS_PASSWORD, if any].
    #[arg(long, value_name = "PATH", requires = "redis")]
    redis_password_file: Option<PathBuf>,
}

impl CredentialArgs {
    /// Gives the credentials from the flags or the environment to each of `servers` that has none.
    ///
    /// # Errors
    /// If the password file is unreadable, empty or longer than 16 KiB, or if there is a user without a password.
    pub fn apply(self, mut servers: Vec<Server>) -> anyhow::Result<Vec<Server>> {
        let user = self.redis_user.or_else(|| std::env::var_os(USER_VARIABLE)).unwrap_or_default().into_vec();
        let password = match &self.redis_password_file {
            Some(path) => {
                read_password(path).with_context(|| format!("cannot use the password file {}", path.display()))?
            }
            None => std::env::var_os(PASSWORD_VARIABLE).unwrap_or_default().into_vec(),
        };
        ensure!(
            user.is_empty() || !password.is_empty(),
            "the Redis user has no password; pass --redis-password-file or set {PASSWORD_VARIABLE}"
        );
        let shared = (!password.is_empty()).then_some(Credentials { user, password });
        for server in servers.iter_mut().filter(|server| server.credentials.is_none()) {
            server.credentials = shared.clone();
        }
        Ok(servers)
    }
}

/// Returns the contents of the file at `path`, without the line ending.
fn read_password(path: &Path) -> anyhow::Result<Vec<u8>> {
    let mut password = Vec::new();
    std::fs::File::open(path)?.take(PASSWORD_BYTES_MAX as u64 + 1).read_to_end(&mut password)?;
    ensure!(password.len() <= PASSWORD_BYTES_MAX, "it is longer than {PASSWORD_BYTES_MAX} bytes");
    while password.pop_if(|byte| matches!(byte, b'\r' | b'\n')).is_some() {}
    ensure!(!password.is_empty(), "it is empty");
    Ok(password)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_removed_from_a_reply() {
        let credentials = Credentials::from_url(":secret").unwrap();
        assert_eq!(credentials.redact(b"-ERR unknown command 'AUTH', with args: 'sec"), b"-ERR unknown command ");
        assert_eq!(credentials.redact(b"-ERR bad: secret\r\n"), b"-ERR bad: ");
        assert_eq!(credentials.redact(b"-WRONGPASS invalid\r\n"), b"-WRONGPASS invalid\r\n");
    }
}

//! The proxy's size limits and timeouts: fixed constants, and the configurable [`Limits`].

use std::time::Duration;

/// Maximum size of a command, and of one argument. It leaves space for ringkv's largest value, 16 MiB.
pub const COMMAND_BYTES_MAX: usize = 32 << 20;
/// Maximum number of arguments in a command, including its name.
pub const ARGUMENTS_MAX: usize = 1 << 20;
/// Maximum length of a protocol line, such as an inline command, an error or a length header.
pub const LINE_BYTES_MAX: usize = 64 << 10;
/// Maximum nesting depth of arrays in a reply. Redis itself uses only a few levels.
pub const DEPTH_MAX: usize = 32;
/// Maximum size of a reply from a Redis server. A larger reply is replaced by an error.
pub const REPLY_BYTES_MAX: usize = 64 << 20;
/// Maximum number of pending commands per client. At the limit, dispatch pauses.
pub const PENDING_MAX: usize = 1024;
/// Maximum size of one client's pending commands. At the limit, dispatch pauses until all of them have replies.
pub const PENDING_BYTES_MAX: usize = 8 << 20;
/// Expected size of the replies that one client may have requested from the backend and not yet received.
pub const WINDOW_BYTES: usize = 4 << 20;
/// Commands and replies up to this size never wait for the shared memory budget.
pub const SMALL_BYTES: usize = 64 << 10;
/// A client that holds memory while the shared budget is short is disconnected after this time without any transfer.
pub const EVICTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for which a lack of memory delays other clients' replies on a server connection.
///
/// It exceeds [`EVICTION_TIMEOUT`], so that clients that do not read are disconnected before any reply is dropped.
pub const LINK_WAIT_MAX: Duration = Duration::from_secs(5);
/// A client whose request and reply buffers are both full is disconnected after this time without reading.
pub const DEADLOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Without [`Limits::idle_timeout`], this one applies to a client that has not logged in, has sent part of a command or
/// has unread replies. It is also the silence after which TCP keepalive checks whether a client's machine is gone.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// A client that leaves before a reply which takes longer than this has probably reached its own timeout.
pub const SLOW_REPLY: Duration = Duration::from_millis(250);
/// Timeout for the `AUTH` and `HELLO` commands that open a server connection.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The stack of each thread that runs scripts. Lua's 200 nested C calls take 1.9 MiB on x86-64, and the default is 2.
pub const STACK_BYTES: usize = 8 << 20;
/// The time for which one tenant's commands, or its scripts, run before the worker serves its sockets again.
pub const SLICE: Duration = Duration::from_millis(1);
/// Maximum size of one socket read.
pub const READ_BYTES: usize = 64 << 10;
/// Timeout for connecting to a Redis server, and for one health probe.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between the health probes of a server.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive failed probes that mark a server down. A refused connection marks it down at once.
pub const PROBES_MISSED_MAX: u32 = 2;
/// Number of consecutive successful probes after which a stalled server connection is dropped.
///
/// A connection is stalled if it has pending commands but transfers no bytes. Redis executes commands serially, so a
/// command sent before a probe should have its reply by the time that the probe does.
pub const PROBES_STALLED_MAX: u32 = 10;
/// Time after which the keys of a server that refuses connections move. In that time, a proxy that still reaches the
/// server can object.
pub const GONE_AFTER_REFUSAL: Duration = Duration::from_millis(1500);
/// Time after which the keys of a server move whose probes fail in any other way. A shorter pause moves nothing.
pub const GONE_AFTER_SILENCE: Duration = Duration::from_secs(30);
/// Timeout for each step of moving keys between Redis servers.
pub const HANDOFF_TIMEOUT: Duration = Duration::from_secs(10);

/// The limits that command-line flags set.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum number of concurrent client connections.
    pub max_connections: usize,
    /// A client is disconnected after this time without a complete command or a reply read, unless a command is
    /// pending. With `None`, a client may stay silent between commands for any time.
    pub idle_timeout: Option<Duration>,
    /// Bytes of unread replies at which a client's next commands wait. As many bytes of commands may wait.
    pub output_bytes: usize,
    /// Budget for the requests and replies that are buffered for all clients together.
    pub total_bytes: usize,
    /// Maximum time that shutdown waits for clients to receive their replies.
    pub drain_timeout: Duration,
}

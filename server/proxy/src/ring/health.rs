//! Health checks for Redis servers.
//!
//! A probe sends `PING` on a dedicated connection, so that it does not queue behind large client commands or replies.

use super::dial::{self, ServerError};
use super::servers::Server;
use crate::limits::{BACKOFF_MAX, BACKOFF_MIN, PROBE_INTERVAL, PROBE_TIMEOUT, PROBES_MISSED_MAX};
use crate::resp::Version;
use std::time::Duration;
use tokio::net::TcpStream;

/// The health of a server: a pure function of its probe results. A server starts as down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Whether commands are routed to the server.
    pub up: bool,
    /// Whether the last probe was [`ProbeResult::Denied`].
    pub denied: bool,
    /// Number of consecutive failed probes.
    missed: u32,
}

/// The result of one probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The server replied `PONG`.
    Healthy,
    /// The probe timed out or failed, or the server sent another reply, such as `LOADING`.
    Unresponsive,
    /// The connection was refused.
    Refused,
    /// The server denied access: credentials are missing or wrong, or the server is in protected mode.
    Denied,
}

impl Health {
    /// Returns the health after one more probe.
    pub fn after_probe(self, result: ProbeResult) -> Health {
        let missed = self.missed.saturating_add(1);
        match result {
            ProbeResult::Healthy => Health { up: true, denied: false, missed: 0 },
            ProbeResult::Unresponsive => Health { up: self.up && missed < PROBES_MISSED_MAX, denied: false, missed },
            ProbeResult::Refused => Health { up: false, denied: false, missed },
            ProbeResult::Denied => Health { up: false, denied: true, missed },
        }
    }

    /// Returns the delay before the next probe: fixed while the server is up, exponential backoff while it is down.
    ///
    /// `jitter` (0.0 to 1.0) scales the backoff from 75% to 125%, so that several proxies do not probe in lockstep.
    pub fn probe_delay(self, jitter: f64) -> Duration {
        if self.up {
            return PROBE_INTERVAL;
        }
        let doubled = BACKOFF_MIN * 2u32.saturating_pow(self.missed.saturating_sub(1).min(16));
        doubled.min(BACKOFF_MAX).mul_f64(0.75 + jitter / 2.0)
    }
}

/// Probes one server, reusing its connection between probes.
#[derive(Debug, Default)]
pub struct Probe {
    stream: Option<TcpStream>,
}

impl Probe {
    /// Probes `server` once, with a timeout of [`PROBE_TIMEOUT`].
    ///
    /// # Errors
    /// Unless the server replies `PONG`. A server that is loading its data does not.
    pub async fn check(&mut self, server: &Server) -> Result<(), ServerError> {
        // If the existing connection fails, the probe is repeated on a new one, whose error describes the server.
        let probe = async {
            if let Some(stream) = self.stream.take()
                && let Ok(stream) = ping(stream).await
            {
                return Ok(stream);
            }
            ping(dial::connect(server, Version::Two).await?).await
        };
        self.stream = Some(dial::within(PROBE_TIMEOUT, probe).await?);
        Ok(())
    }
}

async fn ping(mut stream: TcpStream) -> Result<TcpStream, ServerError> {
    match dial::request(&mut stream, &[b"PING"]).await?.as_slice() {
        b"+PONG\r\n" => Ok(stream),
        reply => Err(ServerError::from_reply(reply)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(result: &[ProbeResult]) -> Health {
        result.iter().fold(Health::default(), |health, result| health.after_probe(*result))
    }

    #[test]
    fn server_is_down_after_two_missed_probes_or_one_refusal() {
        use ProbeResult::{Healthy, Refused, Unresponsive};
        for (result, up) in [
            (&[Healthy][..], true),
            (&[Healthy, Unresponsive], true),
            (&[Healthy, Unresponsive, Unresponsive], false),
            (&[Healthy, Unresponsive, Healthy, Unresponsive], true),
            (&[Healthy, Refused], false),
            (&[Healthy, Refused, Unresponsive], false),
            (&[Healthy, Refused, Healthy], true),
            (&[Unresponsive], false),
        ] {
            assert_eq!(after(result).up, up, "{result:?}");
        }
    }

    #[test]
    fn probe_backoff_grows_and_is_bounded() {
        let delays: Vec<Duration> = (1..100).map(|n| after(&vec![ProbeResult::Refused; n]).probe_delay(0.5)).collect();
        assert_eq!(delays[0], BACKOFF_MIN);
        assert!(delays.is_sorted() && delays.last() == Some(&BACKOFF_MAX));
        assert!(after(&[ProbeResult::Refused; 50]).probe_delay(1.0) < BACKOFF_MAX * 2);
        assert_eq!(after(&[ProbeResult::Healthy]).probe_delay(0.9), PROBE_INTERVAL);
    }
}

//! Health checks for Redis servers.
//!
//! A probe sends `PING` on a dedicated connection, so that it does not queue behind large client commands or replies.

use crate::limits::{BACKOFF_MAX, BACKOFF_MIN, PROBE_INTERVAL, PROBE_TIMEOUT, PROBES_MISSED_MAX};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The health of a server: a pure function of its probe results. A server starts as down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Whether commands are routed to the server.
    pub up: bool,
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
}

impl Health {
    /// Returns the health after one more probe.
    pub fn after_probe(self, result: ProbeResult) -> Health {
        let missed = self.missed.saturating_add(1);
        match result {
            ProbeResult::Healthy => Health { up: true, missed: 0 },
            ProbeResult::Unresponsive => Health { up: self.up && missed < PROBES_MISSED_MAX, missed },
            ProbeResult::Refused => Health { up: false, missed },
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
    /// Probes `server` (`host:port`) once, with a timeout of [`PROBE_TIMEOUT`].
    pub async fn check(&mut self, server: &str) -> ProbeResult {
        let outcome = timeout(PROBE_TIMEOUT, self.ping(server)).await.map_err(io::Error::from).flatten();
        match outcome {
            Ok(true) => ProbeResult::Healthy,
            Ok(false) => ProbeResult::Unresponsive,
            Err(error) => {
                self.stream = None;
                // `ping` has already replaced a broken connection, so this error describes the server.
                if error.kind() == io::ErrorKind::ConnectionRefused {
                    ProbeResult::Refused
                } else {
                    ProbeResult::Unresponsive
                }
            }
        }
    }

    /// Returns whether the server replies `PONG`. A server that is loading its data does not.
    ///
    /// If the existing connection fails, the probe is repeated once on a new one.
    async fn ping(&mut self, server: &str) -> io::Result<bool> {
        if let Some(stream) = &mut self.stream
            && let Ok(healthy) = exchange(stream).await
        {
            return Ok(healthy);
        }
        let mut stream = TcpStream::connect(server).await?;
        let healthy = exchange(&mut stream).await?;
        self.stream = Some(stream);
        Ok(healthy)
    }
}

async fn exchange(stream: &mut TcpStream) -> io::Result<bool> {
    stream.write_all(b"*1\r\n$4\r\nPING\r\n").await?;
    let (mut line, mut byte) = (Vec::new(), [0]);
    while line.len() < 256 && !line.ends_with(b"\n") {
        stream.read_exact(&mut byte).await?;
        line.push(byte[0]);
    }
    if !line.ends_with(b"\n") {
        // Drop the connection: the rest of the line would be read as the next reply.
        return Err(io::ErrorKind::InvalidData.into());
    }
    Ok(line == b"+PONG\r\n")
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

//! Health checks for Redis servers.
//!
//! A probe sends `PING` on a dedicated connection, so that it does not queue behind large client commands or replies.

use super::dial::{self, ServerError};
use super::ledger;
use super::servers::Server;
use crate::limits::{GONE_AFTER_REFUSAL, GONE_AFTER_SILENCE, PROBE_TIMEOUT, PROBES_MISSED_MAX};
use crate::resp::Version;
use std::time::Instant;
use tokio::net::TcpStream;

/// The health of a server: a pure function of its probe results. A server starts as down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Whether the server answers.
    pub up: bool,
    /// Whether the last probe was [`ProbeResult::Denied`].
    pub denied: bool,
    /// Whether the server has failed for so long that its keys should move.
    pub gone: bool,
    /// Number of consecutive failed probes, and the time of the first.
    missed: u32,
    failing_since: Option<Instant>,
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
    /// Returns the health after one more probe, which has ended at `now`.
    pub fn after_probe(self, result: ProbeResult, now: Instant) -> Health {
        let missed = self.missed.saturating_add(1);
        let since = self.failing_since.unwrap_or(now);
        let failed = Health { missed, failing_since: Some(since), ..Health::default() };
        match result {
            ProbeResult::Healthy => Health { up: true, ..Health::default() },
            ProbeResult::Unresponsive => {
                let up = self.up && missed < PROBES_MISSED_MAX;
                Health { up, gone: now - since >= GONE_AFTER_SILENCE, ..failed }
            }
            ProbeResult::Refused => Health { gone: now - since >= GONE_AFTER_REFUSAL, ..failed },
            // That state lasts until an operator acts, and proxies with the right credentials still use the server.
            ProbeResult::Denied => Health { denied: true, failing_since: None, ..failed },
        }
    }

    /// Returns whether probes have shown the server to be down. Before the first, it is neither up nor down.
    pub fn is_down(self) -> bool {
        !self.up && self.missed > 0
    }
}

/// Probes one server, reusing its connection between probes.
#[derive(Debug, Default)]
pub struct Probe {
    stream: Option<TcpStream>,
}

impl Probe {
    /// Probes `server` once, with a timeout of [`PROBE_TIMEOUT`]. Returns for each of the servers `homes` whether it
    /// has a record of their outage.
    ///
    /// # Errors
    /// Unless the server replies `PONG`. A server that is loading its data does not.
    pub async fn check(&mut self, server: &Server, homes: &[String]) -> Result<Vec<bool>, ServerError> {
        // If the existing connection fails, the probe is repeated on a new one, whose error describes the server.
        let probe = async {
            if let Some(stream) = self.stream.take()
                && let Ok(answer) = ping(stream, homes).await
            {
                return Ok(answer);
            }
            ping(dial::connect(server, Version::Two).await?, homes).await
        };
        let (stream, records) = dial::within(PROBE_TIMEOUT, probe).await?;
        self.stream = Some(stream);
        Ok(records)
    }
}

async fn ping(mut stream: TcpStream, homes: &[String]) -> Result<(TcpStream, Vec<bool>), ServerError> {
    match dial::request(&mut stream, &[b"PING"]).await?.as_slice() {
        b"+PONG\r\n" if homes.is_empty() => Ok((stream, Vec::new())),
        b"+PONG\r\n" => ledger::find_records(&mut stream, homes).await.map(|records| (stream, records)),
        reply => Err(ServerError::from_reply(reply)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn after(result: &[ProbeResult]) -> Health {
        result.iter().fold(Health::default(), |health, result| health.after_probe(*result, Instant::now()))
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
    fn server_is_gone_after_a_short_refusal_or_a_long_silence() {
        use ProbeResult::{Denied, Healthy, Refused, Unresponsive};
        let start = Instant::now();
        for (probes, gone) in [
            (&[(Refused, 0), (Refused, 1)][..], false),
            (&[(Refused, 0), (Refused, 2)], true),
            (&[(Unresponsive, 0), (Unresponsive, 29)], false),
            (&[(Unresponsive, 0), (Unresponsive, 30)], true),
            (&[(Unresponsive, 0), (Healthy, 20), (Unresponsive, 30)], false),
            (&[(Denied, 0), (Denied, 99)], false),
        ] {
            let next = |health: Health, &(result, s)| health.after_probe(result, start + Duration::from_secs(s));
            assert_eq!(probes.iter().fold(Health::default(), next).gone, gone, "{probes:?}");
        }
    }
}

//! The proxy's metrics, exported to Prometheus and in part through `INFO`.

use crate::commands::UNSUPPORTED;
use crate::lock;
use crate::ring::key_specs;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeMetric, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

/// The number of names in [`Metrics::refusals`] beyond which further ones that Redis 7.0 lacks count as `other`.
const REFUSED_NAMES_MAX: u64 = 100;
/// The prefixes of the commands of common Redis modules.
const MODULES: [&str; 8] = ["BF", "CF", "CMS", "FT", "JSON", "TDIGEST", "TOPK", "TS"];
/// Maximum length of the part of an error that is logged.
const REASON_BYTES_MAX: usize = 400;

/// A label set with one name-value pair.
type Labels = [(&'static str, String); 1];

/// All counters and gauges. A clone updates the same values, with relaxed atomic operations.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    /// Client connections accepted.
    pub connections: Counter,
    /// Client connections currently open.
    pub clients: Gauge,
    /// Client connections rejected at the connection limit.
    pub rejected: Counter,
    /// Client connections closed abnormally, by `reason`. See [`crate::conn::CloseReason`].
    pub disconnects: Family<Labels, Counter>,
    /// Commands received from clients.
    pub commands: Counter,
    /// Error replies, by `kind`: `notapplied`, `unknown` or `other`.
    pub errors: Family<Labels, Counter>,
    /// Commands that the proxy does not support or does not know, by `command`.
    pub refusals: Family<Labels, Counter>,
    refused_names: Counter,
    /// The names that have had a warning, newest first.
    warned_names: Arc<Mutex<String>>,
    /// Cluster mode: the keys that reads have found, and those that were absent.
    pub lookups: [Counter; 2],
    /// Bytes received from clients.
    pub bytes_in: Counter,
    /// Bytes sent to clients.
    pub bytes_out: Counter,
    /// Bytes charged to the memory budget, sampled when a connection opens or closes.
    pub buffered_bytes: Gauge,
    /// Ring mode: 1 if the Redis server is up and 0 if it is down, by `server`.
    pub server_up: Family<Labels, Gauge>,
    /// Ring mode: commands routed to the Redis server, by `server`.
    pub server_commands: Family<Labels, Counter>,
    /// Cluster mode: pipelines started. A pipeline runs as one or more batches.
    pub pipelines: Counter,
}

impl Metrics {
    /// Creates the metrics, and a registry that exports them with the prefix `kvproxy`.
    pub fn new() -> (Metrics, Registry) {
        let metrics = Metrics::default();
        let mut registry = Registry::with_prefix("kvproxy");
        registry.register("connections", "Client connections accepted", metrics.connections.clone());
        registry.register("clients", "Client connections currently open", metrics.clients.clone());
        registry.register("rejected_connections", "Connections rejected at the limit", metrics.rejected.clone());
        registry.register("disconnects", "Connections closed abnormally, by reason", metrics.disconnects.clone());
        registry.register("commands", "Commands received from clients", metrics.commands.clone());
        registry.register("errors", "Error replies, by kind", metrics.errors.clone());
        registry.register("refused_commands", "Commands that the proxy lacks, by name", metrics.refusals.clone());
        registry.register("bytes_in", "Bytes received from clients", metrics.bytes_in.clone());
        registry.register("bytes_out", "Bytes sent to clients", metrics.bytes_out.clone());
        registry.register("buffered_bytes", "Bytes buffered for all clients", metrics.buffered_bytes.clone());
        registry.register("server_up", "1 if the Redis server is up, otherwise 0", metrics.server_up.clone());
        registry.register("server_commands", "Commands routed to the Redis server", metrics.server_commands.clone());
        registry.register("pipelines", "Pipelines sent to the cluster", metrics.pipelines.clone());
        registry.register("log_lines_dropped", "Log lines that standard error did not take", DroppedLogLines);
        (metrics, registry)
    }

    /// Counts a connection that was closed abnormally for `reason`.
    pub fn record_disconnect(&self, reason: &'static str) {
        self.disconnects.get_or_create(&[("reason", reason.to_owned())]).inc();
    }

    /// Counts the encoded `reply` to the client at `peer` if it is an error, and logs a failure of the backend.
    pub fn record_reply(&self, reply: &[u8], peer: Option<IpAddr>) {
        let Some(text) = reply.strip_prefix(b"-") else { return };
        let kind = match () {
            () if text.starts_with(b"NOTAPPLIED ") => "notapplied",
            () if text.starts_with(b"UNKNOWN ") => "unknown",
            () => "other",
        };
        self.errors.get_or_create(&[("kind", kind.to_owned())]).inc();
        if kind != "other" {
            // Some libraries hide these errors from the application. The log's rate limit bounds the lines.
            tracing::warn!("a command has failed with \"{}\"", reason_of(text));
        }
        self.record_refusal(reply, peer);
    }

    /// Counts the command that the encoded `reply` refuses, if it is such an error. Logs the first of each name.
    pub fn record_refusal(&self, reply: &[u8], peer: Option<IpAddr>) {
        let Some(name) = refused_name(reply) else { return };
        let mut labels = [("command", name)];
        if self.refusals.get(&labels).is_none() {
            let name = &mut labels[0].1;
            let from = peer.map_or(String::new(), |peer| format!(" at {peer}"));
            if self.refused_names.inc() >= REFUSED_NAMES_MAX && key_specs::spec(name.as_bytes()).is_none() {
                *name = "other".into();
            } else if reply.starts_with(b"-ERR") {
                // Libraries try newer commands when they connect, and do without them.
                tracing::info!("a client{from} has sent {name}, which Redis 7.0 or the proxy does not know");
            } else {
                let reason = reason_of(&reply[1..]);
                // Of the warnings that the rate limit suppresses, the log shows only the last. That names the others.
                let mut names = lock(&self.warned_names);
                names.insert_str(0, &format!(" {name}"));
                tracing::warn!("a client{from} got \"{reason}\"; check that application (refused so far:{names})");
            }
        }
        self.refusals.get_or_create(&labels).inc();
    }

    /// Counts the keys of a read. Each item tells whether its key exists.
    pub fn record_lookups(&self, keys: impl Iterator<Item = bool>) {
        let mut counts = [0; 2];
        keys.for_each(|exists| counts[usize::from(!exists)] += 1);
        self.lookups.iter().zip(counts).filter(|(_, count)| *count > 0).for_each(|(all, count)| _ = all.inc_by(count));
    }
}

/// Returns the first clause of the error `text`, for the log. The advice after it may name a key.
fn reason_of(text: &[u8]) -> Cow<'_, str> {
    let start = &text[..text.len().min(REASON_BYTES_MAX)];
    String::from_utf8_lossy(start.split(|byte| b";\r".contains(byte)).next().unwrap_or_default())
}

/// Returns the name of the command that the encoded `reply` refuses. Any other word could be a password that was
/// typed by mistake, or a line of a value, and becomes `other`.
fn refused_name(reply: &[u8]) -> Option<String> {
    let is_of_module = |name: &str| {
        name.split_once('.').is_some_and(|(prefix, _)| MODULES.iter().any(|it| it.eq_ignore_ascii_case(prefix)))
    };
    let text = reply.strip_prefix(b"-")?;
    let text = String::from_utf8_lossy(&text[..text.len().min(120)]);
    let name = match text.split([' ', '\'', '\r']).filter(|word| !word.is_empty()).collect::<Vec<_>>()[..] {
        [UNSUPPORTED, name, ..] if name.starts_with(|first: char| first.is_ascii_uppercase()) => name.to_owned(),
        ["ERR", "unknown", "command", name, ..] if is_of_module(name) => name.to_ascii_uppercase(),
        ["ERR", "unknown", "command", ..] => "other".into(),
        ["ERR", "unknown", "subcommand", name, "of", command, ..] => format!("{command}|{name}").to_ascii_uppercase(),
        _ => return None,
    };
    let is_name = name.len() <= 32 && name.bytes().all(|byte| byte.is_ascii_uppercase() || b"._-|".contains(&byte));
    Some(if is_name { name } else { "other".into() })
}

/// A counter that reads the log's own count at each scrape.
#[derive(Debug)]
struct DroppedLogLines;

impl EncodeMetric for DroppedLogLines {
    fn encode(&self, encoder: MetricEncoder<'_>) -> std::fmt::Result {
        ConstCounter::new(ringkv_process::log::dropped_lines()).encode(encoder)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Counter
    }
}

/// Renders `registry` in the OpenMetrics text format.
pub fn render(registry: &Registry) -> String {
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    encode(&mut text, registry).map(|()| text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_kind() {
        let (metrics, registry) = Metrics::new();
        for reply in [&b"-UNKNOWN x\r\n"[..], b"-NOTAPPLIED x\r\n", b"-ERR x\r\n", b"-WRONGTYPE x\r\n", b"+OK\r\n"] {
            metrics.record_reply(reply, None);
        }
        let page = render(&registry);
        for line in [
            "kvproxy_errors_total{kind=\"unknown\"} 1",
            "kvproxy_errors_total{kind=\"notapplied\"} 1",
            "kvproxy_errors_total{kind=\"other\"} 2",
        ] {
            assert!(page.contains(line), "{line} is not in\n{page}");
        }
    }
}

//! The reply to `INFO`. It has the fields that Redis' tools and libraries read, as far as the proxy knows them.

use super::REDIS_VERSION;
use crate::commands::script::sha1_hex;
use crate::listener::{Backend, Shared};
use std::sync::OnceLock;
use std::time::Instant;

/// The facts of the process that do not change.
pub struct Identity {
    started: Instant,
    run_id: String,
    /// The port on which the proxy accepts clients.
    pub port: OnceLock<u16>,
}

impl Default for Identity {
    fn default() -> Identity {
        Identity { started: Instant::now(), run_id: sha1_hex(&rand::random::<[u8; 20]>()), port: OnceLock::new() }
    }
}

/// Returns the resident memory of the process in bytes, or 0 if the kernel does not tell.
fn resident_bytes() -> usize {
    let sizes = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    sizes.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok()).unwrap_or(0) * rustix::param::page_size()
}

/// Returns all sections of the reply.
pub fn text(shared: &Shared) -> String {
    let Shared { metrics, identity, .. } = shared;
    let bytes = resident_bytes();
    let uptime_s = identity.started.elapsed().as_secs();
    let [hits, misses] = metrics.lookups.each_ref().map(|n| n.get());
    // The Redis servers of a ring have their own settings and counters.
    let (mode, eviction, lookups, servers) = match &shared.backend {
        Backend::Cluster(_) => (
            "cluster",
            "maxmemory:0\nmaxmemory_human:0B\nmaxmemory_policy:noeviction",
            format!("evicted_keys:0\nkeyspace_hits:{hits}\nkeyspace_misses:{misses}"),
            String::new(),
        ),
        Backend::Ring(router) => {
            let states =
                router.server_states().map(|(name, up)| format!("\n{name}={}", if up { "up" } else { "down" }));
            ("ring", "", String::new(), format!("# Servers{}", states.collect::<String>()))
        }
    };
    let parts: [&str; _] = [
        &format!("# Server\nredis_version:{REDIS_VERSION}\nredis_mode:standalone\nos:Linux\narch_bits:{}", usize::BITS),
        &format!("kvproxy_version:{}\nmode:{mode}\nrun_id:{}", env!("CARGO_PKG_VERSION"), identity.run_id),
        &format!("tcp_port:{}\nprocess_id:{}", identity.port.get().unwrap_or(&0), std::process::id()),
        &format!("thread_id:{}", rustix::thread::gettid().as_raw_nonzero()),
        &format!("uptime_in_seconds:{uptime_s}\nuptime_in_days:{}", uptime_s / 86_400),
        &format!("# Clients\nconnected_clients:{}\nblocked_clients:0", metrics.clients.get()),
        &format!("maxclients:{}", shared.limits.max_connections),
        &format!("# Memory\nused_memory:{bytes}\nused_memory_human:{:.2}M", bytes as f64 / f64::from(1 << 20)),
        &format!("used_memory_rss:{bytes}\nbuffered_bytes:{}", shared.budget.used_bytes()),
        eviction,
        "# Persistence\nloading:0\nrdb_bgsave_in_progress:0\naof_enabled:0\naof_rewrite_in_progress:0",
        &format!("# Stats\ntotal_connections_received:{}", metrics.connections.get()),
        &format!("rejected_connections:{}", metrics.rejected.get()),
        &format!("total_commands_processed:{}", metrics.commands.get()),
        &format!("total_net_input_bytes:{}", metrics.bytes_in.get()),
        &format!("total_net_output_bytes:{}", metrics.bytes_out.get()),
        &lookups,
        &format!("log_lines_dropped:{}", ringkv_process::log::dropped_lines()),
        "# Replication\nrole:master\nconnected_slaves:0\n# Cluster\ncluster_enabled:0\n# Keyspace",
        &servers,
    ];
    parts.iter().flat_map(|part| part.lines()).flat_map(|line| [line, "\r\n"]).collect()
}

//! Resource usage of this process, from `/proc/self` and the process CPU clock.

use std::fs;
use std::ops::Sub;
use std::time::Duration;

/// Cumulative resource usage of this process.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// User and system CPU time of all threads.
    pub cpu: Duration,
    /// Bytes of pages dirtied, including pages of files that were deleted before writeback.
    pub write_bytes: u64,
    /// Bytes read from the disk. Page cache hits do not count.
    pub read_bytes: u64,
}

impl Usage {
    /// Returns the usage since the process started.
    pub fn now() -> Usage {
        let io = fs::read_to_string("/proc/self/io").unwrap_or_default();
        Usage {
            cpu: kvbench::process_cpu(),
            write_bytes: parse_field(&io, "write_bytes:").unwrap_or_default(),
            read_bytes: parse_field(&io, "read_bytes:").unwrap_or_default(),
        }
    }
}

impl Sub for Usage {
    type Output = Usage;

    fn sub(self, before: Usage) -> Usage {
        Usage {
            cpu: self.cpu.saturating_sub(before.cpu),
            write_bytes: self.write_bytes - before.write_bytes,
            read_bytes: self.read_bytes - before.read_bytes,
        }
    }
}

/// Returns the peak resident set size, which includes mapped file pages.
pub fn peak_rss_bytes() -> u64 {
    status_bytes("VmHWM:")
}

/// Returns the current resident anonymous memory, which excludes mapped file pages.
pub fn anonymous_bytes() -> u64 {
    status_bytes("RssAnon:")
}

fn status_bytes(name: &str) -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    parse_field(&status, name).unwrap_or_default() * 1024
}

fn parse_field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_fields_are_parsed() {
        let text = "cancelled_write_bytes: 3\nwrite_bytes: 4096\nVmHWM:\t  2048 kB\n";
        assert_eq!(parse_field(text, "write_bytes:"), Some(4096));
        assert_eq!(parse_field(text, "VmHWM:"), Some(2048));
        assert_eq!(parse_field(text, "read_bytes:"), None);
    }

    #[test]
    fn process_reports_memory_and_cpu_time() {
        assert!(peak_rss_bytes() > anonymous_bytes() && anonymous_bytes() > 0);
        assert!(Usage::now().cpu > Duration::ZERO);
    }
}

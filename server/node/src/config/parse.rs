//! Parsers for the structured values that appear in flags and in the configuration file.

use crate::config::{ConfigError, Cores, IoBackendChoice, Pin};
use ringkv_wire::ids::{ClusterId, NodeId};
use ringkv_wire::ring::topology::Member;
use std::net::SocketAddr;

/// Parses `auto`, `glommio` or `epoll`.
pub fn io_backend(text: &str) -> Result<IoBackendChoice, ConfigError> {
    match text {
        "auto" => Ok(IoBackendChoice::Auto),
        "glommio" => Ok(IoBackendChoice::Glommio),
        "epoll" => Ok(IoBackendChoice::Epoll),
        other => Err(ConfigError(format!("I/O backend {other:?} must be auto, glommio or epoll"))),
    }
}

/// Parses a thread count (`4`) or a CPU list (`0,2` or `4-7`). A list of one CPU needs a trailing comma (`1,`).
pub fn cores(text: &str) -> Result<Cores, ConfigError> {
    match text.parse::<usize>() {
        Ok(n @ 1..=1024) => Ok(Cores::Count(n)),
        Ok(n) => Err(ConfigError(format!("cores: the thread count must be 1 to 1024, not {n}"))),
        Err(_) => Ok(Cores::Cpus(cpus("cores", text)?)),
    }
}

/// Parses `auto`, `none` or a CPU list.
pub fn pin(text: &str) -> Result<Pin, ConfigError> {
    match text {
        "auto" => Ok(Pin::Auto),
        "none" => Ok(Pin::None),
        list => Ok(Pin::Cpus(cpus("pin", list)?)),
    }
}

fn cpus(option: &str, text: &str) -> Result<Vec<usize>, ConfigError> {
    let invalid = || ConfigError(format!("{option}: {text:?} is not a list of distinct CPUs such as 0,2 or 4-7"));
    let mut cpus = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first: usize = first.trim().parse().map_err(|_| invalid())?;
        let last: usize = last.trim().parse().map_err(|_| invalid())?;
        if first > last || last >= rustix::thread::CpuSet::MAX_CPU {
            return Err(invalid());
        }
        cpus.extend(first..=last);
    }
    let mut sorted = cpus.clone();
    sorted.sort_unstable();
    sorted.dedup();
    if cpus.is_empty() || sorted.len() != cpus.len() {
        return Err(invalid());
    }
    Ok(cpus)
}

/// Parses a cluster ID: 32 hex digits, not all zero.
pub fn cluster(text: &str) -> Result<ClusterId, ConfigError> {
    let invalid = || ConfigError(format!("cluster id {text:?} must be 32 hex digits and not all zero"));
    if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(invalid());
    }
    match u128::from_str_radix(text, 16) {
        Ok(id) if id != 0 => Ok(ClusterId(id.to_be_bytes())),
        _ => Err(invalid()),
    }
}

/// Parses `ID@IP:PORT[/STORES]`. The store count defaults to 1.
pub fn member(text: &str) -> Result<Member, ConfigError> {
    let invalid = || ConfigError(format!("member {text:?} must have the form ID@IP:PORT[/STORES]"));
    let (id, rest) = text.split_once('@').ok_or_else(invalid)?;
    let (address, stores) = rest.split_once('/').unwrap_or((rest, "1"));
    let address: SocketAddr = address.parse().map_err(|_| invalid())?;
    let stores: u16 = stores.parse().map_err(|_| invalid())?;
    let id: u32 = id.parse().ok().filter(|id| *id > 0).ok_or_else(invalid)?;
    let stores = store_addresses(address, stores)?;
    Ok(Member { id: NodeId(id), address, weight: 100, rack: String::new(), stores })
}

/// Returns the default store addresses: the `stores` consecutive ports after the common port.
///
/// # Errors
/// Fails if `stores` is 0 or a port would exceed 65535.
pub fn store_addresses(common: SocketAddr, stores: u16) -> Result<Vec<SocketAddr>, ConfigError> {
    let port = |i| common.port().checked_add(1)?.checked_add(i);
    let addresses: Option<Vec<_>> = (0..stores).map(|i| Some(SocketAddr::new(common.ip(), port(i)?))).collect();
    match addresses {
        Some(addresses) if !addresses.is_empty() => Ok(addresses),
        _ => Err(ConfigError(format!(
            "{common}: cannot assign ports to {stores} stores; at least 1 store is needed and ports end at 65535"
        ))),
    }
}

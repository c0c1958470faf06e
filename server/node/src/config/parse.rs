//! Parsers for the structured values that appear in flags and in the configuration file.

use crate::config::{ConfigError, Cores, IoBackendChoice, Pin};
use ringkv_wire::address::Address;
use std::collections::BTreeSet;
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

/// Parses a size with a unit, such as `512MiB` or `4GB`, and returns it in bytes.
pub fn memory(text: &str) -> Result<u64, ConfigError> {
    let size = text.trim().parse::<bytesize::ByteSize>();
    // A small number without a unit is a mistake.
    let bytes = size.map(|size| size.as_u64()).ok().filter(|bytes| *bytes >= 1 << 20);
    bytes.ok_or_else(|| ConfigError(format!("memory: {text:?} must be a size such as 512MiB or 4GiB")))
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
    if cpus.is_empty() || BTreeSet::from_iter(&cpus).len() != cpus.len() {
        return Err(invalid());
    }
    Ok(cpus)
}

/// Parses a list of `HOST:PORT`, and returns it sorted and without duplicates.
pub fn seeds(texts: &[String]) -> Result<Vec<Address>, ConfigError> {
    let mut seeds = texts.iter().map(|text| address("seeds", text.trim())).collect::<Result<Vec<_>, _>>()?;
    seeds.sort();
    seeds.dedup();
    Ok(seeds)
}

/// Parses `HOST:PORT`. `setting` names the source in the error.
pub fn address(setting: &str, text: &str) -> Result<Address, ConfigError> {
    text.parse().map_err(|e| ConfigError(format!("{setting}: {e}")))
}

/// Parses the address to bind. It selects a local interface, so it cannot be a name.
pub fn listen(text: &str) -> Result<SocketAddr, ConfigError> {
    text.parse().map_err(|_| {
        ConfigError(format!(
            "listen: {text:?} must be a local IP:PORT, such as 0.0.0.0:7400 or [::1]:7400; give a name to --advertise"
        ))
    })
}

//! `kvsim replay`: runs one seed and logs its events with virtual timestamps.

mod json_format;

use super::{SeedArgs, print_line};
use clap::Args;
use json_format::JsonFormat;
use kvsim::plan::Options;
use kvsim::report;
use kvsim::report::events::format_seconds;
use kvsim::sim::{run, virtual_now_ns};
use std::io::{self, Write};
use std::process::ExitCode;
use std::str::FromStr;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// Arguments of `kvsim replay`.
#[derive(Debug, Args)]
pub struct ReplayArgs {
    #[command(flatten)]
    seed_args: SeedArgs,
    /// Stop at this virtual time, e.g. `37.5s`, `1500ms` or `2m` [default: the end of the run].
    #[arg(long)]
    until: Option<VirtualTime>,
    /// Print nothing before this virtual time.
    #[arg(long, default_value = "0s")]
    from_time: VirtualTime,
    /// Also print debug logs, and the status of every store once per virtual second. With `-vv`, also print each
    /// store's view of its speed and its links.
    #[arg(short, long, action = clap::ArgAction::Count)]
    verbose: u8,
    /// Print one JSON object per event (`at_ns`, `level`, `target`, `message` and the event's fields), followed by the
    /// object that `run --json` prints.
    #[arg(long)]
    json: bool,
}

/// A virtual time in nanoseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct VirtualTime(u64);

impl FromStr for VirtualTime {
    type Err = String;

    fn from_str(text: &str) -> Result<VirtualTime, String> {
        let units = [("ms", 1e6), ("s", 1e9), ("m", 60e9), ("", 1e9)];
        let parsed = units.iter().find_map(|(unit, ns)| Some((text.strip_suffix(unit)?.parse::<f64>().ok()?, ns)));
        match parsed {
            Some((number, ns)) if number >= 0.0 && number.is_finite() => Ok(VirtualTime((number * ns) as u64)),
            _ => Err(format!("invalid time `{text}`: expected a value such as 37.5s, 1500ms or 2m")),
        }
    }
}

/// Runs a seed once and logs its events. Returns exit code 1 if a violation is found before the run stops.
pub fn replay(args: &ReplayArgs) -> anyhow::Result<ExitCode> {
    let level = match args.verbose {
        0 => tracing::Level::INFO,
        1 => tracing::Level::DEBUG,
        _ => tracing::Level::TRACE,
    };
    let from_ns = args.from_time.0;
    let subscriber = tracing_subscriber::fmt().with_max_level(level).with_writer(move || StdoutAfter { from_ns });
    if args.json {
        subscriber.event_format(JsonFormat).init();
    } else {
        subscriber.with_timer(VirtualTimer).init();
    }
    let until_ns = args.until.map(|until| until.0);
    let options = Options {
        trace_events: true,
        verbose: args.verbose > 0,
        until_ns,
        quiet_until_ns: from_ns,
        ..args.seed_args.options()
    };
    let outcome = run(args.seed_args.seed, &options);
    let code = ExitCode::from(u8::from(!outcome.violations.is_empty()));
    if args.json {
        print_line(report::json(args.seed_args.seed, &options, &outcome, 0));
        return Ok(code);
    }
    for violation in &outcome.violations {
        print_line(format_args!("VIOLATION {}", violation.trim_end()));
    }
    let faults = outcome.faults.len();
    print_line(format_args!(
        "{} end of run: trace {:016x}, {faults} faults",
        format_seconds(outcome.virtual_ns),
        outcome.trace
    ));
    Ok(code)
}

/// Timestamps each log line with the virtual time.
struct VirtualTimer;

impl FormatTime for VirtualTimer {
    fn format_time(&self, w: &mut Writer<'_>) -> std::fmt::Result {
        write!(w, "{}", format_seconds(virtual_now_ns()))
    }
}

/// Writes to standard output, discarding all output before the virtual time `from_ns`.
struct StdoutAfter {
    from_ns: u64,
}

impl Write for StdoutAfter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if virtual_now_ns() >= self.from_ns {
            let _ignored = io::stdout().write_all(bytes);
        }
        Ok(bytes.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        let _ignored = io::stdout().flush();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn virtual_times_are_parsed() {
        for (text, ns) in
            [("37.5s", 37_500_000_000), ("1500ms", 1_500_000_000), ("2m", 120_000_000_000), ("3", 3_000_000_000)]
        {
            assert_eq!(text.parse(), Ok(VirtualTime(ns)), "{text}");
        }
        for bad in ["", "s", "-1s", "soon", "1h", "infs"] {
            assert!(bad.parse::<VirtualTime>().is_err(), "{bad}");
        }
    }
}

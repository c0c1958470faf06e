//! The `kvsim` command, which runs, fuzzes, replays and shrinks deterministic cluster simulations.

mod cli;

use clap::{Parser, Subcommand};
use cli::{fuzz, gossip, load, replay, run, shrink};
use std::process::ExitCode;

/// The simulator allocates heavily, and mimalloc is faster than the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Deterministic simulator for ringkv clusters, with a virtual clock, network and disk. Exits with code 1 if a check
/// fails.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one seed and report the outcome. The seed runs twice to check determinism.
    Run(run::RunArgs),
    /// Run many seeds, each twice, and report failures and coverage.
    Fuzz(fuzz::FuzzArgs),
    /// Replay one seed up to a virtual time, printing store logs, faults, elections, replies and the stores' status.
    Replay(replay::ReplayArgs),
    /// Minimize a failing seed by using fewer faults, a shorter duration and fewer clients.
    Shrink(shrink::ShrinkArgs),
    /// Simulate gossip and failure detection alone, with up to 1,000 nodes, and report detection times and traffic.
    Gossip(gossip::GossipArgs),
    /// Run loads on modelled cores, and report the CPU time, the batch sizes and the latencies.
    Load(load::LoadArgs),
}

fn main() -> anyhow::Result<ExitCode> {
    match Cli::parse().command {
        Command::Run(args) => run::run(&args),
        Command::Fuzz(args) => Ok(fuzz::fuzz(&args)),
        Command::Replay(args) => replay::replay(&args),
        Command::Shrink(args) => Ok(shrink::shrink(&args)),
        Command::Gossip(args) => Ok(gossip::gossip(&args)),
        Command::Load(args) => Ok(load::load(&args)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn arguments_are_validated() {
        Cli::command().debug_assert();
        let parsed = |line: &str| Cli::try_parse_from(std::iter::once("kvsim").chain(line.split_whitespace()));
        for bad in [
            "run",
            "run --seed 1 --minutes 1 --seconds 5",
            "run --seed 1 --with no-such-feature",
            "run --seed 1 --faults no-such-fault",
            "run --seed 1 --skip-faults x",
            "fuzz --seconds 1 --jobs 0",
            "replay --seed 1 --until never",
            "gossip --scenarios no-such-scenario",
            "load --stores 0",
            "load --rate 1000 --callers 4",
        ] {
            assert!(parsed(bad).is_err(), "{bad}");
        }
        for good in [
            "run --seed 1 --minutes 3 --nodes 5 --shards 8 --faults kill-process,reset \
             --skip-faults 3,7,9-20,40- --once --json",
            "run --seed 1 --seconds 5",
            "run --seed 1 --virtual-seconds 5 --clients 1",
            "fuzz --seconds 60 --from 100 --jobs 2 --require-likely-probes --json",
            "fuzz --seeds 20",
            "run --seed 1 --with splits,tiny-limits --without eventual",
            "replay --seed 1 --until 37.5s --from-time 30s -v",
            "replay --seed 1 --json",
            "shrink --seed 1 --runs 50",
            "gossip --nodes 10,1000 --scenarios death,bad-link --loss-percent 0 --interval-ms 200 --fanout 2 --json",
        ] {
            assert!(parsed(good).is_ok(), "{good}: {:?}", parsed(good).err());
        }
    }
}

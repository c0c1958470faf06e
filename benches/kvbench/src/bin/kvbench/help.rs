//! The summary that `-h` prints, and the examples of `--help`.

use clap::Subcommand;

use crate::args::Command;

/// Fits a terminal of 80 x 24, which the generated list of options cannot.
pub const SUMMARY: &str = "\
Measures the throughput and latency of ringkv, Redis or etcd.

Usage: kvbench [OPTIONS] [PHASE]...   run the phases [default: load get]
       kvbench suite                  start servers, and run the standard loads
       kvbench soak                   start a cluster, and check its stability

Phases: load, get, put, mixed, delete, scan, cas, ycsb-a to ycsb-f, and more

  --seeds HOST:PORT   Nodes of the cluster [default: 127.0.0.1:7400]
  --keyspace NAME     An existing keyspace to write to [default: kvbench]
  --target URL        Another system, such as redis://HOST:PORT
  --keys N            Number of keys [default: 100000]
  --value-bytes N     Size of each value [default: 100]
  --batch N           Keys per call [default: 1]
  --tasks N           Concurrent callers [default: 64; 1024 at a fixed rate]
  --seconds S         Time per phase, except load and verify [default: 10]
  --rate KEYS/S       Offer a fixed rate, such as 50k
  --diagnostics       Always show the delays that this machine causes
  --json FILE         Also write the results as JSON
  --help              Show all commands, phases and options

Example: kvbench load mixed --rate 50k
";

pub const EXAMPLES: &str = "Examples:
  kvbench suite --svg suite.svg                       start servers, and run the standard benchmarks on them
  kvbench soak --svg soak.svg                         start a cluster, and overwrite 4 GiB in it for 30 minutes
  kvbench fleet --svg fleet.svg                       run the control plane of 256 nodes on this machine
  kvbench                                             load 100,000 keys into a local node, then read them for 10 s
  kvbench --seeds 10.0.0.1:7400 load get --batch 64   use another cluster, and batches of 64 keys
  kvbench ycsb-a --rate 50k --per-second              run YCSB A at 50,000 keys/s
  kvbench get --find-knee                             find the highest rate with a p99 within 10 ms
  kvbench --keyspace cache load ycsb-b -r 1 -w 2      use an eventual keyspace, with R = 1 and W = 2
  kvbench --target redis://127.0.0.1:6379 load get    run the same workload on Redis
  kvbench --compare old.json --with new.json          compare two earlier runs";

/// Returns whether the arguments of the process have `-h`, and no subcommand.
pub fn is_summary_requested() -> bool {
    let first = std::env::args_os().nth(1).unwrap_or_default();
    !Command::has_subcommand(&first.to_string_lossy()) && std::env::args_os().any(|argument| argument == "-h")
}

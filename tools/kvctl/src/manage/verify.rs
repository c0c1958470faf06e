//! `kvctl verify`: compares the replicas of every shard by digest, and waits for the result.

use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use ringkv_admin::wait::Verification;
use ringkv_wire::msg::admin::ShardVerification;
use serde_json::json;

use super::wait::{self, Progress};
use crate::ClusterArgs;
use crate::cli::times::parse_duration;
use crate::output::{count, or_dash, print_result, strings, table};

pub const EXIT_CODES: &str = "\
Exit codes:
  0    all replicas agree
  2    invalid arguments, or the cluster cannot be reached
  3    the wait timed out
  4    a replica differs, or could not be checked
  130  the wait was interrupted with Ctrl-C";

/// The arguments of `kvctl verify`.
#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Stop after this time, for example 10m [default: no limit while the stores make progress].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    pub cluster: ClusterArgs,
}

/// Runs `kvctl verify`.
pub async fn run(args: VerifyArgs) -> anyhow::Result<ExitCode> {
    let admin = args.cluster.connect().await?;
    let mut verification = Verification::new(&admin)?;
    let mut progress = Progress::new();
    let show = move |verification: &Verification, text: &str| {
        let (done, all) = verification.progress();
        progress.show(done, all, text);
    };
    let result = wait::start(args.timeout).observe(&mut verification, show).await;
    print(&args.cluster, &verification.shards());
    wait::conclude(result, "the stores go on slowly in the background")
}

fn print(args: &ClusterArgs, shards: &[ShardVerification]) {
    let mut rows = table(["shard", "differing replicas", "not checked"]);
    let mut problems = Vec::new();
    for found in shards.iter().filter(|it| !it.differing.is_empty() || !it.unchecked.is_empty()) {
        let shard = found.shard.to_string();
        let differing = strings(&found.differing);
        let unchecked = strings(&found.unchecked);
        problems.push(json!({"shard": shard, "differing": differing, "unchecked": unchecked}));
        let [differing, unchecked] = [differing, unchecked].map(|it| or_dash((!it.is_empty()).then(|| it.join(", "))));
        rows.add_row([shard, differing, unchecked]);
    }
    let keys = shards.iter().map(|shard| shard.keys).fold(0, u64::saturating_add);
    let all = count(shards.len(), "shard");
    let rows = rows.trim_fmt();
    let differing = shards.iter().filter(|shard| !shard.differing.is_empty()).count();
    let agree = (problems.is_empty() || differing > 0).then_some(differing == 0);
    let text = match (differing, problems.len()) {
        (_, 0) => format!("Verified {all} with {}. All replicas agree.", count(keys as usize, "key")),
        (0, open) => format!("{rows}\nINCOMPLETE: {open} of {all} could not be checked in full. See `kvctl status`."),
        (differing, _) => format!(
            "{rows}\nDIFFERENT: the replicas of {differing} of {all} do not agree. The cluster replaces those that a \
             majority contradicts. See `kvctl status`."
        ),
    };
    print_result(args, json!({"agree": agree, "shards": shards.len(), "keys": keys, "problems": problems}), text);
}

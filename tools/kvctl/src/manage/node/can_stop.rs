//! `kvctl node can-stop`: surveys the cluster, and tells whether some nodes can stop. [`assess`] decides.

mod assess;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use ringkv::NodeId;
use ringkv_process::errln;
use ringkv_wire::access::Right;
use serde_json::{Value, json};

use super::{find, label};
use crate::admin::Admin;
use crate::monitor::status::Survey;
use crate::output::{names, print_result};
use crate::{ClusterArgs, EXIT_INTERRUPTED, EXIT_REFUSED, EXIT_UNFINISHED};
use assess::{Answer, Risk, assess};

pub const EXIT_CODES: &str = "\
Exit codes:
  0    yes: every shard stays available
  1    no: a shard is at risk, or the command cannot know
  2    invalid arguments, an unknown node, or the cluster cannot be reached
  3    the answer was still no at the end of --wait
  130  the command was interrupted with Ctrl-C";

/// The pause between two surveys of a wait.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `kvctl node can-stop` for the IDs, names or addresses in `nodes`.
pub async fn run(args: &ClusterArgs, nodes: &[String], wait: Option<Duration>) -> anyhow::Result<ExitCode> {
    tokio::select! {
        result = ask(args, nodes, wait) => result,
        Ok(()) = tokio::signal::ctrl_c() => {
            errln!("kvctl: interrupted before the answer was yes; do not stop the nodes");
            Ok(ExitCode::from(EXIT_INTERRUPTED))
        }
    }
}

async fn ask(args: &ClusterArgs, nodes: &[String], wait: Option<Duration>) -> anyhow::Result<ExitCode> {
    let start = Instant::now();
    let time_left = || wait.unwrap_or_default().saturating_sub(start.elapsed());
    let mut last_reason = String::new();
    let mut pause = async |reason: String| {
        if reason != last_reason {
            errln!("Waiting: {reason}");
            last_reason = reason;
        }
        tokio::time::sleep(RETRY_INTERVAL.min(time_left())).await;
    };
    // The only seed may be the node that was restarted last.
    let mut admin = loop {
        match Admin::connect(args).await {
            Err(error) if !time_left().is_zero() => pause(format!("{error:#}")).await,
            result => break result?.require(Right::Monitor)?,
        }
    };
    loop {
        let survey = Survey::take(&admin).await;
        // Exit code 1 means no, so an unknown node must not count as a refusal.
        let found = nodes.iter().map(|text| find(&survey.map, text).map_err(|error| anyhow!("{error}")));
        let ids = found.map(|node| Ok(node?.id)).collect::<anyhow::Result<BTreeSet<NodeId>>>()?;
        let answer = assess(&survey, &ids);
        let code = match answer.risks.first() {
            None => 0,
            Some(_) if wait.is_none() => EXIT_REFUSED,
            Some(_) if time_left().is_zero() => EXIT_UNFINISHED,
            Some(risk) => {
                pause(risk.obstacles().fold(risk.description.clone(), |text, line| format!("{text} {line}."))).await;
                admin.map = survey.map;
                continue;
            }
        };
        let labels: Vec<String> = ids.iter().filter_map(|&id| survey.map.node(id)).map(label).collect();
        print_result(args, to_json(&survey, &ids, &answer), describe(&labels.join(", "), &answer));
        return Ok(ExitCode::from(code));
    }
}

impl Risk {
    /// Describes the replicas that do not count, in one phrase per problem.
    fn obstacles(&self) -> impl Iterator<Item = String> {
        self.not_counted.iter().map(|(cause, stores)| format!("{}: {}", names(stores), cause.explain().label))
    }

    /// Returns the remedy of the risk itself, and those of the replicas that do not count.
    fn remedies(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.remedy).chain(self.not_counted.keys().map(|cause| cause.explain().remedy))
    }
}

fn describe(nodes: &str, answer: &Answer) -> String {
    let mut lines = vec![match answer.risks.is_empty() {
        true => format!("YES: every shard stays available without {nodes}."),
        false => format!("NO: do not stop {nodes} now."),
    }];
    for risk in &answer.risks {
        lines.push(format!("\n{}", risk.description));
        let shards = (!risk.shards.is_empty()).then(|| ("shards", names(&risk.shards)));
        let obstacles = risk.obstacles().map(|text| ("cause", text));
        let remedies = risk.remedies().map(|text| ("remedy", text.to_owned()));
        lines.extend(shards.into_iter().chain(obstacles).chain(remedies).map(|(name, s)| format!("  {name:<7} {s}")));
    }
    lines.extend(answer.notes.iter().map(|note| format!("\nNote: {note}")));
    lines.join("\n")
}

fn to_json(survey: &Survey, nodes: &BTreeSet<NodeId>, answer: &Answer) -> Value {
    let risks = answer.risks.iter().map(|risk| {
        let not_counted = risk.not_counted.iter().flat_map(|(cause, stores)| {
            stores.iter().map(move |store| json!({"store": store.to_string(), "problem": cause}))
        });
        json!({
            "cause": risk.danger,
            "description": risk.description,
            "remedy": risk.remedies().collect::<Vec<_>>().join(" "),
            "shards": Value::from_iter(risk.shards.iter().map(ToString::to_string)),
            "not_counted": Value::from_iter(not_counted),
        })
    });
    json!({
        "can_stop": answer.risks.is_empty(),
        "nodes": nodes,
        "epoch": survey.map.epoch,
        "risks": Value::from_iter(risks),
        "notes": answer.notes,
    })
}

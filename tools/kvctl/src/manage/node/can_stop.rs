//! `kvctl node can-stop`: surveys the cluster, and tells whether some nodes can stop.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use ringkv_admin::overview::{is_large, places};
use ringkv_admin::stop::Answer;
use ringkv_admin::wait::{Goal, Step, WaitError};
use ringkv_admin::{Admin, AdminError, ClusterMap, NodeId};
use ringkv_wire::ring::topology::NodeInfo;
use serde_json::{Value, json};

use crate::manage::wait;
use crate::monitor::scope::{abridge, resolve};
use crate::output::{count, names, print_result, strings};
use crate::{ClusterArgs, EXIT_REFUSED, EXIT_UNFINISHED};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub const EXIT_CODES: &str = "\
Exit codes:
  0    yes: every shard stays available, except as --allow-outage accepts
  1    no: a shard is at risk, or the command cannot know
  2    invalid arguments, an unknown node or rack, or the cluster cannot be reached
  3    the answer was still no at the end of --wait
  130  the command was interrupted with Ctrl-C";

/// Runs `kvctl node can-stop` for all nodes of `racks`, and for the IDs, names or addresses in `nodes`.
pub async fn run(
    args: &ClusterArgs,
    racks: &[String],
    nodes: &[String],
    limit: Option<Duration>,
    allows_outage: bool,
) -> anyhow::Result<ExitCode> {
    let mut question = Question { args, racks, nodes, allows_outage, admin: None, last: None };
    let mut wait = wait::start(Some(limit.unwrap_or_default()));
    let code = match wait.observe(&mut question, wait::print_changes("Waiting")).await {
        Ok(code) => code,
        Err(WaitError::TimedOut(cause)) if question.admin.is_none() => bail!(cause),
        Err(WaitError::TimedOut(_)) if limit.is_none() => EXIT_REFUSED,
        Err(WaitError::TimedOut(_)) => EXIT_UNFINISHED,
        // Exit code 1 means no, so an unknown node must not count as a refusal.
        Err(WaitError::Failed(AdminError::Refused(reason))) => bail!(reason),
        Err(error) => return Err(wait::explain(error, "do not stop the nodes")),
    };
    if let Some((Admin { map, .. }, (ids, mut answer))) = question.admin.zip(question.last) {
        let json = to_json(&map, &ids, &answer);
        if is_large(&map) {
            abridge(&mut answer.notes);
        }
        print_result(args, json, describe(&map, &label(&map, racks, &ids), &answer));
    }
    Ok(ExitCode::from(code))
}

/// The goal that the answer is yes, or will remain no. Its output is the exit code. It includes connecting, because the
/// only seed may have just been restarted.
struct Question<'a> {
    args: &'a ClusterArgs,
    racks: &'a [String],
    nodes: &'a [String],
    allows_outage: bool,
    admin: Option<Admin>,
    /// The nodes and the answer of the last survey.
    last: Option<(Vec<NodeId>, Answer)>,
}

impl Goal for Question<'_> {
    type Output = u8;
    const FINISHES_POLL: bool = true;

    fn interval(&self) -> Duration {
        self.admin.as_ref().map_or(POLL_INTERVAL, |admin| admin.poll_interval(POLL_INTERVAL))
    }

    async fn poll(&mut self) -> Result<Step<u8>, AdminError> {
        let admin = match &mut self.admin {
            Some(admin) => admin,
            None => match self.args.connect().await {
                Ok(admin) => self.admin.insert(admin),
                Err(error) => match error.downcast_ref() {
                    Some(denied @ AdminError::Denied(_)) => return Err(denied.clone()),
                    _ => return Ok(Step::Pending(format!("{error:#}"))),
                },
            },
        };
        let survey = admin.survey().await?;
        let ids = Vec::from_iter(resolve(&survey.map, self.racks, self.nodes)?);
        let mut answer = survey.can_stop(&ids)?;
        if self.allows_outage {
            answer.allow_outage();
        }
        let step = match answer.obstacle() {
            Ok(reason) => reason.map_or(Step::Done(0), Step::Pending),
            Err(_) => Step::Done(EXIT_REFUSED),
        };
        self.last = Some((ids, answer));
        Ok(step)
    }
}

/// Names the `racks`, and those of `nodes` that are in other racks.
fn label(map: &ClusterMap, racks: &[String], nodes: &[NodeId]) -> String {
    let listed = || nodes.iter().filter_map(|&id| map.node(id));
    let size = |rack: &String| count(listed().filter(|node| node.rack == *rack).count(), "node");
    let mut labels = Vec::from_iter(racks.iter().map(|rack| format!("rack {rack} ({})", size(rack))));
    labels.extend(listed().filter(|node| !racks.contains(&node.rack)).map(NodeInfo::label));
    labels.join(", ")
}

fn describe(map: &ClusterMap, nodes: &str, answer: &Answer) -> String {
    let mut lines = vec![match answer.is_yes() {
        true if answer.outages.is_empty() => format!("YES: every shard stays available without {nodes}."),
        true => format!("YES, but some shards do not serve without {nodes}."),
        false => format!("NO: do not stop {nodes} now."),
    }];
    lines.extend(answer.outages.iter().map(|outage| format!("\nOutage: {outage}")));
    for risk in &answer.risks {
        lines.push(format!("\n{}", risk.description));
        let shards = (!risk.shards.is_empty()).then(|| ("shards", names(&risk.shards)));
        let causes = risk.not_counted.iter().map(|(cause, stores)| (places(map, stores), cause.explain().label));
        let obstacles = causes.map(|(stores, label)| ("cause", format!("{stores}: {label}")));
        let remedies = risk.remedies().map(|text| ("remedy", text.to_owned()));
        lines.extend(shards.into_iter().chain(obstacles).chain(remedies).map(|(name, s)| format!("  {name:<7} {s}")));
    }
    lines.extend(answer.notes.iter().map(|note| format!("\nNote: {note}")));
    lines.join("\n")
}

fn to_json(map: &ClusterMap, nodes: &[NodeId], answer: &Answer) -> Value {
    let risks = answer.risks.iter().map(|risk| {
        let not_counted = risk.not_counted.iter().flat_map(|(cause, stores)| {
            stores.iter().map(move |store| json!({"store": store.to_string(), "problem": cause}))
        });
        json!({
            "cause": risk.danger,
            "description": risk.description,
            "remedy": risk.remedies().collect::<Vec<_>>().join(" "),
            "shards": strings(&risk.shards),
            "not_counted": Value::from_iter(not_counted),
        })
    });
    json!({
        "can_stop": answer.is_yes(),
        "nodes": nodes,
        "epoch": map.epoch,
        "risks": Value::from_iter(risks),
        "outages": answer.outages,
        "notes": answer.notes,
    })
}

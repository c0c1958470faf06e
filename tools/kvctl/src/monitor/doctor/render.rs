//! The output of `kvctl doctor`, as text and as JSON.

use std::collections::BTreeSet;

use bytesize::ByteSize;
use comfy_table::Table;
use ringkv_admin::doctor::{Check, Evidence, Finding, Findings, Report, Severity, Subject};
use serde_json::{Value, json};

use crate::output::{count, escaped, names, or_dash, table, word};

/// The most observations that the text shows for one finding, and the most machines in its table. The JSON has all.
const EVIDENCE_MAX: usize = 8;
const MACHINES_MAX: usize = 16;

fn of(findings: &Findings, check: Check) -> impl Iterator<Item = &Finding> {
    findings.all.iter().filter(move |finding| finding.check == check)
}

fn result(findings: &Findings, check: Check) -> String {
    of(findings, check).next().map_or("ok".to_owned(), |finding| word(finding.severity))
}

fn verdict(report: &Report) -> &'static str {
    match report.findings.worst() {
        _ if report.is_unreachable => "unreachable",
        None | Some(Severity::Note) => "ok",
        Some(Severity::Warning) => "warning",
        Some(Severity::Error) => "error",
    }
}

/// Returns the verdict, a table of the machines, a table of the checks, and each finding with its remedy.
pub(super) fn text(report: &Report, lists_all: bool) -> String {
    let limit = |usual: usize| if lists_all { usize::MAX } else { usual };
    let mut parts = vec![headline(report)];
    if !report.subjects.is_empty() {
        parts.push(machines_table(&report.subjects, limit(MACHINES_MAX)).trim_fmt());
    }
    let mut checks = table(["check", "result", "where"]);
    for &check in &report.findings.checked {
        let mut named = BTreeSet::new();
        let places = of(&report.findings, check).flat_map(|finding| &finding.evidence).flat_map(|seen| &seen.on);
        let places = places.filter(|&place| named.insert(place));
        checks.add_row([word(check), result(&report.findings, check), escaped(names(places).as_bytes())]);
    }
    parts.push(checks.trim_fmt());
    parts.extend(report.findings.all.iter().map(|it| describe(it, limit(EVIDENCE_MAX), |seen| names(&seen.on))));
    parts.join("\n\n")
}

pub(super) fn headline(report: &Report) -> String {
    let number = |severity| report.findings.all.iter().filter(|finding| finding.severity == severity).count();
    let severities = [Severity::Error, Severity::Warning, Severity::Note].into_iter().filter(|&s| number(s) > 0);
    let totals: Vec<String> = severities.map(|severity| count(number(severity), &word(severity))).collect();
    let totals = if totals.is_empty() { "no findings".to_owned() } else { totals.join(", ") };
    let nodes = report.subjects.iter().filter(|subject| subject.node.is_some()).count();
    let cluster = format!("{} on {}", count(nodes, "node"), count(report.machine_count(), "machine"));
    let scope = match (nodes, report.subjects.len() - nodes) {
        _ if report.is_unreachable => "No seed leads to a cluster, so only this machine was checked".to_owned(),
        (_, 0) => format!("Checked {cluster}"),
        (0, _) => "Checked this machine".to_owned(),
        _ => format!("Checked {cluster}, and this machine"),
    };
    format!("{}: {totals}. {scope}.", verdict(report).to_uppercase())
}

fn machines_table(subjects: &[Subject], rows_max: usize) -> Table {
    let columns = "node,name,release,kernel,I/O,CPUs,memory,open files,file system,free,fsync";
    let mut table = table(columns.split(','));
    for subject in subjects.iter().take(rows_max) {
        let facts = &subject.facts;
        let node = subject.facts.node.as_ref();
        let uses_epoll = node.map_or(facts.io_uring_error.is_some(), |node| node.io_backend == "epoll");
        let cells = [
            subject.to_string(),
            or_dash(subject.node.map(|_| &subject.name)),
            or_dash(node.map(|node| &node.release)),
            or_dash(facts.kernel.as_ref()),
            if uses_epoll { "epoll" } else { "io_uring" }.to_owned(),
            or_dash(facts.cpus),
            ByteSize(subject.memory_bytes()).to_string(),
            or_dash(facts.limits.open_files),
            or_dash(facts.disk.file_system.as_ref()),
            or_dash(facts.disk.free_bytes.map(ByteSize)),
            or_dash(facts.disk.fsync_us.map(|us| format!("{:.1} ms", us as f64 / 1_000.0))),
        ];
        table.add_row(cells.map(|cell| escaped(cell.as_bytes())));
    }
    if subjects.len() > rows_max {
        table.add_row([format!("{} more", subjects.len() - rows_max)]);
    }
    table
}

/// Describes `finding` with up to `evidence_max` observations. `places` says where one was made.
pub(super) fn describe(finding: &Finding, evidence_max: usize, places: impl Fn(&Evidence) -> String) -> String {
    let severity = word(finding.severity).to_uppercase();
    let check = word(finding.check);
    let mut lines = vec![format!("{severity} {check}: {}", finding.problem)];
    // Paths and error messages come from other machines, and must not control the terminal.
    let evidence = finding.evidence.iter().map(|seen| format!("  {}: {}", places(seen), seen.observed));
    lines.extend(evidence.take(evidence_max).map(|line| escaped(line.as_bytes())));
    if finding.evidence.len() > evidence_max {
        lines.push(format!("  and {} more; --json lists all", finding.evidence.len() - evidence_max));
    }
    lines.push(format!("  remedy: {}", finding.remedy));
    lines.join("\n")
}

/// Returns the report as one object. `docs/operate/troubleshooting.md` describes its fields.
pub(super) fn json(report: &Report) -> Value {
    let checks = report.findings.checked.iter().map(|&check| (word(check), result(&report.findings, check)));
    let nodes = report.subjects.iter().filter(|subject| subject.node.is_some());
    let nodes = nodes.map(|subject| json!({"node": subject.node, "name": subject.name, "host": subject.facts}));
    json!({
        "result": verdict(report),
        "checks": Value::from_iter(checks),
        "findings": report.findings.all,
        "nodes": Value::from_iter(nodes),
        "local": report.subjects.iter().find(|subject| subject.node.is_none()).map(|subject| &subject.facts),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scene::Scene;

    #[test]
    fn the_same_problem_of_many_nodes_is_one_finding_and_the_text_is_safe() {
        let mut survey = Scene::new(40, 3, 6).survey();
        let mut report = Report::default();
        for status in survey.replies.values_mut().flatten() {
            let kernel = if status.node.0 == 7 { "4.19\x1b[2J" } else { "5.4" };
            status.host.as_mut().unwrap().kernel = Some(kernel.to_owned());
        }
        survey.map.last_backup_ms = Some(crate::scene::laptop().clock.wall_ms);
        report.check_cluster(&survey, None);
        let text = text(&report, false);
        let json = json(&report);
        assert!(
            text.starts_with("WARNING: 1 warning. Checked 40 nodes on 1 machine.") && !text.contains('\x1b'),
            "{text}"
        );
        assert!(text.contains("n17 and 23 more: Linux 5.4") && text.lines().count() < 50, "{text}");
        assert_eq!(json["findings"][0]["evidence"][1], json!({"on": ["n7"], "observed": "Linux 4.19\x1b[2J"}));
        assert_eq!((&json["checks"]["kernel"], &json["checks"]["fsync"]), (&json!("warning"), &Value::Null));
    }
}

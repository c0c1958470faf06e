//! The file of recorded costs, and the check against it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, ensure};

use crate::suite::results::Cost;

/// The share by which a cost may exceed its budget.
const TOLERANCE: f64 = 0.1;
/// The error of a cost, as a share of the subtracted idle work. A busy node handles its timers in fewer loop iterations
/// than an idle one, and it also renews its leases. An excess within this error is not a finding.
const IDLE_WORK_ERROR: f64 = 0.5;

fn budgeted(costs: &[Cost]) -> impl Iterator<Item = (String, &Cost)> {
    let name = |cost: &Cost| format!("{}: {}", cost.load, cost.quantity.to_lowercase());
    costs.iter().filter(|cost| cost.has_budget).map(move |cost| (name(cost), cost))
}

/// Records `costs` as the new budgets.
pub fn write(path: &Path, costs: &[Cost]) -> anyhow::Result<()> {
    ensure!(!costs.iter().any(Cost::is_imprecise), "the counts are too imprecise for budgets; use a quieter machine");
    let budgets: BTreeMap<_, _> = budgeted(costs).map(|(name, cost)| (name, cost.value)).collect();
    let text = serde_json::to_string_pretty(&budgets)?;
    fs::write(path, text + "\n").with_context(|| format!("cannot write {}", path.display()))
}

/// Fails if a cost exceeds its budget by more than the tolerance, or if a cost or a budget is missing.
pub fn check(path: &Path, costs: &[Cost]) -> anyhow::Result<()> {
    let unreadable = || format!("cannot read the budgets in {}", path.display());
    let budgets: BTreeMap<String, f64> =
        serde_json::from_slice(&fs::read(path).with_context(unreadable)?).with_context(unreadable)?;
    let finding = |(name, Cost { value, idle_work, .. }): (String, &Cost)| match budgets.get(&name) {
        Some(budget) if value - budget <= (budget * TOLERANCE).max(idle_work * IDLE_WORK_ERROR) => None,
        Some(budget) => Some(format!("{name} are {value}, but the budget is {budget}")),
        None => Some(format!("{name} have no budget")),
    };
    let mut findings: Vec<_> = budgeted(costs).filter_map(finding).collect();
    let measured: BTreeMap<_, _> = budgeted(costs).collect();
    let unmeasured = budgets.keys().filter(|name| !measured.contains_key(*name));
    findings.extend(unmeasured.map(|name| format!("{name} were not measured")));
    ensure!(findings.is_empty(), "{}; if that is intended, run again with --update-budgets", findings.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_fails_above_110_percent_of_its_budget_or_without_one() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let cost = |load: &str, value| Cost {
            load: load.into(),
            quantity: "Allocations",
            value,
            idle_work: 0.5,
            has_budget: true,
        };
        write(file.path(), &[cost("put", 100.0), cost("get", 0.0)]).unwrap();
        let unbudgeted = Cost { has_budget: false, ..cost("scan", 1.0) };
        check(file.path(), &[cost("put", 109.0), cost("get", 0.1), unbudgeted]).unwrap();
        assert!(check(file.path(), &[cost("put", 100.0)]).unwrap_err().to_string().contains("not measured"));
        for (load, value) in [("put", 111.0), ("get", 1.0), ("scan", 0.0)] {
            assert!(check(file.path(), &[cost(load, value)]).unwrap_err().to_string().starts_with(load));
        }
    }
}

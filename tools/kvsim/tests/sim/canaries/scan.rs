//! Runs each canary until a seed catches it, so that no test depends on the run of one particular seed.

use crate::canaries::list::{BENIGN, CANARIES, Canary, Scope};
use crate::harness::env_number;
use kvsim::model::VIOLATION;
use kvsim::plan::{Options, Plan};
use kvsim::sim::{Outcome, run_with, silence_panics};
use kvsim::world::cluster::StoreRunner;
use kvsim::world::flaw::flawed_runner;
use ringkv_storage::sst::block::compression::Compression;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

/// A canary must be caught within this many seeds.
const SEEDS: u64 = 300;

/// Returns a runner with the canary's flaw. Its stores do not compress, so that the flaw can edit their tables.
fn runner_of(canary: &Canary) -> StoreRunner {
    let runner = flawed_runner((canary.factory)());
    Rc::new(move |host, mut config, handle| {
        config.limits.compression = Compression::None;
        runner(host, config, handle)
    })
}

/// Runs one seed with the canary's flaw.
pub fn run_canary(canary: &Canary, seed: u64, seconds: u64) -> Outcome {
    crate::harness::start_log();
    // The model would often end the run before the checker under test has seen the bug.
    let ignored_violations: &[&str] = match canary.scope {
        Scope::Model | Scope::Snapshots => &[],
        Scope::Registers | Scope::Workloads => &[VIOLATION],
        Scope::Lists => &[VIOLATION, "Transaction:", "Bank:", "Index:"],
    };
    let options = Options { ignored_violations, ..canary.options(seconds) };
    run_with(seed, &options, runner_of(canary))
}

/// Returns the first violation that the canary expects, together with the substring that matched.
fn expected_violation(canary: &Canary, violations: Vec<String>) -> Option<(&'static str, String)> {
    let named = |finding: String| {
        let pattern = canary.expected.iter().find(|pattern| finding.contains(**pattern));
        pattern.map(|pattern| (*pattern, finding))
    };
    violations.into_iter().find_map(named)
}

fn run_and_match(canary: &Canary, seed: u64, seconds: u64) -> Option<String> {
    expected_violation(canary, run_canary(canary, seed, seconds).violations).map(|(_, finding)| finding)
}

fn first_line(finding: &str) -> &str {
    finding.lines().next().unwrap_or_default()
}

/// Asserts that some seed catches the canary, and that the same seed passes without the flaw.
pub fn assert_caught(canary: &Canary) {
    let seconds = canary.seconds;
    let seed = (0..SEEDS).find(|&seed| run_and_match(canary, seed, seconds).is_some());
    let seed = seed.unwrap_or_else(|| panic!("no seed catches the canary `{}`; suspect its checker", canary.name));
    let control = run_with(seed, &canary.options(seconds), runner_of(&BENIGN[0]));
    assert_eq!(control.violations, Vec::<String>::new(), "seed {seed} also fails without the flaw");
}

fn selected_canaries() -> impl Iterator<Item = &'static Canary> {
    let only = std::env::var("ONLY").unwrap_or_default();
    BENIGN.iter().chain(CANARIES).filter(move |canary| canary.name.contains(&only))
}

fn scan(canary: &Canary, seeds: u64, seconds: u64, enough: usize) {
    let mut by_pattern = BTreeMap::<&str, u64>::new();
    let mut caught = Vec::new();
    let mut tried = 0;
    let started = Instant::now();
    let mut first = String::new();
    while tried < seeds && caught.len() < enough {
        let violations = run_canary(canary, tried, seconds).violations;
        let other = violations.first().map(|other| first_line(other).to_owned()).unwrap_or_default();
        if let Some((pattern, found)) = expected_violation(canary, violations) {
            *by_pattern.entry(pattern).or_default() += 1;
            if caught.is_empty() {
                first = first_line(&found).chars().take(200).collect();
            }
            caught.push(tried);
        } else if !other.is_empty() {
            println!("{}: seed {tried}, unexpected violation: {other}", canary.name);
        }
        tried += 1;
    }
    let took = started.elapsed().as_secs();
    let share = 100 * caught.len() as u64 / tried.max(1);
    let name = canary.name;
    let at = caught.first();
    println!("{name:36} first {at:?}, {} of {tried} seeds ({share}%) {by_pattern:?} {took} s: {first}", caught.len());
}

/// Measures every canary's detection rate. A low rate makes its test slow.
#[test]
#[ignore = "run by hand"]
fn scan_all() {
    silence_panics();
    let seeds = env_number("SEEDS", SEEDS);
    let enough = env_number("ENOUGH", 10) as usize;
    selected_canaries().for_each(|canary| scan(canary, seeds, env_number("SECONDS", canary.seconds), enough));
}

#[test]
#[ignore = "run by .ci/long canaries"]
fn flawless_wrapper_leaves_the_trace_unchanged() {
    let options = BENIGN[0].options(5);
    // Use only seeds whose ingress budget never defers input. The wrapper delivers whole messages, so a small budget
    // would split the input differently.
    let large_ingress = |seed: &u64| Plan::new(*seed, &options).limits.ingress_bytes >= 256 << 10;
    for seed in (0..).filter(large_ingress).take(3) {
        let production = kvsim::sim::run(seed, &options);
        let wrapped = run_canary(&BENIGN[0], seed, 5);
        assert_eq!(wrapped.violations, Vec::<String>::new(), "seed {seed}");
        assert_eq!(wrapped.trace, production.trace, "seed {seed}");
    }
}

#[test]
#[ignore = "run by .ci/long canaries"]
fn benign_flaws_are_not_reported() {
    for benign in BENIGN {
        for seed in [4, 10] {
            assert_eq!(run_canary(benign, seed, 8).violations, Vec::<String>::new(), "{}, seed {seed}", benign.name);
        }
    }
}

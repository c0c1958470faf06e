//! The seeds with small disks reach their situations, and their checks catch planted bugs.

use kvsim::plan::{Feature, Options};
use kvsim::sim::{run, run_with};
use kvsim::world::flaw::{Flaw, always, flawed_runner};
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::meta::MetaMessage;

/// Each test stops at the first seed that suffices, so it depends on no particular one.
const SEEDS_MAX: u64 = 40;

fn options() -> Options {
    Options { nodes: Some(6), stores: Some(1), ..Options::only([Feature::Placement]) }
}

#[test]
#[ignore = "run by .ci/long scripts"]
fn seeds_with_small_disks_reach_their_situations() {
    let mut missing = vec!["space_placements_needed", "space_tags_isolated", "space_caches_during_outages"];
    let has_reached_all = (0..SEEDS_MAX).any(|seed| {
        let outcome = run(seed, &options());
        assert_eq!(outcome.violations, Vec::<String>::new(), "seed {seed}");
        missing.retain(|name| outcome.counter(name) == 0);
        missing.is_empty()
    });
    assert!(has_reached_all, "no seed reaches {missing:?}");
}

/// The reports to the meta leader omit the disk space.
struct HiddenSpace;

impl Flaw for HiddenSpace {
    fn on_meta_send(&self, _to: StoreId, message: &mut MetaMessage) {
        if let MetaMessage::Report(report) = message {
            report.space = None;
        }
    }
}

#[test]
#[ignore = "run by .ci/long canaries"]
fn reports_that_hide_the_disk_space_are_caught() {
    let mut missing = vec!["although a placement exists", "has no space for it"];
    let has_found_all = (0..SEEDS_MAX).any(|seed| {
        let violations = run_with(seed, &options(), flawed_runner(always(|| HiddenSpace))).violations;
        println!("seed {seed}: {violations:?}");
        missing.retain(|text| !violations.iter().any(|it| it.contains(text)));
        missing.is_empty()
    });
    assert!(has_found_all, "no seed finds {missing:?}");
}

//! The scripted canary of rolling upgrades.

use crate::harness::Setup;
use kvsim::world::flaw::{Flaw, flawed_runner};
use ringkv_wire::ids::StoreId;
use ringkv_wire::limits::{VERSION, VERSION_MIN};
use ringkv_wire::msg::meta::MetaMessage;
use ringkv_wire::ring::topology::NodeProfile;
use std::rc::Rc;

/// Imitates a meta leader that overlooks one old node: that node's reports claim the highest version.
struct ClaimsNewVersion(NodeProfile);

impl Flaw for ClaimsNewVersion {
    fn on_meta_send(&self, _: StoreId, message: &mut MetaMessage) {
        if let MetaMessage::Report(report) = message {
            report.profile = Some(NodeProfile { versions: (VERSION_MIN, VERSION), ..self.0.clone() });
        }
    }
}

#[test]
#[should_panic(expected = "activates 14, which node")]
fn version_that_rises_before_the_last_upgrade_is_caught() {
    let runner = flawed_runner(Box::new(|ctx| Rc::new(ClaimsNewVersion(ctx.config.profile.clone()))));
    let harness = Setup { runner, ..Setup::old_release() }.start();
    // A store's reports to itself cannot be edited. The last restart makes an upgraded node the meta leader.
    [VERSION, VERSION, VERSION_MIN].into_iter().enumerate().for_each(|(n, version)| harness.restart_with(n, version));
}

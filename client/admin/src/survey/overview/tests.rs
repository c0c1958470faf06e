use ringkv_wire::msg::client::StatusRequest;

use super::*;
use crate::scene::Scene;
use crate::stop::Danger;
use crate::{AdminError, parse_status};

fn dangers(scene: &Scene, rack: &str) -> BTreeSet<Danger> {
    scene.survey().can_stop_rack(rack).unwrap().risks.iter().map(|risk| risk.danger).collect()
}

#[test]
fn whole_racks_and_nodes_stand_for_their_stores() {
    let map = Scene::with_racks(18, 2, 3, 4).map;
    let is_chosen = |it: &StoreId| it.node.0 % 3 == 1 || it.node.0 == 2 || *it == StoreId::new(5, 1);
    assert_eq!(places(&map, &map.stores().filter(is_chosen).collect()), "rack z1 (6 nodes) n2 n5/1");
}

#[test]
fn most_of_a_rack_is_counted_and_does_not_hide_another_node() {
    let map = Scene::with_racks(60, 2, 3, 8).map;
    let is_chosen = |it: &StoreId| (it.node.0 % 3 == 1 && it.node.0 != 1) || it.node.0 == 59;
    assert_eq!(places(&map, &map.stores().filter(is_chosen).collect()), "rack z1 (19 of 20 nodes) n59");
}

#[test]
fn a_rack_can_stop_unless_it_holds_a_majority() {
    let mut scene = Scene::with_racks(18, 2, 3, 6);
    assert!(["z0", "z1", "z2"].iter().all(|rack| dangers(&scene, rack).is_empty()));
    assert!(["", "z3"].iter().all(|rack| matches!(scene.survey().can_stop_rack(rack), Err(AdminError::Refused(_)))));
    // Only the meta group has two voters in one rack.
    for (replica, node) in scene.map.shards[0].replicas.iter_mut().zip([1, 4, 2]) {
        replica.store = StoreId::new(node, 0);
    }
    assert_eq!(dangers(&Scene::with_map(scene.map), "z1"), [Danger::NoMetaMajority].into());
}

#[test]
fn a_rack_must_leave_the_quorums_of_eventual_shards() {
    let mut scene = Scene::eventual(3);
    scene.map.nodes.iter_mut().zip(["a", "a", "b"]).for_each(|(node, rack)| node.rack = rack.to_owned());
    assert_eq!(dangers(&scene, "a"), [Danger::NoReadWriteQuorum].into());
    assert!(dangers(&scene, "b").is_empty());
}

#[test]
fn a_short_report_loses_nothing_of_a_replica() {
    let mut scene = Scene::new(3, 3, 4);
    scene.view(1).needs_snapshot = true;
    let whole = scene.store(0).clone();
    let json = whole.clone().into_json(StatusRequest::ShortWithNode);
    assert_eq!(json.matches("compacted_index").count(), 1);
    assert_eq!(parse_status(&json), Ok(whole));
}

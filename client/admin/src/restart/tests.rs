//! Tests of the choice of the next step, and of the rule for a node's return.

use ringkv_wire::store_status::{GossipMember, GossipState, GossipView};

use super::*;
use crate::StoreId;
use crate::scene::Scene;

/// Makes the only store of `node` report its start number `boot`, `uptime_s` ago.
fn start(scene: &mut Scene, node: u32, boot: u32, uptime_s: u64) {
    let address = scene.map.node(NodeId(node)).unwrap().address.clone();
    let state = GossipState::Alive;
    let member = GossipMember { address, boot, failed_stores: Vec::new(), node: NodeId(node), phi: None, state };
    let report = scene.replies.get_mut(&StoreId::new(node, 0)).unwrap().as_mut().unwrap();
    report.gossip = Some(GossipView { nodes: vec![member], ..GossipView::default() });
    report.uptime_ms = uptime_s * 1_000;
}

/// Returns `scene` with nodes that have run for long, the last one for the longest.
fn running(mut scene: Scene) -> Scene {
    (1..=scene.map.nodes.len() as u32).for_each(|node| start(&mut scene, node, 1, 1_000 + u64::from(node)));
    scene
}

fn plan(scene: &Scene) -> Restart {
    Restart::new(&scene.survey(), &[], Options::default()).unwrap()
}

/// Returns the numbers of the nodes that may restart, or the reason why none may.
fn next(restart: &Restart, scene: &Scene) -> Result<Vec<u32>, String> {
    match restart.next(&scene.survey()).map_err(|error| error.to_string())? {
        Step::Done(next) => Ok(next.nodes.iter().map(|(node, _)| node.id.0).collect()),
        Step::Pending(reason) => Err(reason),
    }
}

#[test]
fn a_later_run_chooses_the_same_node_and_the_earlier_one_halts_if_it_is_overtaken() {
    let mut scene = running(Scene::new(3, 3, 0));
    let overtaken = plan(&scene);
    assert_eq!(next(&overtaken, &scene), Ok(vec![3]));
    start(&mut scene, 3, 2, 9);
    assert!(next(&overtaken, &scene).unwrap_err().contains("restarted meanwhile"));
    let later = plan(&scene);
    assert!(next(&later, &scene).unwrap_err().contains("has only just started"));
    start(&mut scene, 3, 2, 10);
    assert_eq!(next(&later, &scene), Ok(vec![2]));
}

#[test]
fn a_down_node_goes_first_and_no_other_stops_without_it() {
    let mut scene = running(Scene::new(3, 3, 0));
    let down = scene.id(1);
    scene.kill(down);
    assert_eq!(next(&plan(&scene), &scene), Ok(vec![down.node.0]));
    let others = Restart::new(&scene.survey(), &[scene.id(2).node], Options::default()).unwrap();
    assert!(matches!(others.next(&scene.survey()), Ok(Step::Pending(_))));
}

#[test]
fn a_finished_node_that_fails_halts_the_run_although_the_majority_would_hold() {
    let mut scene = running(Scene::new(5, 5, 0));
    let mut restart = plan(&scene);
    let step = |scene: &Scene, node| Next {
        nodes: vec![(scene.map.node(NodeId(node)).unwrap().clone(), 1)],
        outages: Vec::new(),
    };
    start(&mut scene, 5, 2, 10);
    let Ok(Step::Done(boots)) = restart.check_return(&scene.survey(), &step(&scene, 5)) else { panic!() };
    restart.complete(&step(&scene, 5), boots);
    assert_eq!(next(&restart, &scene), Ok(vec![4]));

    start(&mut scene, 4, 2, 10);
    start(&mut scene, 5, 3, 10);
    assert!(matches!(restart.check_return(&scene.survey(), &step(&scene, 4)), Err(RestartError::Interference(_))));
    scene.kill(StoreId::new(5, 0));
    assert!(matches!(restart.check_return(&scene.survey(), &step(&scene, 4)), Ok(Step::Pending(_))));
}

#[test]
fn racks_restart_together_and_two_replicas_are_refused() {
    let scene = running(Scene::with_racks(6, 1, 3, 2));
    let by_rack = Restart::new(&scene.survey(), &[], Options { by_rack: true, ..Options::default() }).unwrap();
    assert_eq!(next(&by_rack, &scene), Ok(vec![3, 6]));
    let scene = running(Scene::new(2, 2, 0));
    assert!(matches!(plan(&scene).next(&scene.survey()), Err(RestartError::Admin(AdminError::Refused(_)))));
}

#[test]
fn a_run_that_allows_an_outage_restarts_both_of_two_nodes_and_no_majority_of_three() {
    let options = Options { allows_outage: true, ..Options::default() };
    let scene = running(Scene::new(2, 2, 0));
    assert_eq!(next(&Restart::new(&scene.survey(), &[], options).unwrap(), &scene), Ok(vec![2]));

    let mut scene = running(Scene::new(3, 3, 0));
    scene.kill(scene.id(1));
    let restart = Restart::new(&scene.survey(), &[scene.id(2).node], options).unwrap();
    assert!(next(&restart, &scene).unwrap_err().contains("cannot stop"));
}

#[test]
fn a_node_has_returned_once_it_has_restarted_caught_up_and_settled() {
    let mut scene = running(Scene::new(3, 3, 0));
    let restart = plan(&scene);
    let node = scene.map.node(scene.id(1).node).unwrap().clone();
    let absence = |scene: &Scene| restart.absence(&scene.survey(), &node, 1).unwrap_or_default();
    assert!(absence(&scene).contains("has not restarted"));
    start(&mut scene, node.id.0, 2, 1);
    scene.lag(1, 100, 5_000);
    assert!(absence(&scene).contains("has not caught up"));
    scene.lag(1, 0, 0);
    assert!(absence(&scene).contains("has only just started"));
    start(&mut scene, node.id.0, 2, 10);
    assert_eq!(absence(&scene), "");
    scene.kill(scene.id(1));
    assert!(absence(&scene).contains("is down"));
}

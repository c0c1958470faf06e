//! Tests of the quorum of scans, and their canary.

use crate::canaries::eventual::stage::{assert_caught, assert_passes};
use crate::harness::Setup;
use crate::harness::eventual::blind_put;
use ringkv_wire::eventual::page::ObjectPage;
use ringkv_wire::eventual::request::{OpResult, Reply};
use ringkv_wire::frame::Kind;

#[test]
fn scan_merges_r_owners_and_fails_with_fewer() {
    assert_passes(Setup::eventual(), |stage| {
        let [a, b, stale] = stage.owners();
        let keys = stage.keys("k", 30);
        stage.update_all(keys[..10].iter().map(|key| (key.w(3), blind_put("old"))));
        stage.lose(move |(_, to), _| to == stale);
        keys[..10].iter().for_each(|key| assert_eq!(stage.replace(&key.via(a).strict(), None), 2));
        stage.update_all(keys[10..].iter().map(|key| (key.via(a).strict(), blind_put("new"))));
        stage.kill(a);
        assert_eq!(stage.scan(&keys[0].via(stale)).unwrap(), ["new"; 20]);
        stage.kill(b);
        assert_eq!(stage.scan(&keys[0].timeout_ms(500)), None);
        assert_eq!(stage.scan(&keys[0].r(1)).unwrap(), ["old"; 10]);
    });
}

#[test]
fn scans_of_all_owners_are_complete_throughout_a_move() {
    let harness = Setup { nodes: 4, ..Setup::eventual() }.start();
    let [leaver, _, _] = harness.owners();
    let keys = harness.keys("k", 8);
    harness.update_all(keys.iter().map(|key| (key.strict(), blind_put("value"))));
    harness.drain(leaver);
    let scans = (0..1_000).take_while(|_| harness.is_owner(leaver)).map(|_| harness.scan(&keys[0].r(3)).unwrap());
    assert!(scans.inspect(|values| assert_eq!(*values, ["value"; 8])).count() > 1 && !harness.is_owner(leaver));
    harness.verify();
}

#[test]
fn canary_object_omitted_from_a_page_is_caught() {
    assert_caught("Quorum overlap", Setup::eventual, |stage| {
        stage.add_sibling(&stage.key("k0").strict(), "milk");
        stage.plant_for_clients(|message| {
            if message.kind == Kind::EventualReply {
                let mut reply = Reply::decode(message.body.clone()).unwrap();
                let mut body = Vec::new();
                let [OpResult::Found(page)] = &mut reply.results[..] else { return };
                *page = ObjectPage { objects: Vec::new(), ..ObjectPage::decode(page.clone()).unwrap() }.to_bytes();
                reply.encode(&mut body);
                message.body = body.into();
            }
        });
        stage.scan(&stage.key("k0"));
    });
}

//! The handles of eventual keyspaces, and the strong calls on such a keyspace.

use futures_util::future::join_all;
use ringkv::blocking::Client;
use ringkv::eventual::{Context, Resolve};
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::{Error, KeyRange, Outcome};
use ringkv_wire::ids::NodeId;
use ringkv_wire::status::Status;

use super::HOUR;

/// The checks use one replica, with R = W = 1, so their results do not depend on the speed of the others.
const NODE: NodeId = NodeId(2);

pub fn handles_offer_the_calls_of_their_type(client: &Client) {
    for resolve in Resolve::ALL {
        client.create_keyspace(&resolve.to_string()).eventual(resolve).wait().unwrap();
    }
    let carts = client.siblings("siblings").wait().unwrap().r(1).w(1).via(NODE.0);
    for value in ["milk", "eggs"] {
        carts.put("k", value, &Context::none()).wait().unwrap();
    }
    let seen = carts.get("k").wait().unwrap();
    assert_eq!(seen.values, ["eggs", "milk"]);
    assert_eq!(carts.delete("other", &seen.context).wait(), Err(Detail::BadContext.into()));
    carts.delete("k", &seen.context).wait().unwrap();
    assert!(carts.get("k").wait().unwrap().values.is_empty());

    let cache = client.lww("lww").wait().unwrap().r(1).w(1).via(NODE.0);
    cache.put("k", "").wait().unwrap();
    assert_eq!(cache.get("k").wait().unwrap().unwrap(), "");
    cache.delete("k").wait().unwrap();
    assert_eq!(cache.get("k").wait(), Ok(None));
    assert_eq!(cache.r(4).get("k").wait(), Err(Detail::BadQuorum { wanted: 4, replicas: 3 }.into()));

    let tags = client.set("set").wait().unwrap().r(1).w(1).via(NODE.0);
    tags.add("k", "a").wait().unwrap();
    let before = tags.members("k").wait().unwrap();
    for element in ["a", "b"] {
        tags.add("k", element).wait().unwrap();
    }
    tags.remove("k", "a", &before.context).wait().unwrap();
    assert_eq!(["b", "c"].map(|element| tags.discard("k", element).wait()), [Ok(true), Ok(false)]);
    assert_eq!(tags.members("k").wait().unwrap().values, ["a"], "the later addition wins");

    let likes = client.counter("counter").wait().unwrap().r(1).w(1).via(NODE.0);
    likes.add("k", i64::MAX).wait().unwrap();
    let overflow = likes.add("k", 1).wait().unwrap_err();
    assert_eq!((overflow.status(), overflow.outcome()), (Some(Status::Overflow), Outcome::NotApplied));
    assert_eq!([likes.get("k").wait(), likes.get("absent").wait()], [Ok(i64::MAX), Ok(0)]);

    let replicas = client.inspect("counter", "k").wait().unwrap();
    let own = replicas.iter().find(|replica| replica.store.node == NODE).unwrap();
    assert_eq!((replicas.len(), own.object.clone().unwrap().unwrap().sum()), (3, i64::MAX.into()));
    assert_eq!(client.inspect("counter", "").wait(), Err(Detail::EventualKeySize { bytes: 0 }.into()));
}

pub fn calls_of_another_mode_or_type_are_refused(client: &Client) {
    let cache = client.keyspace("lww").wait().unwrap();
    let errors = [
        client.set("lww").wait().err(),
        cache.get("k").wait().err(),
        cache.put("k", "v").wait().err(),
        cache.put("k", "v").ttl(HOUR).wait().err(),
        cache.delete("k").wait().err(),
        cache.increment("k", 1).wait().err(),
        cache.append("k", "v").wait().err(),
        cache.atomic().put("a", "1").put("b", "2").wait().err(),
        cache.ttl("k").wait().err(),
        cache.expire("k", HOUR).wait().err(),
        cache.lock("k", HOUR).wait().err(),
        cache.scan(KeyRange::all()).next_page().wait().err(),
        cache.watch(KeyRange::all()).wait().err(),
    ];
    let expected = Error::from(Detail::WrongMode { keyspace: "lww".into(), resolve: Some(Resolve::Lww) });
    assert_eq!(errors.to_vec(), vec![Some(expected); errors.len()]);
    let strong = Error::from(Detail::WrongMode { keyspace: "default".into(), resolve: None });
    assert_eq!(
        [client.lww("default").wait().err(), client.inspect("default", "k").wait().err()],
        [Some(strong.clone()), Some(strong)]
    );
    assert_eq!(client.lww("missing").wait().err(), Some(Detail::NoKeyspace("missing".into()).into()));
}

pub async fn concurrent_writes_of_one_client_keep_their_order(client: &ringkv::Client) {
    let cache = client.lww("lww").await.unwrap().r(1).w(1).via(NODE.0);
    // The settings change with every tenth write, so the writes need several requests.
    let handles = [cache.clone(), cache.strict()];
    let puts = (0..30).map(|number| handles[number / 10 % 2].put("ordered", number.to_string()));
    assert!(join_all(puts).await.iter().all(Result::is_ok));
    // After a timeout, the first attempt of a write may still be applied later.
    if client.stats().await.unwrap().lost == 0 {
        assert_eq!(cache.get("ordered").await.unwrap().unwrap(), "29");
    }
}

//! The handles of eventual keyspaces, and the strong calls on such a keyspace.

use futures_util::future::join_all;
use ringkv::blocking::Client;
use ringkv::{Context, Error, KeyRange, NodeId, Outcome, Resolve, Status};

use super::{HOUR, with_ttl};

/// The checks use one replica, with R = W = 1, so their results do not depend on the speed of the others.
const NODE: NodeId = NodeId(2);

pub fn handles_offer_the_calls_of_their_type(client: &Client) {
    for resolve in Resolve::ALL {
        client.create_eventual_keyspace(&resolve.to_string(), resolve).unwrap();
    }
    let carts = client.siblings("siblings").unwrap().r(1).w(1).via(NODE);
    for value in ["milk", "eggs"] {
        carts.put("k", value, &Context::none()).unwrap();
    }
    let seen = carts.get("k").unwrap();
    assert_eq!(seen.values, ["eggs", "milk"]);
    assert_eq!(carts.delete("other", &seen.context), Err(Error::BadContext));
    carts.delete("k", &seen.context).unwrap();
    assert!(carts.get("k").unwrap().values.is_empty());

    let cache = client.lww("lww").unwrap().r(1).w(1).via(NODE);
    cache.put("k", "").unwrap();
    assert_eq!(cache.get("k").unwrap().unwrap(), "");
    cache.delete("k").unwrap();
    assert_eq!(cache.get("k"), Ok(None));
    assert_eq!(cache.r(4).get("k"), Err(Error::BadQuorum { wanted: 4, replicas: 3 }));

    let tags = client.set("set").unwrap().r(1).w(1).via(NODE);
    tags.add("k", "a").unwrap();
    let before = tags.members("k").unwrap();
    for element in ["a", "b"] {
        tags.add("k", element).unwrap();
    }
    tags.remove("k", "a", &before.context).unwrap();
    assert_eq!(["b", "c"].map(|element| tags.discard("k", element)), [Ok(true), Ok(false)]);
    assert_eq!(tags.members("k").unwrap().values, ["a"], "the later addition wins");

    let likes = client.counter("counter").unwrap().r(1).w(1).via(NODE);
    likes.add("k", i64::MAX).unwrap();
    let overflow = likes.add("k", 1).unwrap_err();
    assert_eq!((overflow.status(), overflow.outcome()), (Some(Status::Overflow), Outcome::NotApplied));
    assert_eq!([likes.get("k"), likes.get("absent")], [Ok(i64::MAX), Ok(0)]);

    let replicas = client.inspect("counter", "k").unwrap();
    let own = replicas.iter().find(|replica| replica.store.node == NODE).unwrap();
    assert_eq!((replicas.len(), own.object.clone().unwrap().unwrap().sum()), (3, i64::MAX.into()));
    assert_eq!(client.inspect("counter", ""), Err(Error::EventualKeySize { bytes: 0 }));
}

pub fn calls_of_another_mode_or_type_are_refused(client: &Client) {
    let cache = client.keyspace("lww").unwrap();
    let errors = [
        client.set("lww").err(),
        cache.get("k").err(),
        cache.put("k", "v").err(),
        cache.put_with("k", "v", &with_ttl(HOUR)).err(),
        cache.delete("k").err(),
        cache.increment("k", 1).err(),
        cache.append("k", "v").err(),
        cache.atomic().put("a", "1").put("b", "2").commit().err(),
        cache.ttl("k").err(),
        cache.expire("k", HOUR).err(),
        cache.lock("k", HOUR).err(),
        cache.scan(KeyRange::all()).next_page().err(),
        cache.watch(KeyRange::all()).err(),
    ];
    let expected = Error::WrongMode { keyspace: "lww".into(), resolve: Some(Resolve::Lww) };
    assert_eq!(errors.to_vec(), vec![Some(expected); errors.len()]);
    let strong = Error::WrongMode { keyspace: "default".into(), resolve: None };
    assert_eq!(
        [client.lww("default").err(), client.inspect("default", "k").err()],
        [Some(strong.clone()), Some(strong)]
    );
    assert_eq!(client.lww("missing").err(), Some(Error::NoKeyspace("missing".into())));
}

pub async fn concurrent_writes_of_one_client_keep_their_order(client: &ringkv::Client) {
    let cache = client.lww("lww").await.unwrap().r(1).w(1).via(NODE);
    // The settings change with every tenth write, so the writes need several requests.
    let handles = [cache.clone(), cache.strict()];
    let puts = (0..30).map(|number| handles[number / 10 % 2].put("ordered", number.to_string()));
    assert!(join_all(puts).await.iter().all(Result::is_ok));
    // After a timeout, the first attempt of a write may still be applied later.
    if client.stats().await.unwrap().lost == 0 {
        assert_eq!(cache.get("ordered").await.unwrap().unwrap(), "29");
    }
}

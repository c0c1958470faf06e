//! What an application sees of access control: its errors, and the end of its connections.

use super::harness::{Secured, Transport, next_message};
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::{Advice, Error, KeyRange, Outcome};
use ringkv_net::admin::AdminError;
use ringkv_testbed::TIMEOUT;
use ringkv_wire::access::{Grant, Right, Token};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello};
use ringkv_wire::ids::{ClientId, StoreId};

fn unauthenticated(reason: HandshakeStatus) -> Error {
    Error::from(Detail::Unauthenticated { reason, outcome: Outcome::NotApplied })
}

#[test]
fn new_token_works_at_once_on_every_node_and_only_within_its_grants() {
    let secured = Secured::start(3);
    let token = secured.create_token("app", "write:orders,read:carts", None);
    for seed in secured.cluster.seeds() {
        let builder = ringkv::Client::builder().seeds([seed]).credential(Some(secured.credential(token)));
        builder.connect_timeout(TIMEOUT).connect_blocking().unwrap();
    }
    let orders = secured.client(token, "orders").unwrap();
    let default = secured.client(token, "default").unwrap();
    let forbidden = |right, name| Some(Detail::Forbidden(Box::new(Grant::keyspace(right, name))).into());
    assert_eq!(default.get("key").wait().err(), forbidden(Right::Read, "default"));
    assert_eq!(default.scan(KeyRange::all()).next().and_then(Result::err), forbidden(Right::Read, "default"));
    let carts = orders.lww("carts").wait().unwrap();
    assert_eq!(
        (carts.get("key").wait().is_ok(), carts.put("key", "v").wait().err()),
        (true, forbidden(Right::Write, "carts"))
    );
    let error = default.put("key", "v").wait().unwrap_err();
    assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::FixRequest));
    assert!(error.to_string().contains("(not applied): the token lacks the grant write:default"), "{error}");
    assert!(matches!(orders.drop_keyspace("orders").wait().admin(), Some(AdminError::Denied(_))));
    assert!(orders.store_status(StoreId::new(1, 0)).wait().unwrap_err().kind() == ringkv::ErrorKind::AccessDenied);

    let both = orders.atomic().put("part", "v").keyspace(&default).put("part", "v");
    assert_eq!((both.wait().err(), orders.get("part").wait()), (forbidden(Right::Write, "default"), Ok(None)));
    let reader = secured.client(secured.create_token("reader", "read:orders", None), "orders").unwrap();
    assert_eq!(reader.transact(|tx| tx.scan("part").wait()).wait(), Ok(Vec::new()));

    // Calls that share a client, and thus its requests, do not share a refusal.
    secured.runtime.block_on(async {
        let builder = secured.cluster.builder().credential(Some(secured.credential(token))).call_timeout(TIMEOUT);
        let default = builder.connect().await.unwrap();
        let orders = default.keyspace("orders").await.unwrap();
        let pair = async |n: u32| tokio::join!(orders.put(n.to_string(), "v"), default.put(n.to_string(), "v"));
        let results = futures_util::future::join_all((0..50).map(pair)).await;
        assert!(results.iter().all(|(own, foreign)| own.is_ok() && foreign.is_err()), "{results:?}");
    });
}

#[test]
fn contended_reader_gets_no_turn_and_is_advised_to_use_a_snapshot() {
    let secured = Secured::start(3);
    let writer = secured.client(secured.admin_token(), "orders").unwrap();
    let reader = secured.client(secured.create_token("reader", "read:orders", None), "orders").unwrap();
    // With a turn, the put would wait until the run had committed.
    let overtaken = reader.transact(|tx| {
        tx.scan("stock/").wait()?;
        writer.put("stock/tea", "5").timeout(TIMEOUT).wait().map(drop)
    });
    let error = overtaken.timeout(std::time::Duration::from_secs(3)).wait().unwrap_err();
    assert_eq!(error.kind(), ringkv::ErrorKind::Contended, "{error}");
    assert!(error.to_string().contains("snapshot"), "{error}");
}

#[test]
fn refused_credential_is_reported_at_once_and_without_its_secret() {
    let secured = Secured::start(1);
    let wrong = Token::generate(rand::random());
    let expired = secured.expired_token("old", "read");
    for (token, reason) in [(wrong, HandshakeStatus::BadToken), (expired, HandshakeStatus::ExpiredToken)] {
        let error = secured.client(token, "orders").unwrap_err();
        assert_eq!(error, unauthenticated(reason));
        let texts =
            format!("{error} {error:?} {:?}", secured.cluster.builder().credential(Some(secured.credential(token))));
        assert!(texts.contains("access denied (not applied)") && !texts.contains(&token.expose()[..12]), "{texts}");
    }
}

#[test]
fn revocation_ends_calls_and_watches_on_all_nodes() {
    let secured = Secured::start(3);
    let client = secured.client(secured.create_token("app", "write:orders", None), "orders").unwrap();
    let bystander = secured.client(secured.create_token("other", "write:orders", None), "orders").unwrap();
    let mut watch = client.watch(KeyRange::all()).wait().unwrap();
    let keys = || (0..30).map(|n| format!("key{n}"));
    keys().for_each(|key| assert!(client.put(key, "before").wait().is_ok()));
    assert_eq!(watch.by_ref().take(30).filter(Result::is_ok).count(), 30);

    secured.revoke("app");
    keys().for_each(|key| assert!(bystander.put(key, "after").wait().is_ok()));
    assert_eq!(watch.next().unwrap().unwrap_err(), unauthenticated(HandshakeStatus::BadToken));
    assert_eq!(client.get("key0").wait(), Err(unauthenticated(HandshakeStatus::BadToken)));
    assert_eq!(client.put("key0", "revoked").wait(), Err(unauthenticated(HandshakeStatus::BadToken)));
    assert_eq!(bystander.get("key0").wait().unwrap().unwrap().value, "after");
}

#[test]
fn expiry_closes_idle_connections_and_ends_watches() {
    let secured = Secured::start(1);
    // On a slow machine a token may expire before its first use, so each attempt doubles the lifetime.
    let connect = |ttl_ms: u64| {
        let token = secured.create_token(&format!("brief{ttl_ms}"), "read:orders", Some(ttl_ms));
        let hello = Hello { token: Some(token), ..Hello::client(ClientId([1; 16]), StoreId::new(0, ANY_STORE)) };
        let idle = secured.runtime.block_on(async {
            let mut stream = secured.open(&Transport::Tls).await;
            stream.send(&hello.encode()).await.ok()?;
            (ringkv_net::read_hello(&mut stream).await.ok()?.status == HandshakeStatus::Accepted).then_some(stream)
        });
        idle.zip(secured.client(token, "orders").and_then(|client| client.watch(KeyRange::all()).wait()).ok())
    };
    let (mut idle, mut watch) = (0..6).find_map(|attempt| connect(1000 << attempt)).unwrap();
    let closed = secured.runtime.block_on(async { tokio::time::timeout(TIMEOUT, next_message(&mut idle)).await });
    assert_eq!(closed, Ok(None));
    assert_eq!(watch.next().unwrap().unwrap_err(), unauthenticated(HandshakeStatus::ExpiredToken));
}

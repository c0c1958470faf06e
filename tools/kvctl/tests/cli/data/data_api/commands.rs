//! Atomic commands and the calls that are built on them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use ringkv::blocking::Client;
use ringkv::internal::{Detail, ErrorExt, per_key};
use ringkv::{Advice, Change, Error, Outcome, Ttl};
use ringkv_testbed::wait_until;
use ringkv_wire::command::AbortReason;

use super::{HOUR, MOMENT};

pub async fn concurrent_increments_are_exact_and_share_entries(client: &ringkv::Client) {
    const CALLERS: usize = 64;
    const ROUNDS: usize = 20;
    let caller = async |_| {
        let mut commits = Vec::new();
        for _ in 0..ROUNDS {
            commits.push(client.atomic().increment("hits", 1).await.unwrap());
        }
        commits
    };
    let commits = join_all((0..CALLERS).map(caller)).await.concat();
    let sums: BTreeSet<i64> = commits.iter().map(|commit| commit.number(0).unwrap()).collect();
    assert!(sums.into_iter().eq(1..=(CALLERS * ROUNDS) as i64));
    let entries: BTreeSet<u64> =
        commits.iter().map(|commit| ringkv_wire::version::index_of(commit.version.unwrap())).collect();
    assert!(commits.len() >= 8 * entries.len(), "{} commands took {} entries", commits.len(), entries.len());
}

pub async fn concurrent_updates_lose_no_write(client: &ringkv::Client) {
    let push = |byte: u8| {
        client
            .update("list", move |old| ringkv::ok(Change::Put([old.as_deref().unwrap_or_default(), &[byte]].concat())))
    };
    assert!(join_all((0..16).map(push)).await.into_iter().all(|ack| ack.unwrap().is_some()));
    let mut list = client.get("list").await.unwrap().unwrap().to_vec();
    list.sort_unstable();
    assert!(list.into_iter().eq(0..16));
}

pub fn conditions_compare_versions(client: &Client) {
    let first = client.put("cas", "1").if_absent().ttl(HOUR).wait().unwrap().version;
    assert_eq!(
        client.put("cas", "2").if_absent().wait().unwrap_err().failed_condition().unwrap().current_version,
        Some(first)
    );
    assert_eq!(client.update("cas", |_| ringkv::ok(Change::<&str>::Keep)).wait(), Ok(None));
    // The closure may use the client. Its first call here causes a conflict, so it runs again.
    let mut seen = Vec::new();
    let second = client
        .update("cas", |old| {
            seen.push(old.unwrap().value);
            if seen.len() == 1 {
                assert_eq!(client.increment("cas", -6).wait(), Ok(-5));
            }
            ringkv::ok(Change::Put("2"))
        })
        .wait();
    assert_eq!(seen, ["1", "-5"]);
    assert!(client.ttl("cas").wait().unwrap().remaining().is_some(), "increment and update keep the TTL");

    let second = second.unwrap().unwrap().version;
    assert!(client.put("cas", "3").if_version(first).wait().unwrap_err().is_condition_failed());
    let third = client.put("cas", "3").if_version(second).wait().unwrap().version;
    assert_eq!(client.ttl("cas").wait(), Ok(Ttl::Never));
    assert_eq!(
        client.delete("cas").if_version(second).wait().unwrap_err().failed_condition().unwrap().current_version,
        Some(third)
    );
    assert!(client.delete("cas").if_version(third).wait().is_ok());
    assert_eq!(
        client.delete("cas").if_version(third).wait().unwrap_err().failed_condition().unwrap().current_version,
        None
    );

    let overtaken = |_| client.put("cas", "other").wait().map(|_| Change::Put("mine"));
    wait_until("the update gives up", || {
        client.update("cas", overtaken).timeout(10 * MOMENT).wait() == Err(Detail::Contended.into())
    });
    assert_eq!(client.get("cas").wait().unwrap().unwrap().value, "other");
}

pub fn bad_input_gets_a_typed_error_and_writes_nothing(client: &Client) {
    let keys = ["{bad}text", "{bad}max", "{bad}min", "{bad}new"];
    let [text, max, min, new] = keys;
    client.atomic().put(text, "1.5").put(max, i64::MAX.to_string()).put(min, i64::MIN.to_string()).wait().unwrap();
    let state = || keys.map(|key| client.get(key).wait().unwrap());
    let before = state();
    let refused = |error: Error| {
        assert_eq!((error.outcome(), error.advice()), (Outcome::NotApplied, Advice::FixRequest), "{error}");
        error
    };
    let write = || client.atomic().put(new, "1");

    let not_a_number = AbortReason::NotANumber;
    let overflow = AbortReason::Overflow;
    for (key, amount, reason) in [(text, 1, not_a_number), (max, 1, overflow), (min, -1, overflow)] {
        let error = refused(write().increment(key, amount).wait().unwrap_err());
        assert!(
            matches!(error.detail(), Some(Detail::Aborted(abort)) if abort.reason == reason && abort.at == 1),
            "{error}"
        );
        assert!(
            matches!(client.increment(key, amount).wait().detail(), Some(Detail::Aborted(abort)) if abort.reason == reason)
        );
    }
    for ttl in [Duration::ZERO, HOUR * 24 * 366 * 101, Duration::MAX] {
        let errors = [
            client.put(new, "1").ttl(ttl).wait().err(),
            per_key(client.put_many([(new, "1")]).ttl(ttl).wait()).remove(0).err(),
            client.put(new, "1").if_absent().ttl(ttl).wait().err(),
            client.increment(new, 1).ttl(ttl).wait().err(),
            client.append(new, "1").ttl(ttl).wait().err(),
            client.update(new, |_| ringkv::ok(Change::Put("1"))).ttl(ttl).wait().err(),
            client.expire(text, ttl).wait().err(),
            client.lock(new, ttl).wait().err(),
            write().put(new, "1").ttl(ttl).wait().err(),
        ];
        errors
            .into_iter()
            .for_each(|error| assert!(matches!(refused(error.unwrap()).detail(), Some(Detail::Ttl { .. }))));
    }
    let oversized = [
        client.atomic(),
        (0..20_000).fold(write(), |atomic, _| atomic.increment(new, 1)),
        (0..257).fold(write(), |atomic, _| atomic.get(text)),
        write().put(new, vec![0; 9 << 20]).put(text, vec![0; 9 << 20]),
        write().if_value(text, vec![0; 65 << 10]),
    ];
    for atomic in oversized {
        assert!(matches!(refused(atomic.wait().unwrap_err()).detail(), Some(Detail::CommandSize { .. })));
    }
    assert_eq!(refused(write().delete("").wait().unwrap_err()), Error::from(Detail::KeySize { bytes: 0 }));
    assert_eq!(client.append(new, vec![0; 17 << 20]).wait(), Err(Detail::ValueSize { bytes: 17 << 20 }.into()));
    assert_eq!(state(), before);
}

pub fn commands_take_any_keys_and_related_ones_share_a_version(client: &Client) {
    for (keyspace, key, related, unrelated) in
        [("tag", "{a}/1", "2{a}", "{b}/1"), ("prefix", "a/{1}", "a/2", "b/{1}"), ("whole", "{a}/1", "{a}/1", "{a}/2")]
    {
        let client = client.keyspace(keyspace).wait().unwrap();
        let write = || client.atomic().put(key, "1");
        assert!(write().if_present(unrelated).wait().unwrap_err().is_condition_failed(), "{keyspace}");
        assert_eq!((client.get(key).wait(), client.get(unrelated).wait()), (Ok(None), Ok(None)));
        let version = write().put(related, "2").wait().unwrap().version.unwrap();
        assert_eq!([key, related].map(|key| client.get(key).wait().unwrap().unwrap().version), [version; 2]);
        write().put(unrelated, "1").wait().unwrap();
        assert_eq!([key, unrelated].map(|key| client.get(key).wait().unwrap().unwrap().value), ["1"; 2]);
    }
}

pub fn ttl_and_append_work_for_values_of_any_size(client: &Client) {
    for bytes in [0, 64 << 10, (64 << 10) + 1] {
        let key = &format!("sized{bytes}");
        assert_eq!((client.expire(key, HOUR).wait(), client.persist(key).wait()), (Ok(false), Ok(false)));
        assert_eq!(client.ttl(key).wait(), Ok(Ttl::Absent));
        assert_eq!(client.append(key, vec![7; bytes]).wait(), Ok(bytes));
        assert_eq!((client.persist(key).wait(), client.expire(key, HOUR).wait()), (Ok(false), Ok(true)));
        assert_eq!((client.append(key, "a").wait(), client.append(key, "b").wait()), (Ok(bytes + 1), Ok(bytes + 2)));
        let ttl = client.ttl(key).wait().unwrap().remaining().unwrap();
        assert!(HOUR / 2 < ttl && ttl <= HOUR, "{ttl:?}");
        assert_eq!((client.persist(key).wait(), client.ttl(key).wait()), (Ok(true), Ok(Ttl::Never)));
        assert_eq!(client.get(key).wait().unwrap().unwrap().value, [&vec![7; bytes], &b"ab"[..]].concat());
        assert_eq!(client.expire(key, MOMENT).wait(), Ok(true));
        wait_until("the key expires", || client.ttl(key).wait() == Ok(Ttl::Absent));
        assert!(client.put(key, "again").if_absent().wait().is_ok());
    }
}

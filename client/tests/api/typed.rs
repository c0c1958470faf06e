//! Typed handles, with a codec whose values are no JSON.

use crate::{HOUR, TestResult, kind};
use ringkv::eventual::{Context, Resolve};
use ringkv::typed::{Codec, CodecError, Json, Updated};
use ringkv::{Change, ErrorKind, Typed};
use ringkv_testing::{TestCluster, with_client};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// Stores a number below 256 in one byte.
struct Byte;

impl Codec<u32> for Byte {
    fn encode(value: &u32) -> Result<Vec<u8>, CodecError> {
        Ok(vec![u8::try_from(*value)?])
    }

    fn decode(bytes: &[u8]) -> Result<u32, CodecError> {
        Ok(u8::from_be_bytes(bytes.try_into()?).into())
    }
}

#[test]
fn all_strong_calls_use_the_codec_and_the_keyspace() {
    with_client(async |kv| {
        kv.create_keyspace("numbers").await?;
        let numbers: Typed<u32, Byte> = kv.keyspace("numbers").await?.typed().codec();
        let commit = kv.atomic().put("k", "raw").with(&numbers).put("k", 1).ttl(HOUR).get("k").await?;
        assert_eq!(commit.typed_value(&numbers, 2)?.unwrap().value, 1);
        assert_eq!(kind(numbers.atomic().put("k", 9).put("l", 256).await), Some(ErrorKind::InvalidInput));
        let snapshot = numbers.snapshot().await?;

        let updated = tokio::spawn(numbers.update("k", |old| ringkv::ok(Change::Put(old.unwrap() + 1)))).await??;
        let found = numbers.get_versioned("k").await?.unwrap();
        assert_eq!(updated, Updated { value: Some(2), version: Some(found.version) });
        assert!(found.ttl.is_some());
        assert_eq!(numbers.update("k", |_| ringkv::ok(Change::Keep)).await?, Updated { value: Some(2), version: None });

        kv.transact(async |tx| tx.with(&numbers).put_with_ttl("k", 3, HOUR)).await?;
        assert_eq!(numbers.get("k").with_source().await?.0, Some(3));
        assert_eq!(snapshot.get("k").await?, Some(1));
        assert_eq!(numbers.delete_range("k").await?, 1);
        assert_eq!(kv.get("k").await?.unwrap().value, "raw");
        Ok(())
    });
}

#[test]
fn value_that_does_not_decode_hides_no_row_or_event() -> TestResult {
    let cluster = TestCluster::start(1)?;
    let kv = cluster.blocking_client()?;
    kv.set_watch_retention("default", HOUR).wait()?;
    let numbers: ringkv::blocking::Typed<u32, Byte> = kv.typed().codec();
    let mut watch = numbers.watch("{t}").wait()?;
    numbers.atomic().put("{t}a", 1).put("{t}c", 3).put("{t}d", 4).raw().put("{t}b", "bad").wait()?;

    let mut scan = numbers.scan("{t}").page_size(3);
    assert_eq!(kind(scan.next_page().wait()), Some(ErrorKind::InvalidData));
    let page = scan.next_page().wait()?.unwrap();
    assert!(page.rows.iter().map(|row| row.1).eq([1, 3]));
    let rest = numbers.scan_versioned("{t}").resume(page.resume_token().unwrap()).collect().wait()?;
    assert!(rest.iter().map(|row| row.value).eq([4]));

    assert_eq!(kind(watch.next_batch().wait()), Some(ErrorKind::InvalidData));
    let resumed = numbers.watch("{t}").resume(&watch.cursor()).wait()?;
    let events = watch.next_batch().wait()?.events;
    assert_eq!(events.iter().filter_map(|event| event.value).sum::<u32>(), 8);
    assert!(resumed.take(4).flatten().eq(events));
    Ok(())
}

#[test]
fn sets_and_siblings_use_the_codec() {
    with_client(async |kv| {
        kv.create_keyspace("sets").eventual(Resolve::Set).await?;
        let sets = kv.set("sets").await?.typed::<u32>().codec::<Byte>().w(1);
        sets.add_many([("k", 1), ("k", 2)]).await?;
        assert!(sets.discard("k", 1).await?);
        assert_eq!(sets.members("k").await?.values, [2]);

        kv.create_keyspace("siblings").eventual(Resolve::Siblings).await?;
        let siblings = kv.siblings("siblings").await?.typed::<u32>().codec::<Byte>();
        let none = Context::none();
        assert_eq!(kind(siblings.put_many([("k", 1, &none), ("k", 256, &none)]).await), Some(ErrorKind::InvalidInput));
        siblings.put("k", 2, &none).await?;
        assert_eq!(siblings.get_many(["k"]).await?[0].values, [2]);
        Ok(())
    });
}

/// Returns whether `value` is stored, and asserts that it then reads back unchanged.
fn round_trips<T: Debug>(value: T) -> bool
where
    Json: Codec<T>,
{
    let encoded = Typed::<T>::encode(&value);
    match &encoded {
        Ok(bytes) => assert_eq!(format!("{:?}", Typed::<T>::decode(bytes).expect("it decodes")), format!("{value:?}")),
        Err(error) => assert_eq!(error.kind(), ErrorKind::InvalidInput),
    }
    encoded.is_ok()
}

#[test]
fn json_refuses_each_value_that_would_read_back_as_another() {
    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    struct Wrapper<T>(T);

    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    enum Nested {
        Fields { numbers: BTreeMap<String, Vec<(u128, Option<f32>)>> },
    }

    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Number(f64),
        Missing,
    }

    for number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, -0.0, 0.5] {
        let numbers = [("null".to_owned(), vec![(u128::MAX, None), (0, Some(number as f32))])].into();
        let stored = [
            round_trips(number),
            round_trips(Some(number)),
            round_trips(Some(Wrapper(number))),
            round_trips(Nested::Fields { numbers }),
            round_trips([Untagged::Missing, Untagged::Number(number)]),
        ];
        assert_eq!(stored, [number.is_finite(); 5], "{number}");
    }
    assert!(!round_trips(Some(None::<u8>)));
    assert!(!round_trips(Some(())));
    assert!(!round_trips(vec![Some(Wrapper(None::<u8>))]));
    assert!(!round_trips(Some(serde_json::Value::Null)));
    assert!(!round_trips((0..200).fold(serde_json::json!(1), |inner, _| serde_json::json!([inner]))));
    assert!(round_trips((None::<Option<u8>>, Some(Some(1)), (), Some([None::<u8>]))));
}

#[test]
fn json_stores_a_nested_option_whose_type_reads_it_back() {
    #[derive(Debug, serde::Serialize, serde::Deserialize)]
    struct Patch {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        name: Option<Option<String>>,
    }

    fn present<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Option<String>>, D::Error> {
        serde::Deserialize::deserialize(from).map(Some)
    }

    assert!(round_trips([Patch { name: Some(None) }, Patch { name: None }]));
}

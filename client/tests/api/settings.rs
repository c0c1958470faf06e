//! Connection URLs, the environment, and the secrecy of credentials.

use crate::{TestResult, kind};
use ringkv::{Builder, Client, Credential, ErrorKind};
use ringkv_testing::TestCluster;
use std::time::Duration;

const URL: &str = "ringkv://db1,[::1],ringkv1.example.com:7500/shop?rack=a&call_timeout_ms=2000";

fn assert_has_settings_of_url(builder: &Builder) {
    let expected = Client::builder().seeds(["db1:7400", "[::1]:7400", "ringkv1.example.com:7500"]);
    let expected = expected.keyspace("shop").rack("a").call_timeout(Duration::from_secs(2));
    assert_eq!(format!("{builder:?}"), format!("{expected:?}"));
}

#[test]
fn url_is_parsed_or_refused() {
    assert_has_settings_of_url(&Builder::from_url(URL).unwrap());
    let tails = ["", "/a", "a,", "a:", "a:99999", "::1", "a b", "a/b/c", "a?x=1", "a?call_timeout_ms=é", "u:p@a", "a#"];
    for url in tails.map(|tail| format!("ringkv://{tail}")).into_iter().chain(["", "redis://a"].map(String::from)) {
        assert_eq!(kind(Builder::from_url(&url)), Some(ErrorKind::InvalidInput), "{url}");
    }
}

/// The test runs itself again as a child, because a process with threads cannot safely change its environment.
#[test]
fn url_variable_overrides_the_seeds_variable() {
    if std::env::var("RINGKV_URL").as_deref() == Ok(URL) {
        return assert_has_settings_of_url(&Builder::from_env().unwrap());
    }
    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.arg("url_variable").env_clear().envs([("RINGKV_URL", URL), ("RINGKV_SEEDS", "other:1")]);
    let report = String::from_utf8(child.output().unwrap().stdout).unwrap();
    assert!(report.contains("1 passed"), "{report}");
}

#[tokio::test]
async fn no_error_or_debug_output_shows_a_credential() -> TestResult {
    let cluster = TestCluster::start_secured(1)?;
    let text = cluster.credential().unwrap().expose();
    let seed = &cluster.seeds()[0];
    let url = format!("ringkv://{text}@{seed}");
    let kv = ringkv::connect(&url).await?;
    let mut shown = format!("{:?}", (Builder::from_url(&url), &kv, kv.get("k"), kv.stats(), kv.typed::<u8>()));
    shown += &format!("{:?}", (cluster.credential(), kv.scan(..), kv.lock("lock", crate::HOUR).await?));
    // An admin command is refused, a credential is damaged, and no node answers.
    let unreachable = ringkv::connect(format!("ringkv://{text}@127.0.0.1:1?connect_timeout_ms=20")).await.unwrap_err();
    let refused = kv.drop_keyspace("none").await.unwrap_err();
    let damaged = text[1..].parse::<Credential>().unwrap_err();
    shown += &format!("{refused} {damaged} {unreachable} {refused:?} {damaged:?} {unreachable:?}");
    for bad in ["$", "$@", "$x@a", "u:$@a", "a/$", "a?$", "a?credential_file=./$", "a?rack=$", "$@a:x"] {
        let error = Builder::from_url(format!("ringkv://{}", bad.replace('$', &text))).unwrap_err();
        shown += &format!("{error} {error:?}");
    }
    for misplaced in [Client::builder().seeds([&url]), cluster.builder().keyspace(&text)] {
        shown += &format!("{misplaced:?} {:?}", misplaced.clone().connect().await.unwrap_err());
    }
    shown += &format!("{:?}", (kv.keyspace(&url).await, kv.lww(&url).await, kv.create_keyspace(&url).await));
    shown += &format!("{:?}", (kv.drop_keyspace(&url).await, kv.set_watch_retention(&url, None).await));
    assert!(!shown.contains(&text.rsplit('.').next().unwrap()[..16]), "{shown}");
    Ok(())
}

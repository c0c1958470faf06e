//! Tries every message, admin command and HTTP route with every kind of insufficient credential.

use super::harness::{Secured, Transport};
use super::requests::{self, GRANTS, KEY};
use ringkv::internal::ClientExt;
use ringkv_net::tls::Identity;
use ringkv_pki::{Trust, now_s};
use ringkv_testbed::TIMEOUT;
use ringkv_wire::access::Token;
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::limits::VERSION;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, Ticket};
use ringkv_wire::msg::node::{decode_map_reply, decode_status_reply};
use ringkv_wire::ring::topology::ClusterMap;
use ringkv_wire::status::Status;
use std::collections::BTreeSet;
use tokio::io::AsyncReadExt;

/// A sender without a valid credential, and the status with which the store refuses its hello as a client.
struct Intruder {
    name: &'static str,
    via: Transport,
    token: Option<Token>,
    status: HandshakeStatus,
}

/// Returns the identity of a certificate that the cluster's own CA has issued, but not under the name of the nodes.
fn client_certificate(secured: &Secured) -> Result<Identity, Box<dyn std::error::Error>> {
    let trust: serde_json::Value = serde_json::from_slice(&secured.trust.encode())?;
    let [ca, ca_key] = ["certificate", "key"].map(|field| trust["current"]["authority"][field].as_str().unwrap_or(""));
    let issuer = rcgen::Issuer::from_ca_cert_pem(ca, rcgen::KeyPair::from_pem(ca_key)?)?;
    let mut params = rcgen::CertificateParams::new(["app.example".to_owned()])?;
    let key = rcgen::KeyPair::generate()?;
    params.extended_key_usages =
        vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth, rcgen::ExtendedKeyUsagePurpose::ServerAuth];
    let dir = tempfile::tempdir()?;
    std::fs::write(dir.path().join("tls.crt"), params.signed_by(&key, &issuer)?.pem() + ca)?;
    std::fs::write(dir.path().join("tls.key"), key.serialize_pem())?;
    Ok(Identity { key: ringkv_pki::ServerFiles::read(dir.path())?.load()?.into(), ..secured.identity(&secured.trust) })
}

fn intruders(secured: &Secured) -> Vec<Intruder> {
    use HandshakeStatus::{BadToken, ExpiredToken, NewToken, NoToken};
    let revoked = secured.create_token("revoked", "admin,join", None);
    let wrong = Token::generate(rand::random());
    secured.revoke("revoked");
    let foreign = secured.identity(&Trust::with_authority(now_s()).expect("a new CA"));
    let client = client_certificate(secured).expect("the CA must sign");
    let intruder = |name, via, token, status| Intruder { name, via, token, status };
    vec![
        intruder("no TLS", Transport::Plaintext, None, NoToken),
        intruder("a valid token without TLS", Transport::Plaintext, Some(secured.admin_token()), NoToken),
        intruder("no token", Transport::Tls, None, NoToken),
        intruder("a wrong token", Transport::Tls, Some(wrong), BadToken),
        intruder("a wrong token from the future", Transport::Tls, Some(wrong.with_epoch(1 << 30)), NewToken),
        intruder(
            "a stored hash as the token",
            Transport::Tls,
            Some(Token::generate(secured.admin_token().hash().0)),
            BadToken,
        ),
        intruder(
            "an expired token",
            Transport::Tls,
            Some(secured.expired_token("expired", "admin,join")),
            ExpiredToken,
        ),
        intruder("a revoked token", Transport::Tls, Some(revoked), BadToken),
        intruder("a node certificate of another CA", Transport::Certificate(foreign), None, NoToken),
        intruder(
            "a node certificate of the CA, but no member's key",
            Transport::Certificate(secured.identity(&secured.trust)),
            None,
            NoToken,
        ),
        intruder("a client certificate of the CA", Transport::Certificate(client), None, NoToken),
    ]
}

/// Creates one token for each of [`GRANTS`].
fn tokens(secured: &Secured) -> Vec<(&'static str, Token)> {
    GRANTS
        .split_whitespace()
        .map(|grant| (grant, secured.create_token(&format!("t-{}", grant.replace(':', "-")), grant, None)))
        .collect()
}

fn hello(map: &ClusterMap, role: Role, token: Option<Token>) -> Hello {
    let from = StoreId::new(u32::from(role == Role::Store), 1);
    Hello { cluster: map.cluster, role, from, token, ..Hello::client(ClientId(rand::random()), StoreId::new(1, 0)) }
}

/// Starts a cluster with a key in each keyspace, and a token that a sample revokes.
fn start() -> Secured {
    let secured = Secured::start(1);
    secured.create_token("victim", "read", None);
    let client = secured.client(secured.admin_token(), "orders").expect("the administrator may connect");
    client.put(KEY, "original").wait().expect("the administrator may write");
    client
        .lww("carts")
        .wait()
        .and_then(|carts| carts.put(KEY, "original").wait())
        .expect("the administrator may write");
    secured.cluster.wait_until_healthy().expect("the shards must settle");
    secured
}

/// Describes everything that a sample would change: the map, the keys with their versions, and the store's activity.
fn state(secured: &Secured) -> String {
    let client = |keyspace| secured.client(secured.admin_token(), keyspace).expect("the administrator may connect");
    let keys = ["orders", "default"].map(|keyspace| client(keyspace).get(KEY).wait().expect("the keyspace must serve"));
    let cart =
        client("orders").lww("carts").wait().and_then(|carts| carts.get(KEY).wait()).expect("the keyspace must serve");
    let status = client("orders").store_status(StoreId::new(1, 0)).wait().expect("the administrator may ask");
    let status = ringkv_admin::parse_status(&status).expect("the status is complete");
    let terms: Vec<_> = status.shards.iter().map(|shard| shard.term).collect();
    let counters = ["writes", "scan_pages", "watch_polls", "bad_frames"].map(|name| status.counters[name]);
    assert!(!terms.is_empty(), "{status:?}");
    format!("{:?} {keys:?} {cart:?} {terms:?} {counters:?}", secured.full_map())
}

fn with_ticket(frames: &[u8], ticket: Ticket) -> Vec<u8> {
    let mut decoder = Decoder::new(frames.len());
    let mut renewed = Vec::new();
    decoder.feed(frames);
    let message = decoder.next().ok().flatten().expect("the sample is a message");
    let request = AdminRequest::decode(&message.body).expect("the sample is valid");
    frame::encode_with(Kind::Admin, 1, &mut renewed, |out| {
        AdminRequest { ticket: Some(ticket), ..request }.encode(out)
    });
    renewed
}

fn is_forbidden(reply: &Message) -> bool {
    let status = || decode_status_reply(reply.body.clone()).map(|(header, rest)| (header.status, rest));
    reply.kind == Kind::Refused && status() == Ok((Status::Forbidden, String::new()))
}

#[test]
#[ignore = "run by .ci/slow"]
fn every_message_without_a_valid_credential_is_refused_and_changes_nothing() {
    let secured = start();
    let intruders = intruders(&secured);
    let map = secured.full_map();
    let before = state(&secured);
    let samples = requests::all(&map);
    for Intruder { name, via, token, status } in &intruders {
        for role in [Role::Client, Role::Admin, Role::Store] {
            let expected = if role == Role::Store { HandshakeStatus::NotANode } else { *status };
            let frames = samples.iter().map(|sample| &sample.frames[..]);
            let answers = secured.attempt_each(via, hello(&map, role, *token), frames);
            for (sample, (status, reply)) in samples.iter().zip(answers) {
                // The close may reset the connection, because the message is unread, and so discard the answer.
                let is_refused = status.is_none_or(|status| status == expected || matches!(via, Transport::Plaintext));
                let is_accepted = status == Some(HandshakeStatus::Accepted) || reply.is_some();
                assert!(is_refused && !is_accepted, "{} with {name} as {role:?}: {status:?}, {reply:?}", sample.name);
            }
            let (status, _) = secured.attempt(via, hello(&map, role, *token), &[]);
            assert!(status == Some(expected) || matches!(via, Transport::Plaintext), "{name} as {role:?}: {status:?}");
        }
    }
    assert_eq!(state(&secured), before);

    // The same forged map takes effect if it comes with a member's key.
    let forged = samples.iter().find(|sample| sample.kind == Kind::Meta).unwrap();
    let greeting = samples.iter().find(|sample| sample.kind == Kind::Greeting).unwrap();
    let node = Transport::Certificate(secured.member());
    let frames = [&greeting.frames[..], &forged.frames].concat();
    assert_eq!(secured.attempt(&node, hello(&map, Role::Store, None), &frames).0, Some(HandshakeStatus::Accepted));
    ringkv_testbed::wait_until("the forged map has replaced the tokens", || {
        secured.client(secured.admin_token(), "orders").is_err()
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn every_message_needs_its_grant_and_changes_nothing_without_it() {
    let secured = start();
    let tokens = tokens(&secured);
    let map = secured.full_map();
    let before = state(&secured);
    let samples = requests::all(&map);
    for &(grant, token) in &tokens {
        let forged = &samples.iter().find(|sample| sample.kind == Kind::Meta).unwrap().frames;
        let (status, reply) = secured.attempt(&Transport::Tls, hello(&map, Role::Store, Some(token)), forged);
        assert!(status.is_none_or(|status| status == HandshakeStatus::NotANode) && reply.is_none(), "{grant}");
        let denied = || samples.iter().filter(|sample| !sample.allowed.contains(&grant));
        for role in [Role::Client, Role::Admin] {
            let frames = denied().map(|sample| &sample.frames[..]);
            let answers = secured.attempt_each(&Transport::Tls, hello(&map, role, Some(token)), frames);
            for (sample, (_, reply)) in denied().zip(answers) {
                // A message that no token may send closes the connection.
                let expected = (!sample.allowed.is_empty()).then_some(true);
                assert_eq!(reply.as_ref().map(is_forbidden), expected, "{} with {grant}: {reply:?}", sample.name);
            }
        }
    }
    assert_eq!(state(&secured), before);

    // The samples are valid: each grant that is listed gets a real answer, and the changes take effect.
    let samples = requests::all(&map);
    let (commands, others): (Vec<_>, Vec<_>) = samples.iter().partition(|sample| sample.kind == Kind::Admin);
    for sample in others.into_iter().chain(commands) {
        for &(grant, token) in tokens.iter().filter(|(grant, _)| sample.allowed.contains(grant)) {
            let send =
                |frames: &[u8]| secured.attempt(&Transport::Tls, hello(&map, Role::Admin, Some(token)), frames).1;
            let mut reply = send(&sample.frames).unwrap();
            while let Ok(AdminReply::Renew(ticket)) = AdminReply::decode(&reply.body) {
                reply = send(&with_ticket(&sample.frames, ticket)).unwrap();
            }
            // The sample of a pinned scan names no existing pin.
            let lacks_pin = decode_status_reply(reply.body.clone()).is_ok_and(|it| it.0.status == Status::PinLost);
            assert!(reply.kind != Kind::Refused || lacks_pin, "{} with {grant}: {reply:?}", sample.name);
        }
        if sample.name == "eventual update" {
            let after = state(&secured);
            assert!(after.contains("changed!") && !after.contains("original"), "{after}");
        }
    }
    let after = secured.full_map();
    assert!(after.keyspace("default").is_none() && after.keyspace("new").is_some() && after.settings.paused);
    assert_eq!((after.nodes.len(), after.security.unwrap().trust.revision > 0), (2, true));
}

#[test]
fn every_admin_command_has_a_sample() {
    // The decoder's error lists all commands, each in backticks.
    let error = serde_json::from_str::<Command>("\"?\"").unwrap_err().to_string();
    let known: BTreeSet<String> = error.split('`').skip(3).step_by(2).map(String::from).collect();
    let commands = requests::commands(&Secured::start(1).full_map());
    assert_eq!(commands.iter().map(|(command, _)| requests::command_name(command)).collect::<BTreeSet<_>>(), known);
}

#[test]
fn replies_contain_no_secret_and_no_key_beyond_the_grants() {
    let secured = start();
    let tokens = tokens(&secured);
    let map = secured.full_map();
    let samples = requests::all(&map);
    let ask = |kind, token| {
        let sample = samples.iter().find(|sample| sample.kind == kind).unwrap();
        secured.attempt(&Transport::Tls, hello(&map, Role::Admin, Some(token)), &sample.frames).1.unwrap().body
    };
    for &(grant, token) in &tokens {
        let security = decode_map_reply(ask(Kind::Map, token)).unwrap().1.unwrap().security.unwrap();
        let hashes: Vec<_> = security.tokens.iter().map(|info| info.hash).collect();
        assert!(hashes == [token.hash()] && security.trust.bytes.is_empty(), "{grant}");
    }
    let hot_keys = |name| {
        let token = tokens.iter().find(|(grant, _)| *grant == name).unwrap().1;
        decode_status_reply(ask(Kind::Status, token)).unwrap().1.contains("key_hex")
    };
    let client = secured.client(secured.admin_token(), "orders").unwrap();
    let since = std::time::Instant::now();
    while !hot_keys("read") {
        assert!(since.elapsed() < TIMEOUT, "the key must become hot");
        (0..20).for_each(|_| drop(client.get(KEY).wait()));
    }
    assert!(!hot_keys("monitor"));
}

/// Sends an HTTP request with `token` as its bearer token, and returns the status and the whole response.
fn http(secured: &Secured, via: &Transport, request: &str, token: Option<Token>) -> (u16, String) {
    let bearer = token.map(|token| format!("Authorization: Bearer {}\r\n", secured.credential(token).expose()));
    let request = format!("{request} HTTP/1.1\r\nHost: node\r\n{}\r\n", bearer.unwrap_or_default());
    let mut response = Vec::new();
    secured.runtime.block_on(async {
        let mut stream = secured.open(via).await;
        stream.send(request.as_bytes()).await.expect("the node must read the request");
        let _may_lack_a_close_notify = stream.read_to_end(&mut response).await;
    });
    let response = String::from_utf8_lossy(&response).into_owned();
    (response.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("an HTTP response"), response)
}

#[test]
#[ignore = "run by .ci/slow"]
fn every_http_route_but_the_probes_needs_a_token_that_may_monitor() {
    let secured = start();
    let intruders = intruders(&secured);
    let tokens = tokens(&secured);
    // The index lists every route, so a new one is tried too.
    let (_, index) = http(&secured, &Transport::Tls, "GET /", Some(secured.admin_token()));
    let listed = index.lines().filter(|line| line.starts_with('/')).filter_map(|line| line.split(' ').next());
    let routes: Vec<&str> = listed.chain(["/", "/livez/../metrics", "/metrics?x=/livez", "/unknown"]).collect();
    assert!(routes.contains(&"/metrics") && routes.contains(&"/readyz"), "{index}");
    for route in routes {
        let is_probe = matches!(route, "/livez" | "/readyz");
        for method in if is_probe { &["GET", "HEAD"][..] } else { &["GET", "HEAD", "POST"] } {
            let request = format!("{method} {route}");
            for Intruder { name, via, token, .. } in &intruders {
                let (code, response) = http(&secured, via, &request, *token);
                let is_expected = if is_probe { code == 200 } else { matches!(code, 401 | 403) };
                assert!(is_expected && !response.contains("ringkv_"), "{request} with {name}: {response}");
            }
            for &(grant, token) in tokens.iter().filter(|_| !is_probe) {
                let is_allowed = ["monitor", "read", "write", "admin"].contains(&grant);
                let (code, response) = http(&secured, &Transport::Tls, &request, Some(token));
                assert_eq!((code != 403, code != 401), (is_allowed, true), "{request} with {grant}: {response}");
                assert_eq!(
                    response.contains("ringkv_"),
                    is_allowed && request.starts_with("GET /metrics"),
                    "{request}"
                );
            }
        }
    }
}

#[test]
fn handshake_settles_on_a_common_version_and_refuses_an_outdated_store() {
    let secured = start();
    let map = secured.full_map();
    let node = Transport::Certificate(secured.member());
    let request = requests::all(&map).into_iter().find(|sample| sample.kind == Kind::Map).unwrap().frames;
    let with = |role, versions| Hello { versions, ..hello(&map, role, Some(secured.admin_token())) };
    for (role, versions, expected) in [
        (Role::Client, (1, 12), 12),
        (Role::Client, (12, 13), 13),
        (Role::Client, (11, 50), VERSION),
        (Role::Admin, (10, 12), VERSION),
    ] {
        let reply = secured.attempt(&Transport::Tls, with(role, versions), &request).1.unwrap();
        assert_eq!(decode_map_reply(reply.body).unwrap().1.unwrap().version, expected, "{role:?} {versions:?}");
    }
    for (role, versions, expected) in [
        (Role::Client, (10, 11), HandshakeStatus::UnsupportedVersion),
        (Role::Store, (10, 11), HandshakeStatus::UnsupportedVersion),
        (Role::Client, (VERSION + 1, 50), HandshakeStatus::UnsupportedVersion),
        (Role::Store, (10, 12), HandshakeStatus::Outdated),
    ] {
        assert_eq!(secured.attempt(&node, with(role, versions), &[]), (Some(expected), None), "{versions:?}");
    }
}

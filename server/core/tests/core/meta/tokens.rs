//! Tests of the commands for tokens and the trust state.

use crate::meta::model::profile;
use ringkv_core::meta::{self, Controller};
use ringkv_wire::access::{NodeKey, Token, TokenHash, Trust};
use ringkv_wire::hello::HandshakeStatus;
use ringkv_wire::ids::{ClusterId, NodeId, Now, StoreId};
use ringkv_wire::limits::TOKENS_MAX;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions, SettingsChange};
use ringkv_wire::ring::topology::{ClusterMap, NodeProfile};
use std::sync::Arc;

const DAY_MS: u64 = 86_400_000;

/// A controller whose proposals commit at once.
struct Meta {
    map: Arc<ClusterMap>,
    now: Now,
    events: Vec<String>,
}

/// Returns the token that the tests use for `name`.
fn token(name: &str) -> Token {
    let mut bytes = [1; 32];
    bytes.iter_mut().zip(name.bytes()).for_each(|(byte, own)| *byte = own);
    Token::generate(bytes)
}

fn keyed(number: u8) -> NodeProfile {
    NodeProfile { key: Some(NodeKey([number; 32])), ..profile(number.into(), 1) }
}

fn create(name: &str, grant: &str, ttl_ms: Option<u64>) -> Command {
    let grants = vec![grant.parse().expect("a valid grant")];
    Command::CreateToken { name: name.into(), hash: token(name).hash(), grants, ttl_ms, joins: None, origin: None }
}

fn revoke(name: &str, force: bool) -> Command {
    Command::RevokeToken { name: name.into(), force }
}

fn replace_trust(revision: u64, text: &str) -> Command {
    Command::ReplaceTrust { trust: Trust { revision, outdated_before: 0, bytes: text.into() }, authorities: Vec::new() }
}

impl Meta {
    fn new(admin_token: Option<TokenHash>) -> Meta {
        let options = InitOptions { admin_token, shards: Some(1), ..InitOptions::default() };
        let map = meta::found(ClusterId([7; 16]), &[keyed(1)], &options).expect("valid options").into();
        Meta { map, now: Now { boot_ns: 0, wall_ms: 100 * DAY_MS }, events: Vec::new() }
    }

    fn secured() -> Meta {
        Meta::new(Some(token("admin").hash()))
    }

    /// Sends `command` under the token `sender`, or as a node.
    fn send(&mut self, sender: Option<&str>, command: Command) -> AdminReply {
        let mut controller = Controller::new(self.map.clone(), 1, self.now);
        let mut attempt = |ticket| {
            let request = AdminRequest { id: self.map.epoch, command: command.clone(), ticket };
            controller.on_request(StoreId::new(1, 0), request, sender.map(|name| token(name).hash()));
            controller.poll(self.now, &|_| false)
        };
        let mut out = attempt(None);
        if let [(.., AdminReply::Renew(ticket))] = out.replies[..] {
            out = attempt(Some(ticket));
        }
        self.events.append(&mut out.events);
        let Some(map) = out.propose else { return out.replies.remove(0).2 };
        self.map = map.into();
        AdminReply::Done { epoch: self.map.epoch }
    }

    #[track_caller]
    fn apply(&mut self, command: Command) {
        let reply = self.send(None, command);
        std::assert_matches!(reply, AdminReply::Done { .. });
    }

    #[track_caller]
    fn refuse(&mut self, sender: Option<&str>, command: Command, expected: &str) {
        let before = self.map.clone();
        let reply = self.send(sender, command);
        assert!(matches!(&reply, AdminReply::Refused(reason) if reason.contains(expected)), "{reply:?}");
        assert_eq!(self.map, before);
    }

    fn authenticate(&self, token: Token) -> Result<String, HandshakeStatus> {
        let security = self.map.security.as_ref().expect("the cluster is secured");
        security.authenticate(&token, self.map.epoch, self.now.wall_ms).map(|info| info.name.clone())
    }
}

#[test]
fn token_is_valid_from_its_creation_until_its_expiry_or_revocation() {
    let mut meta = Meta::secured();
    let hinted = token("app").with_epoch(2);
    assert_eq!(meta.authenticate(hinted), Err(HandshakeStatus::NewToken), "a store that lags must ask for a retry");
    assert_eq!(meta.authenticate(token("app")), Err(HandshakeStatus::BadToken));
    meta.apply(create("app", "read", Some(DAY_MS)));
    meta.now.wall_ms += DAY_MS - 1;
    assert_eq!(meta.authenticate(hinted), Ok("app".into()));
    meta.refuse(None, create("app", "write", None), "already exists");
    meta.now.wall_ms += 1;
    assert_eq!(meta.authenticate(hinted), Err(HandshakeStatus::ExpiredToken));
    meta.apply(create("app", "write", None));
    meta.apply(revoke("app", false));
    assert_eq!(meta.authenticate(hinted), Err(HandshakeStatus::BadToken));
    meta.refuse(None, revoke("app", false), "no token has this name");
}

#[test]
fn last_administrator_cannot_be_revoked() {
    let mut meta = Meta::secured();
    meta.apply(create("owner", "admin:orders", None));
    meta.refuse(None, revoke("admin", true), "the last one that can administer");
    meta.apply(create("brief", "admin", Some(DAY_MS)));
    meta.refuse(None, revoke("admin", false), "that does not expire");
    meta.now.wall_ms += DAY_MS;
    meta.refuse(None, revoke("admin", true), "the last one that can administer");
    meta.apply(create("brief", "admin", Some(DAY_MS)));
    meta.apply(revoke("admin", true));
    meta.refuse(None, revoke("brief", true), "the last one that can administer");
    meta.apply(create("second", "admin", None));
    meta.apply(revoke("brief", false));
}

#[test]
fn meta_leader_checks_the_token_again_and_logs_its_name() {
    let mut meta = Meta::secured();
    ["ops", "brief"].into_iter().for_each(|name| meta.apply(create(name, "admin", Some(DAY_MS))));
    meta.apply(create("app", "write", None));
    meta.send(Some("admin"), revoke("ops", false));
    assert_eq!(meta.events.last().unwrap(), "token ops was revoked (by token admin)");
    meta.now.wall_ms += DAY_MS;
    // A store with an older map or a slower clock has let these requests pass.
    for sender in ["ops", "brief", "app"] {
        meta.refuse(Some(sender), create("backdoor", "admin", None), "not applied");
        meta.refuse(Some(sender), Command::ListTokens, "not applied");
    }
}

#[test]
fn invalid_tokens_are_refused_and_expired_ones_make_room() {
    let mut meta = Meta::secured();
    for name in ["", "a b", "line\n", &"n".repeat(65)] {
        meta.refuse(None, create(name, "read", None), "name must have");
    }
    [0, u64::MAX].into_iter().for_each(|ms| meta.refuse(None, create("app", "read", Some(ms)), "lifetime"));
    let name = "app".to_owned();
    let hash = token("admin").hash();
    meta.refuse(
        None,
        Command::CreateToken { name: name.clone(), hash, grants: Vec::new(), ttl_ms: None, joins: None, origin: None },
        "grants",
    );
    let grants = vec!["read".parse().unwrap()];
    meta.refuse(
        None,
        Command::CreateToken { name, hash, grants, ttl_ms: None, joins: None, origin: None },
        "already exists",
    );
    (1..TOKENS_MAX).for_each(|n| meta.apply(create(&format!("t{n}"), "join", Some(DAY_MS))));
    meta.refuse(None, create("app", "read", None), "maximum of 1024 tokens");
    meta.now.wall_ms += DAY_MS;
    meta.apply(create("app", "read", None));
    assert!(matches!(meta.send(None, Command::ListTokens), AdminReply::Tokens(tokens) if tokens.len() == 2));
}

#[test]
fn trust_state_is_replaced_only_at_the_revision_that_was_read() {
    let mut meta = Meta::secured();
    meta.apply(replace_trust(0, "first"));
    meta.refuse(None, replace_trust(0, "concurrent"), "in the meantime");
    meta.refuse(None, replace_trust(1, ""), "must have 1 to");
    meta.apply(Command::Rotate { force: false });
    meta.refuse(None, replace_trust(1, "made before the request"), "in the meantime");
    assert!(!format!("{:?} {:?}", meta.map, meta.events).contains("102, 105, 114"), "`Debug` must hide the bytes");
}

#[test]
fn unsecured_cluster_has_no_tokens() {
    let mut meta = Meta::new(None);
    for command in
        [create("app", "read", None), revoke("admin", true), Command::ListTokens, Command::Rotate { force: true }]
    {
        meta.refuse(None, command, "not secured");
    }
}

#[test]
fn ticket_does_not_expire_while_its_command_waits_for_the_previous_map() {
    let Meta { map, mut now, .. } = Meta::secured();
    let mut controller = Controller::new(map, 1, now);
    let from = StoreId::new(1, 0);
    let request = |id, ticket| AdminRequest { id, command: Command::Configure(Default::default()), ticket };
    [1, 2].into_iter().for_each(|id| controller.on_request(from, request(id, None), None));
    let mut proposed = None;
    for (_, id, reply) in controller.poll(now, &|_| false).replies {
        let AdminReply::Renew(ticket) = reply else { panic!("{reply:?}") };
        controller.on_request(from, request(id, Some(ticket)), None);
        proposed = controller.poll(now, &|_| false).propose.or(proposed);
    }
    assert_eq!(proposed.as_ref().unwrap().requests, [1]);
    now.boot_ns += 30_000_000_000;
    controller.on_committed(now, proposed.unwrap().into());
    // The overdue plan takes the first poll.
    let next = (0..2).find_map(|_| controller.poll(now, &|_| false).propose);
    assert_eq!(next.unwrap().requests, [1, 2]);
}

#[test]
fn join_token_admits_its_number_of_nodes_and_each_needs_its_own_key() {
    let mut meta = Meta::secured();
    meta.apply(create("join", "join", None));
    for key in [None, keyed(1).key] {
        meta.refuse(Some("join"), Command::Join(NodeProfile { key, ..keyed(2) }), "no key of its own");
    }
    for _repeated in 0..2 {
        assert!(matches!(meta.send(Some("join"), Command::Join(keyed(2))), AdminReply::Done { .. }));
    }
    meta.refuse(Some("join"), Command::Join(keyed(3)), "used up");
}

#[test]
fn secrets_are_replaced_only_once_the_running_nodes_know_of_the_eviction() {
    let mut meta = Meta::secured();
    meta.apply(Command::Join(keyed(2)));
    meta.apply(Command::Join(keyed(3)));
    let Command::CreateToken { name, hash, grants, .. } = create("recovered", "admin", None) else { panic!() };
    meta.apply(Command::CreateToken { name, hash, grants, ttl_ms: None, joins: None, origin: Some(NodeId(3)) });
    let evict = |node| Command::Evict { node: NodeId(node), force: false, keep_tokens: false };
    meta.refuse(None, evict(1), "no majority left");
    meta.refuse(Some("recovered"), evict(3), "your own token");
    meta.apply(Command::Configure(SettingsChange { paused: Some(true), ..Default::default() }));
    // The controller removes a node without replicas at once, so this one gets a replica first.
    Arc::make_mut(&mut meta.map).shards[1].replicas[0].store = StoreId::new(3, 0);
    meta.refuse(None, evict(3), "too few replicas");
    meta.apply(Command::Evict { node: NodeId(3), force: true, keep_tokens: true });
    assert!(meta.authenticate(token("recovered")).is_ok() && meta.map.node(NodeId(3)).is_some());
    meta.apply(evict(3));
    assert_eq!(meta.authenticate(token("recovered")), Err(HandshakeStatus::BadToken));
    let reply = meta.send(None, replace_trust(1, "new"));
    assert!(matches!(&reply, AdminReply::Unavailable(why) if why.contains("does not know")), "{reply:?}");
    let mut encoded = Vec::new();
    meta.map.encode(&mut encoded);
    assert_eq!(ClusterMap::decode(encoded.into()).as_ref(), Ok(&*meta.map));
}

//! Tests of the order in which the controller takes the requests of different tokens.

use crate::meta::model::profile;
use ringkv_core::meta::{self, Controller};
use ringkv_wire::access::{Token, TokenHash};
use ringkv_wire::ids::{ClusterId, Now, StoreId};
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command, InitOptions};

const ADMIN: u8 = 1;
const HOG: u8 = 2;
const VICTIM: u8 = 3;

fn hash(sender: u8) -> TokenHash {
    Token::generate([sender; 32]).hash()
}

fn drop_keyspace(name: &str) -> Command {
    Command::DropKeyspace { name: name.into(), id: None }
}

struct Meta {
    controller: Controller,
    now: Now,
    last_id: u64,
}

impl Meta {
    fn new() -> Meta {
        let options = InitOptions { admin_token: Some(hash(ADMIN)), shards: Some(1), ..InitOptions::default() };
        let map = meta::found(ClusterId([7; 16]), &[profile(1, 1)], &options).expect("valid options");
        let mut meta =
            Meta { controller: Controller::new(map.into(), 1, Now::default()), now: Now::default(), last_id: 0 };
        for (sender, grants) in [(HOG, &["admin:own", "monitor"][..]), (VICTIM, &["admin:default"])] {
            let grants = grants.iter().map(|grant| grant.parse().expect("a valid grant")).collect();
            let create = Command::CreateToken {
                name: format!("t{sender}"),
                hash: hash(sender),
                grants,
                ttl_ms: None,
                joins: None,
                origin: None,
            };
            assert_eq!(meta.polls_until_applied(ADMIN, create, None), Some(2));
        }
        meta
    }

    fn send(&mut self, sender: u8, request: AdminRequest) {
        self.controller.on_request(StoreId::new(1, 0), request, Some(hash(sender)));
    }

    fn new_request(&mut self, command: &Command) -> AdminRequest {
        self.last_id += 1;
        AdminRequest { id: self.last_id, command: command.clone(), ticket: None }
    }

    /// Sends `command`, while the hog keeps the queue full of `flood`. The hog is always the first to use its tickets.
    fn polls_until_applied(&mut self, sender: u8, command: Command, flood: Option<Command>) -> Option<usize> {
        let mut own = self.new_request(&command);
        for poll in 1..=100 {
            for flood in flood.iter().cycle().take(if poll == 1 { 1100 } else { 2 }) {
                let request = self.new_request(flood);
                self.send(HOG, request);
            }
            self.send(sender, own.clone());
            self.now.boot_ns += 25_000_000;
            let out = self.controller.poll(self.now, &|_| false);
            if let Some(map) = out.propose {
                let is_applied = map.requests.contains(&own.id);
                self.controller.on_committed(self.now, map.into());
                if is_applied {
                    return Some(poll);
                }
            }
            for (_, id, reply) in out.replies {
                match (reply, &flood) {
                    (AdminReply::Renew(ticket), _) if id == own.id => own.ticket = Some(ticket),
                    (AdminReply::Renew(ticket), Some(flood)) => {
                        self.send(HOG, AdminRequest { id, command: flood.clone(), ticket: Some(ticket) })
                    }
                    _ => {}
                }
            }
        }
        None
    }
}

#[test]
fn flood_of_admin_requests_delays_no_administrator_and_starves_no_other_token() {
    for flood in [Command::Plan(Vec::new()), drop_keyspace("own")] {
        let revocation = Command::RevokeToken { name: format!("t{HOG}"), force: false };
        assert_eq!(Meta::new().polls_until_applied(ADMIN, revocation, Some(flood.clone())), Some(2), "{flood:?}");
        let polls = Meta::new().polls_until_applied(VICTIM, drop_keyspace("default"), Some(flood.clone()));
        assert!(polls.is_some_and(|polls| polls <= 25), "{flood:?}: {polls:?}");
    }
}

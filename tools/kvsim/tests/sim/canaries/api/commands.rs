//! Flaws in the handling of commands, versions and TTLs.

use crate::canaries::table_editor;
use bytes::Bytes;
use kvsim::world::flaw::{Flaw, StoreContext};
use ringkv_wire::command::{Action, Command};
use ringkv_wire::entry::{OpKind, Operations};
use ringkv_wire::frame::{Kind, Message};
use ringkv_wire::msg::client::{WriteRequest, decode_write_reply, encode_write_reply};
use ringkv_wire::status::Status;

/// Gives all successful writes of a reply the version of the first one, as if a version named only the entry.
pub struct SharesVersions;

impl Flaw for SharesVersions {
    fn on_reply(&self, reply: &mut Message) {
        if reply.kind != Kind::WriteReply {
            return;
        }
        let mut body = Vec::new();
        for (header, mut results) in decode_write_reply(reply.body.clone()).expect("the store must send a valid reply")
        {
            let mut applied = results.iter_mut().filter(|result| result.status == Status::Ok);
            if let Some(first) = applied.next() {
                applied.for_each(|result| result.version = first.version);
            }
            encode_write_reply(&header, &results, &mut body);
        }
        reply.body = Bytes::from(body);
    }
}

/// Removes the conditions of the commands that the function selects. Commands without steps stay as they are.
pub struct StripsConditions(pub fn(&Command) -> bool);

/// Returns whether `command` renews the workload's lock.
pub fn is_renewal(command: &Command) -> bool {
    matches!(&command.steps[..], [step] if step.key == "{lock}" && step.action == Action::Touch)
}

impl Flaw for StripsConditions {
    fn on_request(&self, request: &mut Message) {
        if request.kind != Kind::Write {
            return;
        }
        let mut body = Vec::new();
        for write in WriteRequest::decode_all(request.body.clone()).expect("the client must send a valid write") {
            let mut ops = Operations::decode(write.body).expect("the client must send valid operations");
            for op in ops.ops.iter_mut().filter(|op| op.kind == OpKind::Command) {
                let command = Command::decode(&op.key, op.value.clone()).expect("the client must send a valid command");
                if !command.steps.is_empty() && self.0(&command) {
                    (op.key, op.value) = Command { conditions: Vec::new(), ..command }.encode();
                }
            }
            WriteRequest::encode(&write.header, &ops, &mut body);
        }
        request.body = Bytes::from(body);
    }
}

/// Removes the keys with a hash tag from the lookup structure of each block, in the tables of the store that restarts.
/// Digests still see the keys, so only the results of commands and reads can show the loss.
pub fn remove_keys(ctx: &StoreContext) {
    table_editor::edit(ctx, |item| {
        let is_removed = item.key.starts_with(b"{");
        *item.tag = item.tag.wrapping_add(u8::from(is_removed));
        is_removed
    });
}

/// Moves every expiry by 1 ms, in the tables of the store that restarts.
pub fn alter_expiries(ctx: &StoreContext) {
    table_editor::edit(ctx, |item| item.expiry.first_mut().map(|low_bits| *low_bits ^= 1).is_some());
}

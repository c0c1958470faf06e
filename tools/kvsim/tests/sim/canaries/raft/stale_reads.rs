//! Flaws that let a follower serve a state that is older than it claims.

use kvsim::world::flaw::Flaw;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::peer::{PeerBody, PeerMessage};

/// Answers each follower's request for a read index with the first index of the log.
pub struct ForgesReadIndex;

impl Flaw for ForgesReadIndex {
    fn on_send(&self, _to: StoreId, messages: &mut Vec<PeerMessage>) {
        for message in messages {
            if let PeerBody::ReadIndexReply { index, .. } = &mut message.body {
                *index = 1;
            }
        }
    }
}

//! Forwards the admin requests of clients to the meta leader, so that a client may ask any store.

use crate::host::Host;
use crate::store::Store;
use crate::store::net::ReplyTo;
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::ids::Now;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::meta::MetaMessage;

/// Maximum number of requests that await the meta leader's reply.
const FORWARDS_MAX: usize = 256;
/// Interval at which an unanswered request is sent again, ns.
const RESEND_NS: u64 = 500_000_000;
/// Time after which the client is told that the outcome is unknown, ns.
const TIMEOUT_NS: u64 = 4_000_000_000;

struct Forward {
    request: AdminRequest,
    reply_to: ReplyTo,
    /// Time of the next send, boot ns.
    send_ns: u64,
}

/// The requests that await the meta leader's reply.
#[derive(Default)]
pub(super) struct Forwards(Vec<Forward>);

impl Forwards {
    pub(super) fn resend_now(&mut self) {
        self.0.iter_mut().for_each(|forward| forward.send_ns = 0);
    }
}

impl<H: Host> Store<H> {
    pub(crate) fn on_admin_request(&mut self, reply_to: ReplyTo, body: &[u8]) {
        let request = match AdminRequest::decode(body) {
            Ok(request) => request,
            Err(error) => {
                let reason = format!("cannot decode the request: {error}; use the same ringkv release on both sides");
                return self.send_admin_reply(reply_to, &AdminReply::Refused(reason));
            }
        };
        if request.command == Command::Compact {
            let reply = self.on_compact_request(request.id);
            return self.send_admin_reply(reply_to, &reply);
        }
        if request.command == Command::Repair {
            self.pull_soon(self.timing.iteration_start(), None);
            return self.send_admin_reply(reply_to, &AdminReply::Done { epoch: self.map.epoch });
        }
        if let Some(reply) = self.answer_locally(&request) {
            return self.send_admin_reply(reply_to, &reply);
        }
        self.cluster.forwards.0.push(Forward { request, reply_to, send_ns: 0 });
        self.cluster.wake();
    }

    /// Answers a request that needs no meta leader. The founders of a cluster join before there is one.
    fn answer_locally(&self, request: &AdminRequest) -> Option<AdminReply> {
        let (map, me) = (&self.map, self.config.id);
        let done = AdminReply::Done { epoch: map.epoch };
        Some(match &request.command {
            Command::Init(_) if map.requests.contains(&request.id) => done,
            Command::Init(_) => AdminReply::Refused(format!(
                "node {} already belongs to cluster {}; to add a node, start it with --seeds on an empty directory",
                me.node, map.cluster
            )),
            Command::Join(profile) if map.nodes.iter().any(|node| node.incarnation == profile.incarnation) => done,
            _ if self.failed.is_some() => AdminReply::Unavailable(format!("store {me} has failed; ask another node")),
            _ if self.cluster.forwards.0.len() >= FORWARDS_MAX => {
                AdminReply::Unavailable(format!("store {me} has too many admin requests; retry later"))
            }
            _ => return None,
        })
    }

    /// Sends the requests that are due and times out the old ones. Returns the time of the next send, boot ns.
    pub(super) fn forward_tick(&mut self, now: Now) -> u64 {
        let mut forwards = std::mem::take(&mut self.cluster.forwards.0);
        for expired in forwards.extract_if(.., |forward| now.boot_ns >= forward.reply_to.received_ns + TIMEOUT_NS) {
            let reason = "the meta group has not answered; it needs a majority of its replicas, see `kvctl status`";
            self.send_admin_reply(expired.reply_to, &AdminReply::Unavailable(reason.into()));
        }
        for forward in forwards.iter_mut().filter(|forward| now.boot_ns >= forward.send_ns) {
            forward.send_ns = now.boot_ns + RESEND_NS;
            if let Some(leader) = self.cluster.reporter.leader() {
                self.send_meta(leader, MetaMessage::Request(forward.request.clone()));
            }
        }
        self.cluster.forwards.0 = forwards;
        self.cluster.forwards.0.iter().map(|forward| forward.send_ns).min().unwrap_or(u64::MAX)
    }

    pub(super) fn on_admin_reply(&mut self, id: u64, reply: &AdminReply) {
        let answered: Vec<_> = self.cluster.forwards.0.extract_if(.., |forward| forward.request.id == id).collect();
        answered.into_iter().for_each(|forward| self.send_admin_reply(forward.reply_to, reply));
    }

    fn send_admin_reply(&mut self, reply_to: ReplyTo, reply: &AdminReply) {
        let mut body = Vec::new();
        reply.encode(&mut body);
        if let Some(out) = self.net.conns.reply_buffer(reply_to.conn) {
            frame::encode(Kind::AdminReply, reply_to.id, &body, out);
        }
    }
}

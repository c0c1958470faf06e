//! Forwards the admin requests of clients to the meta leader, so that a client may ask any store.
//!
//! In a secured cluster, the store that receives a command also writes the audit log: one line before it passes the
//! command on, so that a crash cannot hide it, and one with the outcome.

use crate::store::handlers::ClusterHandler;
use crate::store::net::ReplyTo;
use ringkv_core::access::Principal;
use ringkv_core::commit_time::Timeout;
use ringkv_core::meta::report_interval_ns;
use ringkv_core::restart_lease::Grant;
use ringkv_core::share::Shares;
use ringkv_wire::ids::Now;
use ringkv_wire::msg::admin::{AdminReply, AdminRequest, Command};
use ringkv_wire::msg::meta::MetaMessage;

/// The limit on the size of the requests that await the meta leader's reply. The tenants share it.
const FORWARDS_BYTES_MAX: usize = 256 << 10;
/// The least size with which a request counts, so that at most 256 fit.
const FORWARD_BYTES_MIN: usize = 1 << 10;
/// Interval at which an unanswered request is sent again, ns.
const RESEND_NS: u64 = 500_000_000;
/// Time after which the client is told that the outcome is unknown, ns. One report interval is added, because
/// roll calls and epochs take longer in a large cluster.
const TIMEOUT_NS: u64 = 3_000_000_000;
/// The same while the link to the meta leader does not work. The client then asks another node.
const UNLINKED_TIMEOUT: Timeout = Timeout { min_ms: 500, commits: 3 };

/// A command for the receiving store itself.
pub(crate) enum StoreCommand {
    /// Compact all trees. The sender repeats the request's `id` to learn the progress.
    Compact { id: u64 },
    /// Compare the replicas, likewise.
    Verify { id: u64 },
    /// Let all eventual replicas pull from their owners.
    Repair,
}

struct Forward {
    request: AdminRequest,
    sender: Principal,
    reply_to: ReplyTo,
    bytes: usize,
    /// Time of the next send, boot ns.
    send_ns: u64,
}

/// The requests that await the meta leader's reply.
#[derive(Default)]
pub(super) struct Forwards {
    waiting: Vec<Forward>,
    /// The ID of the last request to compact or verify. Its sender repeats it to learn the progress.
    repeated_id: Option<u64>,
}

impl Forwards {
    pub(super) fn resend_now(&mut self) {
        self.waiting.iter_mut().for_each(|forward| forward.send_ns = 0);
    }
}

/// Returns whether the audit log records a request. Tools ask for plans in a loop, and a plan reveals no secret. An
/// attempt that only fetches a ticket changes nothing.
fn is_audited(sender: &Principal, AdminRequest { command, ticket, .. }: &AdminRequest) -> bool {
    *sender != Principal::Anyone
        && (ticket.is_some() || !command.needs_ticket())
        && !matches!(command, Command::Plan(_) | Command::PlanRecovery { .. })
}

/// Returns the half of a request's ID that the log shows. With the whole ID, a reader could pose as a retry.
fn logged_id(request: &AdminRequest) -> u64 {
    request.id >> 32
}

/// Returns whether `reply` may go to the sender of `command`. Clients choose the IDs, so two senders may share one.
fn may_receive(command: &Command, reply: &AdminReply) -> bool {
    !matches!(reply, AdminReply::Tokens(_)) || *command == Command::ListTokens
}

impl ClusterHandler<'_> {
    /// Answers or forwards a request. Returns a command for this store instead, which the caller runs and answers.
    pub(crate) fn on_admin_request(&mut self, reply_to: ReplyTo, body: &[u8]) -> Option<StoreCommand> {
        let mut request = match AdminRequest::decode(body) {
            Ok(request) => request,
            Err(error) => {
                let reason = format!("cannot decode the request: {error}; use the same ringkv release on both sides");
                self.replies().send_admin_reply(reply_to, &AdminReply::Refused(reason));
                return None;
            }
        };
        let sender = self.net.conns.principal(reply_to.conn)?.clone();
        if let Command::CreateToken { origin, .. } = &mut request.command {
            *origin = sender.origin();
        }
        if matches!(request.command, Command::Compact | Command::Verify) {
            if self.cluster.forwards.repeated_id.replace(request.id) != Some(request.id) {
                self.audit_request(&sender, reply_to, &request);
            }
            let AdminRequest { id, command, .. } = request;
            return Some(if command == Command::Compact {
                StoreCommand::Compact { id }
            } else {
                StoreCommand::Verify { id }
            });
        }
        if request.command == Command::Repair {
            self.audit_request(&sender, reply_to, &request);
            return Some(StoreCommand::Repair);
        }
        if let Command::AcceptClock { step_ms } = request.command {
            self.audit_request(&sender, reply_to, &request);
            let reply = match self.env.clock.borrow_mut().accept(step_ms) {
                true => AdminReply::Done { epoch: self.env.map.epoch },
                false => AdminReply::Refused("the system clock has changed again; check it, and retry".into()),
            };
            self.replies().send_admin_reply(reply_to, &reply);
            return None;
        }
        if let Command::LeaseRestart { holder, ttl_ms } = request.command {
            let grant = self.cluster.restart_lease.request(holder, ttl_ms, reply_to.received_ns);
            if grant == Grant::New {
                self.audit_request(&sender, reply_to, &request);
            }
            let reply = match grant {
                Grant::New | Grant::Renewed => AdminReply::Done { epoch: self.env.map.epoch },
                Grant::Refused => AdminReply::Refused("another rolling restart is running; wait for its end".into()),
            };
            self.replies().send_admin_reply(reply_to, &reply);
            return None;
        }
        if let Some(reply) = self.answer_locally(reply_to, &request) {
            self.replies().send_admin_reply(reply_to, &reply);
            return None;
        }
        self.audit_request(&sender, reply_to, &request);
        let bytes = body.len().max(FORWARD_BYTES_MIN);
        self.cluster.forwards.waiting.push(Forward { request, sender, reply_to, bytes, send_ns: 0 });
        self.cluster.wake();
        None
    }

    fn audit_request(&self, sender: &Principal, reply_to: ReplyTo, request: &AdminRequest) {
        if !is_audited(sender, request) {
            return;
        }
        let command = match &request.command {
            // The trust state contains private keys.
            Command::ReplaceTrust { .. } => "\"replace_trust\"".to_owned(),
            command => serde_json::to_string(command).unwrap_or_default(),
        };
        let from = self.env.remote_name(reply_to.conn);
        let id = logged_id(request);
        tracing::info!(target: "audit", "audit: {sender} at {from} sends request {id:08x}: {command}");
    }

    /// Passes the outcome of a forwarded request to its sender and to the audit log.
    fn finish_forward(&mut self, Forward { request, sender, reply_to, .. }: Forward, reply: &AdminReply) {
        if is_audited(&sender, &request) {
            let outcome = match reply {
                AdminReply::Done { epoch } => format!("is applied in map epoch {epoch}"),
                AdminReply::Refused(reason) => format!("is refused: {reason}"),
                AdminReply::Unavailable(reason) => format!("has an unknown outcome: {reason}"),
                AdminReply::Renew(_) => "is outdated, and must be sent again".to_owned(),
                _ => "is answered".to_owned(),
            };
            tracing::info!(target: "audit", "audit: request {:08x} of {sender} {outcome}", logged_id(&request));
        }
        self.replies().send_admin_reply(reply_to, reply);
    }

    /// Answers a request that needs no meta leader. The founders of a cluster join before there is one.
    fn answer_locally(&self, reply_to: ReplyTo, request: &AdminRequest) -> Option<AdminReply> {
        let map = &self.env.map;
        let me = self.env.config.id;
        let done = AdminReply::Done { epoch: map.epoch };
        let waiting = Shares::from_iter(self.cluster.forwards.waiting.iter().map(|it| (it.reply_to.tenant, it.bytes)));
        Some(match &request.command {
            Command::Init(_) if map.requests.contains(&request.id) => done,
            Command::Init(_) => AdminReply::Refused(format!(
                "node {} already belongs to cluster {}; to add a node, start it with --seeds on an empty directory",
                me.node, map.cluster
            )),
            Command::Join(profile) if map.nodes.iter().any(|node| node.incarnation == profile.incarnation) => done,
            _ if self.env.failed.is_some() => {
                AdminReply::Unavailable(format!("store {me} has failed; ask another node"))
            }
            _ if !waiting.admits_command(reply_to.tenant, FORWARDS_BYTES_MAX) => {
                AdminReply::Unavailable(format!("store {me} has too many admin requests; retry later"))
            }
            _ => return None,
        })
    }

    /// Sends the requests that are due and times out the old ones. Returns the time of the next send, boot ns.
    pub(super) fn forward_tick(&mut self, now: Now) -> u64 {
        if self.cluster.forwards.waiting.is_empty() {
            return u64::MAX;
        }
        let linked_ns = TIMEOUT_NS + report_interval_ns(&self.env.map);
        let mut forwards = std::mem::take(&mut self.cluster.forwards.waiting);
        let leader = self.cluster.reporter.unreachable_leader().or(self.cluster.reporter.leader());
        let unlinked = leader.filter(|&leader| !self.net.links.health(leader).is_usable());
        let timeout_ns = unlinked.map_or(linked_ns, |_| UNLINKED_TIMEOUT.ns(self.env.commit_time).min(linked_ns));
        for expired in forwards.extract_if(.., |forward| now.boot_ns >= forward.reply_to.received_ns + timeout_ns) {
            let link =
                unlinked.map(|leader| format!(", and this node has no working link to its last leader {leader}"));
            let reason = format!(
                "the meta group has not answered{}; it needs a majority of its replicas, see `kvctl status`",
                link.unwrap_or_default()
            );
            self.finish_forward(expired, &AdminReply::Unavailable(reason));
        }
        for forward in forwards.iter_mut().filter(|forward| now.boot_ns >= forward.send_ns) {
            forward.send_ns = now.boot_ns + RESEND_NS;
            if let Some(leader) = self.cluster.reporter.leader() {
                let token = forward.sender.token().map(|token| token.hash);
                self.send_meta(leader, MetaMessage::Request(forward.request.clone(), token));
            }
        }
        self.cluster.forwards.waiting = forwards;
        self.cluster.forwards.waiting.iter().map(|forward| forward.send_ns).min().unwrap_or(u64::MAX)
    }

    pub(super) fn on_admin_reply(&mut self, id: u64, reply: &AdminReply) {
        let is_answered = |it: &mut Forward| it.request.id == id && may_receive(&it.request.command, reply);
        let answered: Vec<_> = self.cluster.forwards.waiting.extract_if(.., is_answered).collect();
        answered.into_iter().for_each(|forward| self.finish_forward(forward, reply));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_replies_go_only_to_the_command_that_may_read_them() {
        let tokens = AdminReply::Tokens(Vec::new());
        assert!(may_receive(&Command::ListTokens, &tokens) && !may_receive(&Command::Plan(Vec::new()), &tokens));
    }
}

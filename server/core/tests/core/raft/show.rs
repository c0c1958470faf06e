//! Formats effects as lines of golden output.

use ringkv_core::effects::{Effects, Outgoing, Persist, Rejection};
use ringkv_core::raft::{Raft, Role};
use ringkv_wire::entry::{Entry, EntryKind};
use ringkv_wire::ids::MemberId;
use ringkv_wire::msg::peer::PeerBody;

pub fn node(member: MemberId) -> u32 {
    member.store.node.0
}

pub fn optional_node(member: Option<MemberId>) -> String {
    member.map_or("-".into(), |member| node(member).to_string())
}

pub fn entry(entry: &Entry) -> String {
    let payload = match entry.kind {
        EntryKind::Empty => "empty".into(),
        EntryKind::Operations if entry.body.len() > 20 => format!("{} bytes", entry.body.len()),
        EntryKind::Operations => String::from_utf8_lossy(&entry.body).into_owned(),
        EntryKind::Configuration => "config".into(),
        EntryKind::AdvanceTime => "advance-time".into(),
        EntryKind::Map => "map".into(),
        EntryKind::Expire => "expire".into(),
        EntryKind::Transactions => "transactions".into(),
        EntryKind::Sweep => "sweep".into(),
        EntryKind::Cut => "cut".into(),
        EntryKind::Verify => "verify".into(),
        EntryKind::Watch => "watch".into(),
        EntryKind::Objects => "objects".into(),
        EntryKind::Split => "split".into(),
    };
    format!("{}@{} {payload}", entry.index, entry.term)
}

fn entries(list: &[Entry]) -> String {
    match list {
        [] => "[]".into(),
        [one] => format!("[{}]", entry(one)),
        [first, .., last] => format!("[{} .. {}]", entry(first), entry(last)),
    }
}

pub fn message(from: MemberId, to: MemberId, out: &Outgoing) -> String {
    let granted = |yes: &bool| if *yes { "granted" } else { "rejected" };
    let flag = |transfer: &bool| if *transfer { " transfer" } else { "" };
    let body = match &out.body {
        PeerBody::PreVote { last_index, last_term, transfer } => {
            format!("pre-vote? last {last_index}@{last_term}{}", flag(transfer))
        }
        PeerBody::PreVoteReply { granted: yes } => format!("pre-vote {}", granted(yes)),
        PeerBody::Vote { last_index, last_term, transfer } => {
            format!("vote? last {last_index}@{last_term}{}", flag(transfer))
        }
        PeerBody::VoteReply { granted: yes } => format!("vote {}", granted(yes)),
        PeerBody::Append { round, prev_index, prev_term, commit, entries: list } => {
            format!("append r{round} after {prev_index}@{prev_term} {} commit {commit}", entries(list))
        }
        PeerBody::AppendReply { round, accepted: true, index, .. } => format!("append r{round} accepted to {index}"),
        PeerBody::AppendReply { round, index, term, .. } => format!("append r{round} rejected, try {index}@{term}"),
        PeerBody::Heartbeat { round, commit } => format!("heartbeat r{round} commit {commit}"),
        PeerBody::HeartbeatReply { round, follows, .. } => {
            format!("heartbeat r{round} {}", if *follows { "follows" } else { "does not follow" })
        }
        PeerBody::TimeoutNow => "timeout now".into(),
        PeerBody::ReadIndex { .. } | PeerBody::ReadIndexReply { .. } => unreachable!("the store sends these"),
    };
    format!("{}->{} t{} {body}", node(from), node(to), out.term)
}

fn rejection(reason: &Rejection) -> String {
    match reason {
        Rejection::NotLeader { hint } => format!("not leader, try {}", optional_node(*hint)),
        Rejection::Busy => "busy".into(),
    }
}

/// Formats all effects of a step except its messages.
pub fn events(me: MemberId, out: &Effects, lines: &mut Vec<String>) {
    let me = node(me);
    for record in &out.persist {
        lines.push(match record {
            Persist::Entry(e) => format!("{me} persist {}", entry(e)),
            Persist::HardState { term, vote } => format!("{me} persist term {term} vote {}", optional_node(*vote)),
        });
    }
    client_results(me, out, lines);
}

/// Formats applied entries, read and proposal results, and fetch and snapshot requests.
pub fn client_results(me: u32, out: &Effects, lines: &mut Vec<String>) {
    for committed in &out.apply {
        let token = if committed.token == 0 { String::new() } else { format!(" (token {})", committed.token) };
        lines.push(format!("{me} apply {}{token}", entry(&committed.entry)));
    }
    for read in &out.reads {
        lines.push(match &read.index {
            Ok(at) => {
                let by = if at.lease { "lease" } else { "round" };
                format!("{me} read {} granted at {} by {by}", read.token, at.index)
            }
            Err(reason) => format!("{me} read {} rejected: {}", read.token, rejection(reason)),
        });
    }
    for token in &out.dropped {
        lines.push(format!("{me} dropped token {token}: outcome unknown"));
    }
    for (token, reason) in &out.rejected {
        lines.push(format!("{me} rejected token {token}: {}", rejection(reason)));
    }
    for fetch in &out.fetch {
        lines.push(format!("{me} fetch for {} from {}", node(fetch.to), fetch.from));
    }
    for to in &out.snapshot {
        lines.push(format!("{me} snapshot for {}", node(*to)));
    }
}

pub fn role(raft: &Raft) -> String {
    let name = match raft.role() {
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
    };
    format!("{name} t{} of {}", raft.term(), optional_node(raft.leader()))
}

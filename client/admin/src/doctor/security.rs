//! The checks of a secured cluster: coming expiries, unusable files, and what an eviction has left.

use ringkv_wire::access::TokenInfo;
use ringkv_wire::store_status::host::{Certificates, Expiries};

use super::Subject;
use super::finding::Severity::{Error, Note, Warning};
use super::finding::{Check, Findings, Reporter};
use crate::text::time_text;
use crate::{ClusterMap, NodeId};

/// The time before the end of a certificate from which an outage is imminent.
const ERROR_S: u64 = 3600;

/// `tokens` are those that the caller may see.
pub fn check(map: &ClusterMap, subjects: &[Subject], tokens: &[TokenInfo], findings: &mut Findings) {
    for node in map.nodes.iter().filter(|node| node.key.is_none() && !map.is_expelled(node.id)) {
        let problem = "A node has not reported its key, so a former member can pose as it.";
        findings.of(Check::Trust).add(Warning, problem, "Start the node, or evict it.").on(node.id, "it has no key");
    }
    for Subject { node, facts, .. } in subjects {
        let Some((node, own)) = node.zip(facts.node.as_ref().and_then(|it| it.certificates.as_ref())) else { continue };
        let lasting = tokens.iter().filter(|token| !token.only_joins() && !token.has_expired(facts.clock.wall_ms));
        let lasting = Vec::from_iter(lasting);
        expiry(node, own, &lasting, facts.clock.wall_ms / 1000, findings.of(Check::Expiry));
        trust(node, own, &lasting, findings.of(Check::Trust));
    }
}

fn expiry(node: NodeId, own: &Certificates, tokens: &[&TokenInfo], now_s: u64, mut out: Reporter<'_>) {
    let Expiries { certificate_s, authority_s, token_s } = own.expiries;
    let is_near = |expiry_s: u64| expiry_s.saturating_sub(now_s) < Expiries::WARNING_S;
    if is_near(certificate_s) {
        let problem = "The node's certificate or an intermediate one expires soon, and then no client can connect.";
        let severity = if certificate_s.saturating_sub(now_s) < ERROR_S { Error } else { Warning };
        out.add(severity, problem, "Renew it in tls.crt.").on(node, describe(&own.expiring, certificate_s));
    }
    if is_near(authority_s) {
        let problem = "The certificate of a CA expires soon, and then HTTP clients refuse the nodes.";
        let remedy = "Renew it in ca.crt. For the cluster's own CA, run `kvctl tls rotate`.";
        out.add(Warning, problem, remedy).on(node, describe("it", authority_s));
    }
    let mut known =
        Vec::from_iter(tokens.iter().filter_map(|it| Some((format!("token {}", it.name), it.expires_ms? / 1000))));
    let hidden = token_s.filter(|first_s| known.iter().all(|(_, expiry_s)| expiry_s != first_s));
    known.extend(hidden.map(|first_s| ("a token".to_owned(), first_s)));
    for (name, expiry_s) in known.iter().filter(|(_, expiry_s)| is_near(*expiry_s)) {
        let problem = "A token expires soon, and then its holder is refused.";
        let remedy = "Create another with `kvctl token create`, deliver it, and revoke the old one.";
        out.add(Warning, problem, remedy).on("cluster", describe(name, *expiry_s));
    }
}

fn describe(what: &str, expiry_s: u64) -> String {
    format!("{what} expires at {}", time_text(expiry_s.saturating_mul(1000)))
}

fn trust(node: NodeId, own: &Certificates, tokens: &[&TokenInfo], mut out: Reporter<'_>) {
    if let Some(refusal) = &own.refusal {
        let problem = "The node does not use the files in its --tls-dir, and may not work after a restart.";
        out.add(Warning, problem, "Correct the files, or do what the node asks for.").on(node, refusal);
    }
    if own.is_exposed {
        let problem =
            "An evicted node has a certificate from a CA that is still in use, and can pose as a node to clients.";
        out.add(Warning, problem, "Change the CA in ca.crt, and repin all credentials.").on(node, "it trusts that CA");
    }
    // The cluster cannot know of a file that its owner has repinned.
    for token in tokens.iter().filter(|token| token.pinned_revision < own.exposed_before) {
        let problem = "A credential may still trust a CA whose key an evicted node has.";
        let remedy = "Run `kvctl tls repin` on it as an administrator, and deliver it.";
        out.add(Note, problem, remedy).on("cluster", format!("token {}", token.name));
    }
}

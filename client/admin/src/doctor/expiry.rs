//! The check for certificates and tokens that expire soon, by the nodes' clocks.

use std::time::Duration;

use ringkv_wire::access::TokenInfo;
use ringkv_wire::store_status::host::Expiries;

use super::Subject;
use super::finding::{Reporter, Severity};

/// The time before the end of a certificate from which an outage is imminent.
const ERROR_S: u64 = 3600;

/// `tokens` are those that the caller may see.
pub fn check(subjects: &[Subject], tokens: &[TokenInfo], mut out: Reporter<'_>) {
    for Subject { node, facts, .. } in subjects {
        let Some((node, expiries)) = node.zip(facts.node.as_ref().and_then(|node| node.expiries)) else { continue };
        let now_s = facts.clock.wall_ms / 1000;
        let left_s =
            |expiry_s: u64| Some(expiry_s.saturating_sub(now_s)).filter(|&left_s| left_s < Expiries::WARNING_S);
        if let Some(left_s) = left_s(expiries.certificate_s) {
            let problem = "The node's certificate or an intermediate one expires soon, and then no client can connect.";
            let severity = if left_s < ERROR_S { Severity::Error } else { Severity::Warning };
            out.add(severity, problem, "Replace tls.crt in the node's --tls-dir.").on(node, describe("it", left_s));
        }
        if let Some(left_s) = left_s(expiries.authority_s) {
            let problem = "The certificate of a CA expires soon, and then HTTP clients refuse the nodes.";
            let remedy = "Renew it in ca.crt. For the cluster's own CA, run `kvctl tls rotate`.";
            out.add(Severity::Warning, problem, remedy).on(node, describe("it", left_s));
        }
        let lasting = tokens.iter().filter(|token| !token.only_joins() && !token.has_expired(facts.clock.wall_ms));
        let mut known =
            Vec::from_iter(lasting.filter_map(|it| Some((format!("token {}", it.name), it.expires_ms? / 1000))));
        let hidden = expiries.token_s.filter(|first_s| known.iter().all(|(_, expiry_s)| expiry_s != first_s));
        known.extend(hidden.map(|first_s| ("a token".to_owned(), first_s)));
        for (name, left_s) in known.iter().filter_map(|(name, expiry_s)| Some((name, left_s(*expiry_s)?))) {
            let problem = "A token expires soon, and then its holder is refused.";
            let remedy = "Create another with `kvctl token create`, deliver it, and revoke the old one.";
            out.add(Severity::Warning, problem, remedy).on("cluster", describe(name, left_s));
        }
    }
}

/// The time is rounded up to hours, so that nodes whose clocks differ slightly report the same text.
fn describe(what: &str, left_s: u64) -> String {
    format!("{what} expires within {}", humantime::format_duration(Duration::from_secs((left_s / 3600 + 1) * 3600)))
}

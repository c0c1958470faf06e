//! Decides whether a running node may change to the operator's new files, or whether that could lock out a client.

use super::{NAMED_TOKENS_MAX, State};
use ringkv_net::tls::Pin;
use ringkv_pki::{Error, Loaded, is_valid};
use ringkv_wire::access::{Security, TokenInfo};

/// The time before the end of its certificate from which a node takes one of another CA in any case, because the
/// expiry would lock out all clients. It allows for their clocks.
const EXPIRY_MARGIN_S: u64 = 600;
/// The revision of the return of a CA that is still absent.
const NOT_RETURNED: u64 = u64::MAX;

impl State {
    /// Records which of the `earlier` CAs are no longer `present`, and which dropped ones have returned.
    pub(super) fn follow_authorities(&mut self, earlier: impl Iterator<Item = Pin>, present: &[Pin]) {
        let dropped = earlier.filter(|pin| !present.contains(pin));
        self.dropped_authorities.extend(dropped.map(|pin| (pin, NOT_RETURNED)));
        for (_, revision) in self.dropped_authorities.iter_mut().filter(|(pin, _)| present.contains(pin)) {
            *revision = self.security.trust.revision.min(*revision);
        }
    }

    /// Returns whether a token's record may count for `authority`, although it is from a time without that CA.
    fn has_outdated_records(&self, authority: &Pin) -> bool {
        let returned = self.dropped_authorities.get(authority);
        returned.zip(self.trust.pinned_from(*authority)).is_some_and(|(&returned, from)| from <= returned)
    }

    /// Returns whether `security` has yet to learn that a CA has returned. The cluster remembers that across restarts.
    pub(super) fn has_unrecorded_return(&self, security: &Security) -> bool {
        let is_adopted = security.trust.revision == self.security.trust.revision;
        is_adopted && self.loaded.identity.pins.iter().any(|pin| self.has_outdated_records(pin))
    }

    /// Fails if a credential that works now may not accept the certificate in `next`. The error has the remedies.
    pub(super) fn check_lockout(&self, next: &Loaded, now_s: u64) -> Result<(), Error> {
        let expires_soon = now_s + EXPIRY_MARGIN_S > self.loaded.node_expiry_s;
        if !expires_soon && self.loaded.is_locked_out_by(next, now_s) {
            return Err(Error(
                "the new files replace all CAs at once, which would lock out every client and node; first append the \
                 new CA to ca.crt and repin the credentials, or restart the node to confirm the change"
                    .into(),
            ));
        }
        if self.loaded.shares_anchors_with(next, now_s) {
            return Ok(());
        }
        let anchors = self.recorded_anchors(next, now_s);
        let names = self.tokens_at_risk(&anchors, now_s);
        if names.is_empty() {
            return Ok(());
        }
        let mut list = names[..names.len().min(NAMED_TOKENS_MAX)].join(", ");
        if names.len() > NAMED_TOKENS_MAX {
            list += &format!(" and {} more", names.len() - NAMED_TOKENS_MAX);
        }
        let risk = format!("the new certificate is from a CA that the credentials of the tokens {list} may not pin");
        if expires_soon {
            tracing::warn!("{risk}, but the earlier one expires; run `kvctl tls repin --ca` on them");
            return Ok(());
        }
        if anchors.is_empty() {
            return Err(Error(format!(
                "{risk}, because tls.crt lacks the root that it had; correct the files, or run \
                 `kvctl tls repin FILE.. --ca ca.crt` and then restart the node"
            )));
        }
        Err(Error(format!(
            "{risk}; run `kvctl tls repin FILE.. --ca ca.crt` as an administrator, revoke them, or confirm the change \
             with `kvctl tls confirm` or a restart"
        )))
    }

    /// Returns the CAs of `next` for which the record of a token tells whether its credential pins them.
    fn recorded_anchors(&self, next: &Loaded, now_s: u64) -> Vec<Pin> {
        // A new credential pins the root of the chain instead of an intermediate CA in ca.crt.
        let current = self.loaded.anchors(now_s);
        let mut roots = current.iter().filter(|pin| !self.loaded.identity.pins.contains(pin));
        let loses_root = roots.any(|&pin| !is_valid(&next.identity.key.cert, &[pin], now_s));
        let is_unknown = |pin: &Pin| loses_root && current.contains(pin);
        next.anchors(now_s).into_iter().filter(|pin| !is_unknown(pin)).collect()
    }

    /// Returns the sorted names of the tokens in use whose credentials are not known to pin one of `anchors`.
    fn tokens_at_risk(&self, anchors: &[Pin], now_s: u64) -> Vec<&str> {
        let recorded = anchors.iter().filter(|pin| !self.has_outdated_records(pin));
        let pinned_from = recorded.filter_map(|&pin| self.trust.pinned_from(pin)).min().unwrap_or(u64::MAX);
        // The token of a CA has no credential.
        let is_in_use = |token: &&TokenInfo| {
            let is_used_up = token.only_joins() && token.joins_left == Some(0);
            !is_used_up && !token.has_expired(now_s * 1000) && self.trust.pinned_from(token.hash.0).is_none()
        };
        let at_risk = self.security.tokens.iter().filter(is_in_use).filter(|it| it.pinned_revision < pinned_from);
        let mut names = Vec::from_iter(at_risk.map(|token| token.name.as_str()));
        names.sort_unstable();
        names
    }
}

#[cfg(test)]
mod tests {
    use super::EXPIRY_MARGIN_S;
    use crate::config::Flags;
    use crate::tls::{Tls, now};
    use ringkv_pki::{Trust, now_s};
    use ringkv_wire::access::{Security, TokenHash};
    use ringkv_wire::msg::admin::Command;
    use ringkv_wire::ring::topology::ClusterMap;
    use std::fs;

    /// A member whose certificate is from the first of two CAs. Its cluster has the token `admin`.
    struct Node {
        dir: tempfile::TempDir,
        authorities: [Trust; 2],
        tls: Tls,
        security: Security,
    }

    impl Node {
        fn start() -> Node {
            let dir = tempfile::tempdir().unwrap();
            let authorities = [(); 2].map(|()| Trust::with_authority(now_s()));
            let authorities = authorities.map(Result::unwrap);
            let mut security = Security::founding(TokenHash([1; 32]));
            authorities[0].issue(&[], now_s(), 3600).unwrap().write(dir.path()).unwrap();
            let tls = crate::tls::tests::tls(Flags { tls_dir: Some(dir.path().into()), ..Flags::default() });
            Trust::without_authority().found(&mut security, Some(&tls.bundle()));
            let node = Node { dir, authorities, tls, security };
            node.adopt();
            node
        }

        fn adopt(&self) {
            let map = ClusterMap::from_members(Default::default(), &[], &[], &[]);
            self.tls.adopt(&ClusterMap { security: Some(self.security.clone().into()), ..map }).unwrap();
        }

        /// Writes a certificate of `issuer` and the `trusted` CAs, and lets the node and its cluster follow.
        fn write(&mut self, issuer: usize, trusted: &[usize]) {
            let dir = self.dir.path();
            let mut text = String::new();
            for &at in trusted.iter().chain([&issuer]) {
                self.authorities[at].issue(&[], now_s(), 7200).unwrap().write(dir).unwrap();
                text += &fs::read_to_string(dir.join("ca.crt")).unwrap();
            }
            fs::write(dir.join("ca.crt"), text).unwrap();
            let _may_refuse = self.tls.refresh(now());
            let has_returned_ca = self.tls.state().has_unrecorded_return(&self.security);
            let command =
                Trust::next_command(&self.security, &self.tls.bundle(), None, has_returned_ca, now_s()).unwrap();
            if let Some(Command::ReplaceTrust { trust, .. }) = command {
                self.security.trust = trust;
                self.security.trust.revision += 1;
                self.adopt();
            }
        }

        fn restart_if(&mut self, restarts: bool) {
            if restarts {
                self.tls = crate::tls::tests::tls(Flags { tls_dir: Some(self.dir.path().into()), ..Flags::default() });
                self.adopt();
            }
        }

        fn record_repin(&mut self) {
            let revision = self.security.trust.revision;
            self.security.tokens.iter_mut().for_each(|token| token.pinned_revision = revision);
            self.adopt();
        }

        fn waits_at(&self, now_s: u64) -> bool {
            self.tls.refresh([now_s; 2]).is_err_and(|error| error.0.contains("the tokens admin may not pin"))
        }
    }

    #[test]
    fn certificate_of_another_ca_waits_only_until_shortly_before_the_expiry() {
        let mut node = Node::start();
        node.write(1, &[0]);
        let last_s = node.tls.report().expiries.certificate_s - EXPIRY_MARGIN_S;
        assert!(node.waits_at(last_s));
        assert_eq!(node.tls.refresh([last_s + 1; 2]), Ok(true));
    }

    #[test]
    fn replacement_of_all_cas_waits_only_until_shortly_before_the_expiry() {
        let mut node = Node::start();
        node.write(1, &[]);
        let last_s = node.tls.report().expiries.certificate_s - EXPIRY_MARGIN_S;
        assert!(node.tls.refresh([last_s; 2]).is_err_and(|error| error.0.contains("all CAs at once")));
        assert_eq!(node.tls.refresh([last_s + 1; 2]), Ok(true));
    }

    #[test]
    fn repinning_does_not_count_for_a_ca_that_was_absent_meanwhile() {
        for restarts in [[true, false], [false, true], [false, false]] {
            let mut node = Node::start();
            node.write(0, &[1]);
            node.write(0, &[]);
            node.record_repin();
            node.restart_if(restarts[0]);
            node.write(0, &[1]);
            node.restart_if(restarts[1]);
            node.write(1, &[0]);
            assert!(node.waits_at(now_s()), "{restarts:?}");
            node.record_repin();
            assert!(node.tls.refresh(now()).is_ok(), "{restarts:?}");
        }
    }
}

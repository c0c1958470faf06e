//! Console requests to strong keyspaces.

use std::time::Duration;

use anyhow::ensure;
use ringkv_wire::ids::StoreId;
use ringkv_wire::msg::client::ReadBasis;
use ringkv_wire::store_status::ShardStatus;
use tokio::time::timeout;

use super::direct::{Call, Reply};
use super::{Console, Kind, Op, Source, State};
use crate::monitor::dashboard::Text;

/// The time limit for the leader's report after a write.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

impl Console<'_> {
    /// Fails only if the request is invalid.
    pub(super) async fn run_strong(&mut self) -> anyhow::Result<()> {
        let request = self.request;
        let is_plain = request.r.is_none() && request.w.is_none() && request.context().is_none();
        ensure!(is_plain, "R, W and contexts apply only to eventual keyspaces, and this one is strong");
        let call = match request.op {
            Op::Get => Call::Read(request.level()?),
            Op::Put => Call::Write(Some(request.value())),
            Op::Delete => Call::Write(None),
        };
        self.locate();
        match self.route(&call).await {
            Some((store, reply)) if call.is_write() => self.explain_write(store, &reply).await,
            Some((store, reply)) => self.explain_read(store, &reply),
            None => {}
        }
        Ok(())
    }

    fn explain_read(&mut self, store: StoreId, reply: &Reply) {
        let node = store.node;
        let index = reply.header.index;
        let (kind, how) = match reply.header.basis {
            ReadBasis::Lease => {
                (Kind::Leader, "leads the shard and holds its lease, so it asks no other replica".into())
            }
            ReadBasis::ReadIndex => (Kind::Leader, "leads the shard, as a majority has confirmed for this read".into()),
            ReadBasis::Proof { staleness_us } => {
                (Kind::Replica, format!("reads its own copy, which is at most {} ms old", staleness_us.div_ceil(1_000)))
            }
            ReadBasis::None => (Kind::Replica, "reads its own copy, and cannot tell how old that is".into()),
        };
        self.step((kind, State::Ok, Source::Reply), Some(store.node), format!("{node} {how}."));
        self.report.values.extend(reply.value.as_deref().map(Text::new));
        let result = if reply.value.is_some() { "Found the value" } else { "The key is absent" };
        self.finish(true, Some(store.node), format!("{result}, as of log index {index}.{}", reply.expiry_text()));
    }

    /// A reply does not name the followers that made the majority. The leader's next report tells who has the entry.
    async fn explain_write(&mut self, store: StoreId, reply: &Reply) {
        let node = store.node;
        let index = ringkv_wire::version::index_of(reply.version);
        let text = format!("{node} leads the shard, and has the write in its log at index {index}.");
        self.step((Kind::Leader, State::Ok, Source::Reply), Some(store.node), text);
        let followers = self.shard_status(store).await.map(|status| status.followers).unwrap_or_default();
        for follower in self.target.shard.stores().filter(|&follower| follower != store) {
            let node = follower.node;
            let matched = followers.iter().find(|status| status.store == follower).map(|s| s.matched);
            let (state, text) = match matched {
                Some(matched) if matched >= index => {
                    (State::Ok, format!("{node} has acknowledged it: the leader reports its log at index {matched}."))
                }
                Some(_) => (State::Missing, format!("{node} has not acknowledged it to the leader yet.")),
                None => (State::Missing, format!("The leader has not reported whether {node} has it.")),
            };
            self.step((Kind::Replica, state, Source::Status), Some(follower.node), text);
        }
        let message = format!("Committed at log index {index}: a majority has the write on disk.");
        self.finish(true, Some(store.node), message);
    }

    async fn shard_status(&self, store: StoreId) -> Option<ShardStatus> {
        let map = &self.survey.map;
        let dialer = ringkv_net::Dialer::new(ringkv_admin::Builder::DIAL_TIMEOUT);
        let fetch = ringkv_net::admin::fetch_status(&dialer, map.client_address(store)?, map.cluster, store);
        let status = ringkv_admin::parse_status(&timeout(STATUS_TIMEOUT, fetch).await.ok()?.ok()?).ok()?;
        status.shards.into_iter().find(|status| status.shard == self.target.shard.id)
    }
}

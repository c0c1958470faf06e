//! Console requests to eventual keyspaces.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use ringkv::eventual::{Context, Resolve};
use ringkv::internal::Detail;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::request::{Operations, Update};
use ringkv_wire::ids::{NodeId, StoreId};
use ringkv_wire::limits::OPERATIONS_MAX;
use ringkv_wire::status::Status;

use super::direct::{Call, Reply};
use super::{Console, Kind, Op, Source, State};
use crate::monitor::dashboard::Text;
use crate::output::count;

/// The time limit for asking a replica what it holds.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The most elements of a set that a report shows.
const VALUES_MAX: usize = 100;

/// Returns the values that a read of `object` returns.
fn values(object: Option<&Object>) -> Vec<Bytes> {
    object.map_or(Vec::new(), Object::resolved_values)
}

impl Console<'_> {
    /// Fails only if the request is invalid.
    pub(super) async fn run_eventual(&mut self, resolve: Resolve) -> anyhow::Result<()> {
        let request = self.request;
        let key = self.target.key.clone();
        let value = self.request.value();
        ensure!(request.level.is_none(), "a level applies only to strong keyspaces; choose R instead");
        let r = self.quorum(request.r)?;
        let w = self.quorum(request.w)?;
        let context = self.given_context()?;
        let read = Call::Eventual(Operations::Get(vec![key.clone()]), r);
        let update = match (request.op, resolve, context.clone()) {
            (Op::Put, Resolve::Siblings, context) => {
                Some(Update::Replace(Some(value.clone()), context.unwrap_or_default()))
            }
            (Op::Put, Resolve::Lww, _) => Some(Update::Assign(Some(value.clone()))),
            (Op::Put, Resolve::Set, _) => Some(Update::Add(value.clone())),
            (Op::Put, Resolve::Counter, _) => {
                let amount = str::from_utf8(&value).ok().and_then(|text| text.trim().parse().ok());
                Some(Update::Increment(
                    amount.context("a put adds to a counter, so it needs a number such as 1 or -5")?,
                ))
            }
            (Op::Delete, Resolve::Siblings, Some(context)) => Some(Update::Replace(None, context)),
            (Op::Delete, Resolve::Lww, _) => Some(Update::Assign(None)),
            (Op::Delete, Resolve::Counter, _) => bail!("a counter cannot be deleted; put a negative number instead"),
            (Op::Get | Op::Delete, ..) => None,
        };
        self.locate();
        let updates = match update {
            Some(update) => vec![update],
            None => {
                let Some((store, reply)) = self.route(&read).await else { return Ok(()) };
                if request.op == Op::Get {
                    self.explain_get(store.node, &reply, resolve).await;
                    return Ok(());
                }
                self.removals(store.node, &reply, resolve, context)?
            }
        };
        let call = Call::Eventual(Operations::Update(updates.into_iter().map(|u| (key.clone(), u)).collect()), w);
        if let Some((store, reply)) = self.route(&call).await {
            self.explain_update(store.node, &reply).await;
        }
        Ok(())
    }

    fn quorum(&self, wanted: Option<i64>) -> anyhow::Result<Option<u8>> {
        let replicas = self.survey.map.pool(self.target.keyspace.pool).map_or(0, |pool| pool.replicas);
        let is_valid = wanted.is_none_or(|wanted| (1..=replicas.into()).contains(&wanted));
        ensure!(is_valid, "R and W must be between 1 and the replica count, {replicas}");
        Ok(wanted.map(|wanted| wanted as u8))
    }

    fn given_context(&self) -> anyhow::Result<Option<Context>> {
        let Some(text) = self.request.context().filter(|_| self.request.op != Op::Get) else { return Ok(None) };
        let context: Context = text.parse()?;
        let fits = context.belongs_to(self.survey.map.cluster, self.target.keyspace.id, &self.target.key);
        ensure!(fits, ringkv::Error::from(Detail::BadContext));
        Ok(Some(context))
    }

    fn context_of(&self, reply: &Reply) -> Context {
        let clock = reply.object.as_ref().map(|object| object.clock.clone()).unwrap_or_default();
        Context::new(self.survey.map.cluster, self.target.keyspace.id, &self.target.key, clock)
    }

    /// Returns the updates that delete what a read has returned, or in a set the element that the request names.
    fn removals(
        &mut self,
        node: NodeId,
        read: &Reply,
        resolve: Resolve,
        context: Option<Context>,
    ) -> anyhow::Result<Vec<Update>> {
        let found = values(read.object.as_ref());
        let text = format!("A delete removes only what a read has seen. {node} reads {}.", count(found.len(), "value"));
        self.step((Kind::Coordinator, State::Ok, Source::Reply), Some(node), text);
        let context = context.unwrap_or_else(|| self.context_of(read));
        let element = self.request.value();
        if resolve == Resolve::Siblings {
            return Ok(vec![Update::Replace(None, context)]);
        }
        let elements = if element.is_empty() && !found.is_empty() { found } else { vec![element] };
        ensure!(elements.len() <= OPERATIONS_MAX, "the set has more than {OPERATIONS_MAX} elements; use `kvctl del`");
        Ok(elements.into_iter().map(|element| Update::Remove(element, context.clone())).collect())
    }

    async fn explain_get(&mut self, node: NodeId, reply: &Reply, resolve: Resolve) {
        let replicas = count(reply.copies.into(), "replica");
        let text = format!("{node} coordinates the read, and merges {replicas} (R = {}).", reply.quorum);
        self.step((Kind::Coordinator, State::Ok, Source::Reply), Some(node), text);
        let found = values(reply.object.as_ref());
        self.inspect(|object| match values(object) {
            held if held == found => (State::Ok, "agrees with the result".to_owned()),
            held => (State::Missing, format!("differs from the result, with {}", count(held.len(), "value"))),
        })
        .await;
        let found = if reply.ttl == Some(Duration::ZERO) { Vec::new() } else { found };
        self.report.values = found.iter().take(VALUES_MAX).map(|value| Text::new(value)).collect();
        if matches!(resolve, Resolve::Siblings | Resolve::Set) {
            self.report.context = Some(self.context_of(reply).to_string());
        }
        let message = match (found.len(), resolve) {
            (0, Resolve::Counter) => "The key is absent, so the counter is 0.".to_owned(),
            (0, _) => "The key is absent.".to_owned(),
            (all, Resolve::Set) if all > VALUES_MAX => {
                format!("Found {all} elements, of which {VALUES_MAX} are shown.")
            }
            (all, Resolve::Set) => format!("Found {}.", count(all, "element")),
            (1, _) => "Found the value.".to_owned(),
            (all, _) => format!("Found {all} siblings. A put with the context of this read replaces them."),
        };
        self.finish(true, Some(node), message + &reply.expiry_text());
    }

    async fn explain_update(&mut self, node: NodeId, reply: &Reply) {
        let nodes = count(reply.copies.into(), "node");
        let w = reply.quorum;
        let text = format!("{node} coordinates the write, and waits for W = {w}.");
        self.step((Kind::Coordinator, State::Ok, Source::Reply), Some(node), text);
        let is_delete = self.request.op == Op::Delete;
        let holders = self.inspect(|object| match object.zip(reply.dot) {
            Some((object, dot)) if object.clock.covers(dot) => (State::Ok, "has the write".to_owned()),
            // A replica purges a tombstone once all replicas have it.
            None if is_delete && object.is_none() => (State::Ok, "has no value".to_owned()),
            _ => (State::Missing, "does not have the write yet".to_owned()),
        });
        let is_elsewhere = holders.await < reply.copies.into();
        let hints = if is_elsewhere { " A node that keeps a hint for an unreachable replica counts too." } else { "" };
        self.report.copies = reply.copies.into();
        let is_complete = reply.header.status == Status::Ok;
        let message = match is_complete {
            true => format!("Stored on {nodes} when the coordinator replied.{hints}"),
            false => format!("Stored on only {nodes}, but W is {w}. The write spreads later, so do not repeat it."),
        };
        self.finish(is_complete, Some(node), message);
    }

    /// Asks each replica what it holds now, and adds the step that `judge` describes. Returns the number that are ok.
    async fn inspect(&mut self, judge: impl Fn(Option<&Object>) -> (State, String)) -> usize {
        let call = Call::Eventual(Operations::Inspect(vec![self.target.key.clone()]), None);
        let mut good = 0;
        let stores: Vec<StoreId> = self.target.shard.stores().collect();
        let asked: Vec<_> = stores.iter().map(|&store| self.target.send(store, &call, INSPECT_TIMEOUT)).collect();
        for (reply, store) in join_all(asked).await.into_iter().zip(stores) {
            let (state, finding) = match reply {
                Ok(reply) if reply.header.status == Status::Ok => judge(reply.object.as_ref()),
                _ => (State::Failed, "does not say what it holds".to_owned()),
            };
            good += usize::from(state == State::Ok);
            let text = format!("After the reply, {} {finding}.", store.node);
            self.step((Kind::Replica, state, Source::Status), Some(store.node), text);
        }
        good
    }
}

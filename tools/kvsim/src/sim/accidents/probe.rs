//! An application that writes and watches one key across a recovery.

use super::MS;
use super::ledger::CALL_MS;
use crate::workload::client::Client;
use crate::world::cluster::Cluster;
use bytes::Bytes;
use ringkv_session::watch::{Cursor, Watcher};
use ringkv_session::{Call, Command, Completion, Error};
use ringkv_shard::host::Host;
use ringkv_wire::ids::{KeyspaceId, ShardId};
use ringkv_wire::msg::recovery::Fate;
use ringkv_wire::range::KeyRange;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

pub(super) struct Probe {
    cluster: Rc<Cluster>,
    client: Client,
    keyspace: KeyspaceId,
    key: Bytes,
    cursor: RefCell<Option<Cursor>>,
    /// The highest version that a put has returned.
    version: Cell<u64>,
    /// Whether a put has succeeded between the loss and the recovery.
    has_served: Cell<bool>,
    /// The error of a put in that time.
    failure: RefCell<Option<Error>>,
}

impl Probe {
    /// Starts one probe on each shard of the watched keyspace `name`.
    pub async fn on_each_shard(cluster: &Rc<Cluster>, client: &Client, name: &str) -> Result<Vec<Probe>, String> {
        let map = cluster.map();
        client.call(Command::RefreshMap { min_epoch: map.epoch }, CALL_MS, None).await;
        let info = map.keyspace(name).ok_or("a keyspace is gone")?;
        let mut probes = Vec::new();
        for shard in map.serving_shards().filter(|shard| shard.id.pool() == info.pool) {
            let is_in_shard = |key: &Bytes| map.shard_of(info.id, key).is_some_and(|owner| owner.id == shard.id);
            let key = (0..).map(|n| Bytes::from(format!("probe-{n}"))).find(is_in_shard).unwrap_or_default();
            let (cursor, version, has_served, failure) = Default::default();
            let cluster = cluster.clone();
            let client = client.clone();
            let keyspace = info.id;
            let probe = Probe { cluster, client, keyspace, key, cursor, version, has_served, failure };
            probe.follow(0, CALL_MS).await.map_err(|error| format!("Watch: a probe cannot start: {error}"))?;
            probe.write_and_follow(CALL_MS).await.map_err(|error| format!("a probe fails before the loss: {error}"))?;
            probes.push(probe);
        }
        Ok(probes)
    }

    pub fn shard(&self, map: &ClusterMap) -> ShardId {
        map.shard_of(self.keyspace, &self.key).map(|shard| shard.id).unwrap_or_default()
    }

    async fn put(&self, timeout_ms: u64) -> Result<u64, Error> {
        let put = Command::Put { keyspace: self.keyspace, key: self.key.clone(), value: self.key.clone() };
        let Completion::Write(result) = self.client.call(put, timeout_ms, None).await else {
            unreachable!("a put must complete with its own result")
        };
        result.map(|ack| ack.version)
    }

    /// Puts the key, and reads the watch up to that write.
    pub async fn write_and_follow(&self, timeout_ms: u64) -> Result<(), Error> {
        let version = self.put(timeout_ms).await?;
        self.version.set(version);
        self.follow(version, timeout_ms).await
    }

    /// Resumes or starts the watch, and reads it up to the write with `version`, unless that is 0.
    async fn follow(&self, version: u64, timeout_ms: u64) -> Result<(), Error> {
        let map = self.cluster.map();
        let range = KeyRange::key(self.key.clone());
        let mut watcher = match &*self.cursor.borrow() {
            Some(cursor) => Watcher::new(&map, self.keyspace, range).and_then(|it| it.after(cursor))?,
            None => Watcher::new(&map, self.keyspace, range)?,
        };
        let deadline_ns = self.cluster.exec.now_ns() + timeout_ms * MS;
        let mut reached = 0;
        while !watcher.is_started() || reached < version {
            let (shard, call) = watcher.next_poll().expect("a watcher without events has a poll");
            let Completion::Query(reply) = self.client.submit(Call { timeout_ms: Some(timeout_ms), ..call }).await
            else {
                unreachable!("a query must complete with its own result")
            };
            watcher.on_reply(shard, reply.map(|reply| *reply));
            while let Some(event) = watcher.next_event(self.client.host().now()) {
                reached = event?.version;
            }
            if reached < version && self.cluster.exec.now_ns() >= deadline_ns {
                return Err(Error::WatchCursor("the watch has skipped a write"));
            }
        }
        self.cursor.replace(Some(watcher.cursor().clone()));
        Ok(())
    }

    /// Puts the key again and again, until the recovery `is_applied`.
    pub async fn write_until(&self, is_applied: &Cell<bool>) {
        // Right after the loss, a leader may commit a put, and then promote a lost learner that it has just heard. Its
        // shard then has no majority, as if the loss had come a moment later.
        let mut races_with_loss = true;
        while !is_applied.get() {
            match self.put(CALL_MS).await {
                // A put may wait until its shard is recovered, and may even have reached the survivor's old log.
                Ok(_) if self.cluster.map().first_index > 0 => {}
                Ok(version) => {
                    self.has_served.set(!races_with_loss);
                    self.version.set(version);
                }
                Err(error) => drop(self.failure.replace(Some(error))),
            }
            races_with_loss = false;
            self.cluster.exec.sleep(500 * MS).await;
        }
    }

    /// Checks the key's shard after the recovery, which has reported `fate` for it.
    pub async fn check(&self, fate: Fate) -> Result<(), String> {
        let shard = self.shard(&self.cluster.map());
        let problem = |text: String| Err(format!("Recovery: {shard}, which is {fate:?}, {text}"));
        if let Some(error) = self.failure.take().filter(|_| fate == Fate::Intact) {
            return problem(format!("has failed a put: {error}"));
        }
        if self.has_served.get() && fate != Fate::Intact {
            return problem("had a working leader".to_owned());
        }
        let version = match self.put(CALL_MS).await {
            Ok(version) if version > self.version.get() => version,
            result => return problem(format!("answers a put after version {} with {result:?}", self.version.get())),
        };
        match (self.follow(version, CALL_MS).await, fate) {
            (Ok(()), Fate::Intact) | (Err(Error::Compacted { .. }), Fate::Salvaged { .. } | Fate::Lost) => {}
            (result, _) => return problem(format!("continues a watch with {result:?}")),
        }
        self.cursor.take();
        let new_watch = async { self.follow(0, CALL_MS).await.and(self.write_and_follow(CALL_MS).await) };
        new_watch.await.or_else(|error| problem(format!("fails a new watch: {error}")))
    }
}

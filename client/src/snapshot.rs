//! Read snapshots, which [`Client::snapshot`] takes.

#[cfg(doc)]
use crate::ErrorKind;
use crate::client::attempts::GRACE;
use crate::client::results;
use crate::driver::call_queue::CallSender;
use crate::internal::{ClientExt, Detail, SnapshotExt};
use crate::key::IntoRange;
use crate::request::{Async, Mode, Options, Plain, Task};
use crate::scan::{Row, Scan};
use crate::{Bytes, Client, IntoBytes, KeyRange, Outcome, Result, Value};
use futures_util::FutureExt;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use ringkv_net::unique_id;
use ringkv_session::snapshot::{Coordinator, PinLevel, PinSpec, SnapshotHandle};
use ringkv_session::{Call, Completion, KeyspaceId, ShardId};
use ringkv_wire::limits::KEY_BYTES_MAX;
use ringkv_wire::value::ttl_to_ms;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The most keys that one [`Snapshot::get_many`] reads at a time.
const CONCURRENT_GETS: usize = 64;
/// A page size at which only the bytes end a page.
const UNIT_PAGE_ROWS: usize = 1 << 20;

impl<M: Mode> Client<M> {
    /// Takes a snapshot: the state of all keys at one instant between the start and the end of this call.
    ///
    /// It covers the client's keyspace, and the others of its pool. Taking it pauses the writes of the whole pool for
    /// about one commit and one round trip. The pause ends within about 1 s if this client dies. No write fails.
    /// **Snapshots are therefore meant for rare jobs**, such as reports and audits. At most 8 can be open in a pool.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put_many([("stock/tea", "5"), ("stock/milk", "2")]).await?;
    /// let snapshot = client.snapshot().await?;
    /// client.delete("stock/tea").await?;
    /// assert_eq!(snapshot.get("stock/tea").await?.ok_or("absent")?.value, "5");
    /// assert_eq!(snapshot.scan("stock/").collect().await?.len(), 2);
    /// snapshot.release().await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - [`ErrorKind::Unavailable`] if a shard had no leader, no disk space or no room for a snapshot until the
    ///   timeout. The message names the shard and the cause.
    /// - [`ErrorKind::AccessDenied`] unless the token has `read` on the cluster, or `admin` on the keyspace.
    /// - [`ErrorKind::InvalidInput`] for an eventual keyspace, and [`ErrorKind::NoKeyspace`] for a dropped one.
    pub fn snapshot(&self) -> Task<'static, Snapshot<M>, Plain, M> {
        self.task(|client, options, _| async move {
            let limit = client.time_limit(options)?;
            let map = client.map().run(options).await?;
            let options = Options::within(limit.left());
            let keyspace = client.keyspace;
            let info = map.keyspace_by_id(keyspace);
            let pool = info.ok_or(Detail::KeyspaceDropped { keyspace, outcome: Outcome::NotApplied })?.pool;
            let spec = PinSpec::pools(PinLevel::Snapshot, vec![pool]);
            Snapshot::take(client, PinSpec { keyspace: Some(keyspace), holds_max: u32::MAX, ..spec }, options).await
        })
    }
}

/// The state of a keyspace at one instant, from [`Client::snapshot`]. Its keys never change or expire, and their TTLs
/// are those of that instant.
///
/// Every replica keeps the snapshot, so it outlasts failovers, moves and splits. A replica drops it when it restarts or
/// lacks memory or disk space. Once all replicas of a shard have, reads of that shard fail with
/// [`ErrorKind::SnapshotLost`]. They never return newer data.
///
/// The client renews the snapshot in the background, and releases it when its last clone or scan is dropped. If the
/// program exits or blocks its runtime, the cluster keeps it for up to 5 minutes. Prefer [`Snapshot::release`] before
/// an exit.
#[derive(Clone, Debug)]
#[must_use = "dropping the snapshot releases it"]
pub struct Snapshot<M = Async> {
    client: Client<M>,
    lease: Arc<Lease>,
}

/// Keeps the pins of a snapshot while it exists.
#[derive(Debug)]
struct Lease {
    calls: CallSender,
    handle: SnapshotHandle,
    releases_on_drop: AtomicBool,
    is_released: AtomicBool,
}

/// The part of a snapshot that a scan reads.
pub(crate) struct Pinned {
    lease: Arc<Lease>,
    pub unit: Option<ShardId>,
}

impl Pinned {
    pub fn handle(&self) -> &SnapshotHandle {
        &self.lease.handle
    }
}

impl<M: Mode> Snapshot<M> {
    pub(crate) async fn take(client: Client<M>, spec: PinSpec, options: Options) -> Result<Snapshot<M>> {
        let limit = client.time_limit(options)?;
        let mut coordinator = Coordinator::new(spec, unique_id());
        let mut replies = Vec::new();
        loop {
            let map = client.map().run(options).await?;
            match coordinator.step(&map, ttl_to_ms(limit.left()), std::mem::take(&mut replies)) {
                ControlFlow::Continue(calls) if coordinator.needs_replies() => {
                    let mut running = run_all(client.mode.calls()?, calls).boxed();
                    replies = loop {
                        match client.wait_for(&mut running, Coordinator::renew_interval(&map)).await? {
                            Some(replies) => break replies?,
                            None => run_or_detach(&client, coordinator.renewals(), Duration::ZERO).await?,
                        }
                    };
                }
                ControlFlow::Continue(calls) => run_or_detach(&client, calls, limit.left()).await?,
                ControlFlow::Break(handle) => return Snapshot::open(client, handle?, true),
            }
        }
    }

    pub(crate) fn open(client: Client<M>, handle: SnapshotHandle, releases_on_drop: bool) -> Result<Snapshot<M>> {
        let calls = client.mode.calls()?.clone();
        let releases_on_drop = releases_on_drop.into();
        let renewer = Client { mode: Async(calls.clone()), keyspace: client.keyspace, lazy: None };
        let lease = Arc::new(Lease { calls, handle, releases_on_drop, is_released: false.into() });
        client.mode.keep_driving()?;
        lease.calls.spawn(keep_renewing(renewer, Arc::downgrade(&lease)));
        Ok(Snapshot { client, lease })
    }

    /// Returns the value that `key` had, or `None` if it was absent. It costs as much as a scan of one key.
    ///
    /// # Errors
    /// [`ErrorKind::SnapshotLost`], and the errors of [`Client::get`].
    pub fn get(&self, key: impl IntoBytes) -> Task<'static, Option<Value>, Plain, M> {
        let snapshot = self.clone();
        let key = key.into_bytes();
        self.client.task(|_, options, _| snapshot.read(key, options))
    }

    /// Returns the values that `keys` had, in their order. It reads 64 at a time, and the default timeout applies to
    /// each.
    ///
    /// # Errors
    /// The first error of [`Snapshot::get`].
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Task<'static, Vec<Option<Value>>, Plain, M> {
        let snapshot = self.clone();
        let keys = Vec::from_iter(keys.into_iter().map(IntoBytes::into_bytes));
        self.client.task(|client, options, _| {
            let reads = stream::iter(keys).map(move |key| snapshot.clone().read(key, options));
            let values = reads.buffered(CONCURRENT_GETS).try_collect::<Vec<_>>().boxed();
            async move { client.within(options.timeout, values).await? }
        })
    }

    async fn read(self, key: Bytes, options: Options) -> Result<Option<Value>> {
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return Err(Detail::KeySize { bytes: key.len() }.into());
        }
        let row = self.scan(KeyRange::key(key)).next_page().run(options).await?.and_then(|mut page| page.rows.pop());
        Ok(row.map(|Row { value, version, ttl, .. }| Value { value, version, ttl }))
    }

    /// Like [`Client::scan`], for the keys of the snapshot. The read level has no effect, and a resume token is valid
    /// only in this snapshot.
    ///
    /// # Errors
    /// A page can also fail with [`ErrorKind::SnapshotLost`].
    pub fn scan(&self, range: impl IntoRange) -> Scan<M> {
        Scan::pinned(&self.client, range.into_range(), Pinned { lease: self.lease.clone(), unit: None })
    }

    /// Returns the same instant of the keyspace `name`. Its reads fail with [`ErrorKind::InvalidInput`] if it is in
    /// another pool.
    ///
    /// # Errors
    /// The errors of [`Client::keyspace`].
    pub fn keyspace(&self, name: &str) -> Task<'static, Snapshot<M>, Plain, M> {
        let found = self.client.keyspace(name);
        let lease = self.lease.clone();
        self.client.task(|_, options, _| async move { Ok(Snapshot { client: found.run(options).await?, lease }) })
    }

    /// Ends the snapshot for all its clones, and frees its memory and disk space. A store that does not answer within
    /// 1 s, or a few seconds in a large cluster, frees its part later.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] if the client is closed.
    pub fn release(&self) -> Task<'static, (), Plain, M> {
        self.release_part(None)
    }

    fn release_part(&self, unit: Option<ShardId>) -> Task<'static, (), Plain, M> {
        let lease = self.lease.clone();
        self.client.task(move |client, options, _| async move {
            run_or_detach(&client, lease.handle.releases(unit), client.time_limit(options)?.left()).await?;
            lease.is_released.fetch_or(unit.is_none(), Ordering::Relaxed);
            Ok(())
        })
    }
}

#[doc(hidden)]
impl<M: Mode> SnapshotExt<M> for Snapshot<M> {
    fn handle(&self) -> &SnapshotHandle {
        &self.lease.handle
    }

    fn keep_on_drop(&self) {
        self.lease.releases_on_drop.store(false, Ordering::Relaxed);
    }

    fn scan_unit(&self, keyspace: KeyspaceId, unit: ShardId, range: KeyRange) -> Scan<M> {
        let pinned = Pinned { lease: self.lease.clone(), unit: Some(unit) };
        Scan::pinned(&Client { keyspace, ..self.client.clone() }, range, pinned).page_size(UNIT_PAGE_ROWS)
    }

    fn release_unit(&self, unit: ShardId) -> Task<'static, (), Plain, M> {
        self.release_part(Some(unit))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if *self.releases_on_drop.get_mut() && !*self.is_released.get_mut() {
            let sender = self.calls.clone();
            let releases = self.handle.releases(None);
            let mut release = Box::pin(async move { _ = run_all(&sender, releases).await });
            // The first poll submits the calls, so that a `close` right afterwards waits for them.
            if (&mut release).now_or_never().is_none() {
                self.calls.spawn(release);
            }
        }
    }
}

/// Runs `calls` at the same time, on the lease driver. Fails only if the driver does not run them.
async fn run_all(sender: &CallSender, calls: Vec<Call>) -> Result<Vec<Completion>> {
    let sender = sender.for_leases();
    join_all(calls.into_iter().map(|call| sender.submit(call))).await.into_iter().map(results::completion).collect()
}

/// Runs `calls`, whose results do not matter. After `timeout`, they go on in the background.
async fn run_or_detach<M: Mode>(client: &Client<M>, calls: Vec<Call>, timeout: Duration) -> Result<()> {
    let sender = client.mode.calls()?.clone();
    let mut running = async move { run_all(&sender, calls).await.map(drop) }.boxed();
    if let Some(result) = client.wait_for(&mut running, timeout.saturating_add(GRACE)).await? {
        return result;
    }
    client.mode.clean_up(Box::pin(running.map(drop)));
    Ok(())
}

/// Renews a snapshot until it is dropped or released, or the client is closed.
async fn keep_renewing(client: Client, lease: Weak<Lease>) {
    let is_open = |lease: &Arc<Lease>| !lease.is_released.load(Ordering::Relaxed);
    for renewal in 0..u64::MAX {
        let Some(open) = lease.upgrade().filter(is_open) else { return };
        let renewals = open.handle.renewals();
        let interval = open.handle.renew_interval(renewal);
        // The last clone of the snapshot must be able to release it meanwhile.
        drop(open);
        let _next_iteration_retries = run_all(&client.mode.0, renewals).await;
        if client.sleep(interval).await.is_err() {
            return;
        }
    }
}

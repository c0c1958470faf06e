//! Interactive transactions, which [`Client::transact`] runs. [`ringkv_session::transaction`] has their logic.

mod deadline;
mod keyspaces;
pub(crate) mod turn;
mod typed;

pub use typed::TypedTransaction;

use self::turn::TurnGuard;
#[cfg(doc)]
use crate::ErrorKind;
use crate::client::attempts::Attempts;
use crate::client::{TimeLimit, results};
use crate::driver::lock;
use crate::internal::{ClientExt, Detail};
use crate::key::IntoRange;
use crate::request::{Async, Mode, Options, Plain, Rows, Task};
use crate::scan::Row;
use crate::{Advice, Bytes, Client, Error, IntoBytes, KeyRange, Lock, Result, Value};
use futures_util::future::join_all;
use keyspaces::{Deferred, Item};
use ringkv_session::transaction::{Ending, Run, Verdict};
use ringkv_session::{Action, Admission, Command, Completion, Step, TtlChange};
use ringkv_wire::value::ttl_to_ms;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

impl Client {
    /// Runs `work` as a strictly serializable transaction on any keys of one pool, and returns its result.
    ///
    /// The writes of `work` stay in the client, and commit together if all that it has read is unchanged. Otherwise the
    /// client waits and calls `work` again, so `work` should have no side effects. If it fails, panics or is
    /// cancelled, nothing is written. A call that is dropped after `work` has returned may still commit. Reads are
    /// linearizable, whatever the client's default level is. A transaction that only gets keys needs no log entry,
    /// unless it has had 2 conflicts.
    ///
    /// After a conflict, the next run gets a turn of up to 5 s, during which other writes to its keys wait. Without
    /// faults, `work` therefore normally runs at most twice, or up to 6 times if it keeps reading other keys.
    ///
    /// One run may see values of different moments. Its result or its error is returned only if they prove to be those
    /// of one instant, so `work` should report a broken invariant as an error and not as a panic.
    ///
    /// `work` may borrow from its caller. It cannot be an `async move` closure, and it needs a `Mutex` or an atomic to
    /// change what it borrows. [`Transaction`] states the limits.
    ///
    /// The timeout covers `work`, and cancels it at its next `await`.
    ///
    /// ```
    /// # ringkv_testing::with_client(async |client| {
    /// client.put("ada", 100).await?;
    /// let transfer = client.transact(async |tx| {
    ///     let balance: i64 = tx.get("ada").await?.ok_or("no such account")?.parse()?;
    ///     if balance < 30 {
    ///         return Err("insufficient funds".into());
    ///     }
    ///     tx.put("ada", balance - 30);
    ///     tx.increment("bob", 30);
    ///     ringkv::ok(balance - 30)
    /// });
    /// assert_eq!(transfer.await?, 70);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// - The error of `work`, unchanged. The other errors are converted to its type; see [`ok`](crate::ok).
    /// - [`ErrorKind::Contended`] if other writes kept changing what `work` reads until the timeout.
    /// - The errors of [`Client::atomic`]. After an unknown outcome, `work` never runs again.
    pub fn transact<'a, T: Send + 'a, E: From<Error> + Send + 'a, F: Future<Output = Result<T, E>> + Send + 'a>(
        &self,
        work: impl FnMut(Transaction) -> F + Send + 'a,
    ) -> Task<'a, T, Plain, Async, E> {
        self.transaction_task(work)
    }
}

#[cfg(feature = "blocking")]
impl crate::blocking::Client {
    /// Runs `work` as a transaction, with the guarantees and errors of the async client's `transact`.
    ///
    /// ```
    /// # let cluster = ringkv_testing::TestCluster::start(1)?;
    /// # let client = cluster.blocking_client()?;
    /// client.put("draft", "text").wait()?;
    /// let rename = client.transact(|tx| {
    ///     tx.put("final", tx.get("draft").wait()?.ok_or("no draft")?.value);
    ///     tx.delete("draft");
    ///     ringkv::ok(())
    /// });
    /// rename.wait()?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn transact<'a, T: Send + 'a, E: From<Error> + Send + 'a>(
        &self,
        mut work: impl FnMut(Transaction<crate::blocking::Blocking>) -> Result<T, E> + Send + 'a,
    ) -> Task<'a, T, Plain, crate::blocking::Blocking, E> {
        self.transaction_task(move |transaction| std::future::ready(work(transaction)))
    }
}

impl<M: Mode> Client<M> {
    pub(crate) fn transaction_task<
        'a,
        T: Send + 'a,
        E: From<Error> + Send + 'a,
        F: Future<Output = Result<T, E>> + Send + 'a,
    >(
        &self,
        mut work: impl FnMut(Transaction<M>) -> F + Send + 'a,
    ) -> Task<'a, T, Plain, M, E> {
        self.task(|client, options, _| async move {
            let mut attempts = Attempts::start(&client, options)?;
            let mut turn = TurnGuard::new(&client);
            let mut conflicts = 0;
            loop {
                let handle = Transaction::start(&client, &attempts)?;
                let running = work(handle.clone());
                let output = handle.until_deadline(attempts.is_explicit, running).await;
                let run = handle.finish(&attempts).await?;
                let output = output?;
                if run.has_read() {
                    attempts.on_begun();
                }
                run.check_pools(&*client.map().run(attempts.options()).await?).map_err(Error::from)?;
                let (ending, output) =
                    match output.and_then(|output| Ok((run.commit(conflicts).map_err(Error::from)?, output))) {
                        Ok((ending, output)) => (ending, Ok(output)),
                        Err(error) => (run.validation(conflicts), Err(error)),
                    };
                if client.end_run(&run, &ending, &turn, &attempts).await? != Verdict::Conflict {
                    turn.end(attempts.limit.left()).await;
                    return output;
                }
                conflicts = conflicts.saturating_add(1);
                if !attempts.retry(&client, &mut turn, run.footprint()).await? {
                    return Err(Error::from(Detail::Contended).into());
                }
            }
        })
    }

    async fn end_run(
        &self,
        run: &Run,
        ending: &Ending,
        turn: &TurnGuard<'_, M>,
        attempts: &Attempts,
    ) -> Result<Verdict> {
        let calls = self.mode.calls()?;
        let replies = ending.calls().into_iter().map(|call| {
            let is_commit = matches!(call.command, Command::Transaction(_));
            let reply = calls.submit(attempts.call(calls.config(), turn.mark(call.command)));
            async move {
                match reply.await {
                    Ok(completion) => completion,
                    interrupted if is_commit => Completion::Atomic(Err(results::error(interrupted, true))),
                    interrupted => Completion::Query(Err(results::error(interrupted, false))),
                }
            }
        });
        ending.judge(join_all(replies).await).map_err(|detail| Error::of_run(run, detail))
    }
}

/// One run of the closure of [`Client::transact`], in one keyspace. Its reads see its own writes.
///
/// A transaction has at most 20,000 read keys and writes together, with 16.5 MiB of keys and written values. It gets at
/// most 64 MiB, and scans at most 256 ranges with 10,000 rows. Beyond that, it fails with [`ErrorKind::InvalidInput`].
///
/// The handle ends with its closure. Later reads fail, and later writes have no effect.
#[derive(Clone)]
pub struct Transaction<M = Async> {
    client: Client<M>,
    options: Options,
    run: Arc<Mutex<Option<Run>>>,
    /// The argument of [`Transaction::keyspace`].
    other: Option<Client<M>>,
    deferred: Deferred<M>,
    limit: TimeLimit,
    /// The first error of a read that the cluster could not serve. The closure may convert or ignore its own copy.
    outage: Arc<OnceLock<Error>>,
    /// The flag with which a pending get tells [`Transaction::until_deadline`] that it needs no timer.
    awaits_get: Arc<AtomicBool>,
}

fn has_ended() -> Error {
    Error::invalid("the transaction has ended; use its handle only inside the closure of `transact`")
}

impl<M: Mode> Transaction<M> {
    /// Returns a handle for the same transaction in the keyspace of `other`, which must be a client of the same
    /// cluster. The transaction fails with [`ErrorKind::InvalidInput`] unless its keyspaces are strong and in one pool.
    pub fn keyspace(&self, other: &Client<M>) -> Transaction<M> {
        Transaction { other: Some(other.clone()), ..self.clone() }
    }

    /// Reads `key`. A repeated get returns the first result, and a value that the transaction has written has version
    /// 0.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidData`] if an earlier increment of the key fails, and the errors of [`Client::get`].
    pub fn get(&self, key: impl IntoBytes) -> Task<'static, Option<Value>, Plain, M> {
        self.read(vec![key.into_bytes()], |mut values| Ok(values.pop().flatten()))
    }

    /// Reads several keys in one round trip, like [`Transaction::get`]. Returns their values in input order.
    pub fn get_many(&self, keys: impl IntoIterator<Item: IntoBytes>) -> Task<'static, Vec<Option<Value>>, Plain, M> {
        self.read(key_list(keys), Ok)
    }

    /// Reads the rows with a prefix or in a [range](IntoRange), in key order. The transaction conflicts with each later
    /// insert, change or delete in the range. After a [limit](Task::limit), the range ends at the last row.
    ///
    /// Unless the range fixes the hash tag or the routed prefix, the commit involves all shards of the pool.
    ///
    /// # Errors
    /// The errors of [`Transaction::get`] and of [`Client::scan`].
    pub fn scan(&self, range: impl IntoRange) -> Task<'static, Vec<Row>, Rows, M> {
        self.scan_decoded(range.into_range(), Ok)
    }

    /// Sets `key` to `value` at the commit, and removes its TTL.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) {
        self.write(key, Action::Put(value.into_bytes()), TtlChange::Clear);
    }

    /// Like [`Transaction::put`], and lets the key expire after `ttl`, which is 1 ms to 100 years.
    pub fn put_with_ttl(&self, key: impl IntoBytes, value: impl IntoBytes, ttl: Duration) {
        self.write(key, Action::Put(value.into_bytes()), TtlChange::Set(ttl_to_ms(ttl)));
    }

    /// Like [`Transaction::put`], but the key keeps the TTL that it has at the commit.
    pub fn put_keep_ttl(&self, key: impl IntoBytes, value: impl IntoBytes) {
        self.write(key, Action::Put(value.into_bytes()), TtlChange::Keep);
    }

    /// Deletes `key` at the commit.
    pub fn delete(&self, key: impl IntoBytes) {
        self.write(key, Action::Delete, TtlChange::Keep);
    }

    /// Adds `delta` to `key` at the commit, as [`Client::increment`] does. It reads nothing, so it causes no conflict.
    pub fn increment(&self, key: impl IntoBytes, delta: i64) {
        self.write(key, Action::Increment(delta), TtlChange::Keep);
    }

    /// Requires that `lock` is still held at the commit. Otherwise the transaction fails with
    /// [`ErrorKind::ConditionFailed`], and does not run again.
    pub fn if_held(&self, lock: &Lock<M>) {
        self.record(&lock.client, Item::Require(lock.recipe.condition()));
    }

    fn write(&self, key: impl IntoBytes, action: Action, ttl: TtlChange) {
        let step = Step { key: key.into_bytes(), action, ttl };
        self.record(self.target(), Item::Write(step));
    }

    fn start(client: &Client<M>, attempts: &Attempts) -> Result<Transaction<M>> {
        let run = Run::new(client.mode.calls()?.config().read_level);
        Ok(Transaction {
            client: client.clone(),
            options: attempts.options(),
            run: Arc::new(Mutex::new(Some(run))),
            other: None,
            deferred: Arc::default(),
            limit: attempts.limit,
            outage: Arc::default(),
            awaits_get: Arc::default(),
        })
    }

    /// Ends all handles, and returns their run. Fails if no time is left to commit or to validate it.
    async fn finish(&self, attempts: &Attempts) -> Result<Run> {
        self.look_up_keyspaces(attempts.options()).await?;
        let run = lock(&self.run).take().ok_or_else(has_ended)?;
        if attempts.is_over() { Err(self.outage.get().cloned().unwrap_or_else(|| attempts.overdue())) } else { Ok(run) }
    }

    /// Returns the options of a read whose caller has set `own`.
    fn read_options(&self, own: Options) -> Options {
        let left = self.limit.left();
        Options { timeout: Some(own.timeout.map_or(left, |timeout| timeout.min(left))), ..self.options }
    }

    fn on_read_error(&self, error: &Error) {
        if matches!(error.advice(), Advice::Retry | Advice::Reconnect) {
            self.outage.get_or_init(|| error.clone());
        }
    }

    fn with_run<T>(&self, access: impl FnOnce(&mut Run) -> Result<T, Detail>) -> Result<T> {
        let mut guard = lock(&self.run);
        let run = guard.as_mut().ok_or_else(has_ended)?;
        access(run).map_err(|detail| Error::of_run(run, detail))
    }

    fn read<T: Send + 'static>(
        &self,
        keys: Vec<Bytes>,
        finish: fn(Vec<Option<Value>>) -> Result<T>,
    ) -> Task<'static, T, Plain, M> {
        let this = self.clone();
        self.client.task(move |_, options, _| async move {
            let client = this.look_up_keyspaces(this.read_options(options)).await?;
            let keyspace = client.keyspace;
            if keys.len() > KEYS_MAX {
                return Err(Error::invalid("a transaction gets at most 20,000 keys; split it, or read a snapshot"));
            }
            if let Some(fetch) = this.with_run(|run| run.fetch(keyspace, &keys))? {
                let mut call = fetch.call();
                call.timeout_ms = this.read_options(options).timeout.map(crate::request::to_ms);
                call.admission =
                    if this.with_run(|run| Ok(run.has_read()))? { Admission::Later } else { this.options.admission };
                let reply = client.mode.calls()?.submit(call);
                let completion = results::completion(this.await_get(reply).await)?;
                this.with_run(|run| run.on_fetched(fetch, completion))
                    .inspect_err(|error| this.on_read_error(error))?;
            }
            finish(this.with_run(|run| keys.iter().map(|key| Ok(run.get(keyspace, key)?.map(Value::from))).collect())?)
        })
    }

    fn scan_decoded<T: Send + 'static>(
        &self,
        range: KeyRange,
        decode: fn(Row) -> Result<T>,
    ) -> Task<'static, Vec<T>, Rows, M> {
        let this = self.clone();
        self.client.task(move |_, options, rows: Rows| async move {
            let client = this.look_up_keyspaces(this.read_options(options)).await?;
            let keyspace = client.keyspace;
            let limit = rows.limit.unwrap_or(u64::MAX);
            let spec_of = |run: &Run| run.scan_spec(keyspace, range.clone(), limit, rows.reverse);
            loop {
                let (spec, level) = this.with_run(|run| Ok((spec_of(run), run.level())))?;
                let mut scan = client.scan(range.clone()).read_level(level);
                scan.spec = spec.clone();
                let stored = scan.collect().run(this.read_options(options)).await;
                let stored = stored.inspect_err(|error| this.on_read_error(error))?;
                // Another part of the closure may have deleted a row meanwhile, so that the scan needs one more.
                let merged = this.with_run(|run| {
                    (spec_of(run).limit <= spec.limit)
                        .then(|| run.on_scanned(keyspace, &spec, limit, stored))
                        .transpose()
                })?;
                if let Some(merged) = merged {
                    return merged.into_iter().map(decode).collect();
                }
            }
        })
    }
}

const KEYS_MAX: usize = ringkv_wire::limits::TRANSACTION_ITEMS_MAX;

/// Collects the keys of a get, but stops once they are too many.
fn key_list(keys: impl IntoIterator<Item: IntoBytes>) -> Vec<Bytes> {
    keys.into_iter().take(KEYS_MAX + 1).map(IntoBytes::into_bytes).collect()
}

impl<M> fmt::Debug for Transaction<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}

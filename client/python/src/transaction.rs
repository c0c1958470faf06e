//! Transactions and locks.
//!
//! The Rust client decides when a transaction runs again. Its closure here only hands each run to Python, and waits for
//! that run's end. Python's function therefore runs in its caller's thread or task, with no Rust frame above it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Either, select};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use ringkv::blocking::{self, Blocking};
use ringkv::internal::binding::{self, Begin, HeldLock};
use ringkv::{ErrorKind, IntoBytes};
use tokio::sync::{Mutex as AsyncMutex, mpsc, oneshot};

use crate::arguments::{Key, MaybeTime, Range, Value};
use crate::call::{Call, locked, none};
use crate::client::{Client, bare, found_row, with};
use crate::streams::{reserve, row_fields};

type Handle = ringkv::transaction::Transaction<Blocking>;

/// The runs of one transaction.
#[pyclass(frozen)]
pub struct Runs {
    client: blocking::Client,
    state: Arc<AsyncMutex<Option<Running>>>,
}

struct Running {
    transaction: BoxFuture<'static, ringkv::Result<()>>,
    runs: mpsc::Receiver<Transaction>,
}

impl Runs {
    pub fn new(client: &blocking::Client, timeout: Option<Duration>) -> Runs {
        let (sender, runs) = mpsc::channel(1);
        let owner = client.clone();
        let hand_over = move |handle| {
            let (verdict, has_succeeded) = oneshot::channel();
            let run = Transaction { client: owner.clone(), handle, verdict: Arc::new(Mutex::new(Some(verdict))) };
            assert!(sender.try_send(run).is_ok(), "Python has taken the previous run");
            has_succeeded.map(|it| if it == Ok(true) { Ok(()) } else { Err("the function has failed".into()) }).boxed()
        };
        let transaction = binding::transact(client, hand_over).begin(timeout).boxed();
        Runs { client: client.clone(), state: Arc::new(AsyncMutex::new(Some(Running { transaction, runs }))) }
    }
}

#[pymethods]
impl Runs {
    /// Returns the next run, or `None` if the result or the exception of the last one stands.
    fn next(&self) -> PyResult<Call> {
        let mut state = reserve(&self.state)?;
        let next = async move {
            let Some(Running { transaction, runs }) = &mut *state else { return Ok(None) };
            match select(transaction, std::pin::pin!(runs.recv())).await {
                Either::Left((Err(error), _)) if error.kind() != ErrorKind::Application => Err(error),
                Either::Left(_) => Ok(None),
                Either::Right((run, _)) => Ok(Some(run.expect("a pending transaction keeps its closure"))),
            }
        };
        Ok(Call::new(&self.client, next, std::convert::identity))
    }

    /// Gives up the transaction's turn at once. A traceback could otherwise keep it.
    fn cancel(&self) {
        if let Ok(mut state) = self.state.try_lock() {
            *state = None;
        }
    }
}

/// One run, in one keyspace.
#[pyclass(frozen)]
pub struct Transaction {
    client: blocking::Client,
    handle: Handle,
    /// Tells the Rust client whether the function has succeeded. `None` after the run.
    verdict: Arc<Mutex<Option<oneshot::Sender<bool>>>>,
}

impl Transaction {
    /// Fails after the run, when a write would have no effect.
    fn open(&self) -> PyResult<&Handle> {
        match locked(&self.verdict).is_some() {
            true => Ok(&self.handle),
            false => Err(PyRuntimeError::new_err("the transaction has ended; use it only inside its function")),
        }
    }
}

#[pymethods]
impl Transaction {
    fn get(&self, key: Key) -> PyResult<Call> {
        Ok(Call::new(&self.client, self.open()?.get(key).begin(None), bare))
    }

    fn get_row(&self, key: Key) -> PyResult<Call> {
        let key = key.into_bytes();
        Ok(Call::new(&self.client, self.open()?.get(key.clone()).begin(None), |found| found_row(key, found)))
    }

    fn get_many(&self, keys: Vec<Key>) -> PyResult<Call> {
        let batch = self.open()?.get_many(keys);
        Ok(Call::new(&self.client, batch.begin(None), |found| Vec::from_iter(found.into_iter().map(bare))))
    }

    fn scan(&self, range: Range, limit: Option<u64>, reverse: bool) -> PyResult<Call> {
        let scan = with(self.open()?.scan(range.0), limit, |scan, limit| scan.limit(limit));
        let scan = if reverse { scan.reverse() } else { scan };
        Ok(Call::new(&self.client, scan.begin(None), |rows| Vec::from_iter(rows.into_iter().map(row_fields))))
    }

    fn put(&self, key: Key, value: Value, ttl: MaybeTime, keep_ttl: bool) -> PyResult<()> {
        self.open().map(|handle| match ttl.0 {
            Some(ttl) => handle.put_with_ttl(key, value, ttl),
            None if keep_ttl => handle.put_keep_ttl(key, value),
            None => handle.put(key, value),
        })
    }

    fn delete(&self, key: Key) -> PyResult<()> {
        self.open().map(|handle| handle.delete(key))
    }

    fn increment(&self, key: Key, amount: i64) -> PyResult<()> {
        self.open().map(|handle| handle.increment(key, amount))
    }

    fn if_held(&self, lock: &Lock) -> PyResult<()> {
        let lock = locked(&lock.held).as_ref().map(|held| held.lock.clone());
        let lock =
            lock.ok_or_else(|| PyRuntimeError::new_err("the lock was released; use it only inside its block"))?;
        self.open().map(|handle| handle.if_held(&lock))
    }

    fn keyspace(&self, other: &Client) -> Transaction {
        Transaction {
            client: self.client.clone(),
            handle: self.handle.keyspace(&other.0),
            verdict: self.verdict.clone(),
        }
    }

    fn end(&self, has_succeeded: bool) {
        if let Some(verdict) = locked(&self.verdict).take() {
            let _may_be_cancelled = verdict.send(has_succeeded);
        }
    }
}

#[pyclass(frozen)]
pub struct Lock {
    client: blocking::Client,
    #[pyo3(get)]
    token: u64,
    held: Mutex<Option<HeldLock>>,
}

impl Lock {
    pub fn new(client: &blocking::Client, lock: ringkv::Lock<Blocking>) -> ringkv::Result<Lock> {
        Ok(Lock { client: client.clone(), token: lock.token(), held: Mutex::new(Some(HeldLock::new(lock)?)) })
    }
}

#[pymethods]
impl Lock {
    fn remaining(&self) -> Duration {
        locked(&self.held).as_ref().map_or(Duration::ZERO, |held| held.lock.remaining())
    }

    /// After the timeout, the release goes on in the background.
    fn finish(&self, timeout: MaybeTime) -> Call {
        let held = locked(&self.held).take();
        let client = self.client.clone();
        let finish = async move {
            match (held, timeout.0) {
                (None, _) => Ok(()),
                (Some(held), None) => held.finish().await,
                (Some(held), Some(timeout)) => binding::wait_for(&client, held.finish(), timeout).await.map(drop),
            }
        };
        Call::new(&self.client, finish, none)
    }
}

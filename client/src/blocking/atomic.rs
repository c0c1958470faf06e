//! The blocking client's atomic commands, and the calls that are built on them.

use super::{Client, forward};
use crate::client::update::Update;
use crate::{CallOptions, Commit, Error, IntoBytes, Mismatch, Ttl, Value, WriteAck};
use std::time::Duration;

/// A command of the blocking client. Start one with [`Client::atomic`].
pub type Atomic = crate::Atomic<Client>;

impl Atomic {
    /// Sends the command and waits for its result. It has the guarantees and errors of the async `commit`.
    pub fn commit(self) -> Result<Commit, Error> {
        self.commit_with(&CallOptions::DEFAULT)
    }

    /// Like `commit`, with a per-call timeout, or a [TTL](CallOptions::ttl) for the steps that set none.
    pub fn commit_with(self, options: &CallOptions) -> Result<Commit, Error> {
        let Atomic { client, command } = self;
        client.run(async |client| client.run_command(command, options).await)
    }
}

impl Client {
    /// Starts an atomic command on keys with the same hash tag or routed prefix. See [`crate::Client::atomic`].
    ///
    /// ```
    /// # let cluster = ringkv_testing::TestCluster::start(1)?;
    /// # let client = cluster.blocking_client()?;
    /// let commit = client.atomic().delete("{ada}cart").increment("{ada}orders", 1).commit()?;
    /// assert_eq!(commit.number(1), Some(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn atomic(&self) -> Atomic {
        Atomic { client: self.clone(), command: Default::default() }
    }

    forward! { via run;
        /// Sets a key if it has the `expected` version. See [`crate::Client::compare_and_set`].
        pub fn compare_and_set(&self, key: impl IntoBytes, expected: Option<u64>, value: impl IntoBytes)
            -> Result<Result<WriteAck, Mismatch>, Error>;
        /// Like [`Client::compare_and_set`], with per-call options. See [`crate::Client::compare_and_set_with`].
        pub fn compare_and_set_with(
            &self,
            key: impl IntoBytes,
            expected: Option<u64>,
            value: impl IntoBytes,
            options: &CallOptions,
        ) -> Result<Result<WriteAck, Mismatch>, Error>;
        /// Sets a key unless it exists. See [`crate::Client::put_if_absent`].
        pub fn put_if_absent(&self, key: impl IntoBytes, value: impl IntoBytes)
            -> Result<Result<WriteAck, Mismatch>, Error>;
        /// Like [`Client::put_if_absent`], with per-call options. See [`crate::Client::put_if_absent_with`].
        pub fn put_if_absent_with(&self, key: impl IntoBytes, value: impl IntoBytes, options: &CallOptions)
            -> Result<Result<WriteAck, Mismatch>, Error>;
        /// Deletes a key if it has the `expected` version. See [`crate::Client::compare_and_delete`].
        pub fn compare_and_delete(&self, key: impl IntoBytes, expected: u64)
            -> Result<Result<WriteAck, Mismatch>, Error>;
        /// Like [`Client::compare_and_delete`], with per-call options. See [`crate::Client::compare_and_delete_with`].
        pub fn compare_and_delete_with(&self, key: impl IntoBytes, expected: u64, options: &CallOptions)
            -> Result<Result<WriteAck, Mismatch>, Error>;
        /// Adds to a counter, and returns the sum. See [`crate::Client::increment`].
        pub fn increment(&self, key: impl IntoBytes, delta: i64) -> Result<i64, Error>;
        /// Like [`Client::increment`], with per-call options. See [`crate::Client::increment_with`].
        pub fn increment_with(&self, key: impl IntoBytes, delta: i64, options: &CallOptions) -> Result<i64, Error>;
        /// Appends to a value, and returns its new length. See [`crate::Client::append`].
        pub fn append(&self, key: impl IntoBytes, suffix: impl IntoBytes) -> Result<usize, Error>;
        /// Like [`Client::append`], with per-call options. See [`crate::Client::append_with`].
        pub fn append_with(&self, key: impl IntoBytes, suffix: impl IntoBytes, options: &CallOptions)
            -> Result<usize, Error>;
        /// Sets the TTL of a key, and returns whether the key exists. See [`crate::Client::expire`].
        pub fn expire(&self, key: impl IntoBytes, ttl: Duration) -> Result<bool, Error>;
        /// Like [`Client::expire`], with per-call options. See [`crate::Client::expire_with`].
        pub fn expire_with(&self, key: impl IntoBytes, ttl: Duration, options: &CallOptions) -> Result<bool, Error>;
        /// Removes the TTL of a key, and returns whether it had one. See [`crate::Client::persist`].
        pub fn persist(&self, key: impl IntoBytes) -> Result<bool, Error>;
        /// Like [`Client::persist`], with per-call options. See [`crate::Client::persist_with`].
        pub fn persist_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<bool, Error>;
        /// Returns the time until a key expires. See [`crate::Client::ttl`].
        pub fn ttl(&self, key: impl IntoBytes) -> Result<Ttl, Error>;
        /// Like [`Client::ttl`], with per-call options. See [`crate::Client::ttl_with`].
        pub fn ttl_with(&self, key: impl IntoBytes, options: &CallOptions) -> Result<Ttl, Error>;
    }

    /// Replaces a value by the result of `change`, without losing a concurrent write. See [`crate::Client::update`].
    pub fn update<V: IntoBytes>(
        &self,
        key: impl IntoBytes,
        change: impl FnMut(Option<&Value>) -> Option<V>,
    ) -> Result<Option<WriteAck>, Error> {
        self.update_with(key, change, &CallOptions::DEFAULT)
    }

    /// Like [`Client::update`], with per-call options. See [`crate::Client::update_with`].
    pub fn update_with<V: IntoBytes>(
        &self,
        key: impl IntoBytes,
        mut change: impl FnMut(Option<&Value>) -> Option<V>,
        options: &CallOptions,
    ) -> Result<Option<WriteAck>, Error> {
        let client = self.prepare()?.0;
        let mut update = Update::start(&client, key.into_bytes(), options);
        loop {
            let old = self.run(async |_| update.read().await)?;
            // `change` runs outside the runtime, so it may block and may use this client.
            let Some(new) = change(old.as_ref()).map(IntoBytes::into_bytes) else { return Ok(None) };
            if let Some(ack) = self.run(async |_| update.write(old, new).await)? {
                return Ok(Some(ack));
            }
        }
    }
}

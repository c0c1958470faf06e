//! The blocking handles of eventual keyspaces.

use super::{Client, forward};
use crate::eventual::{Settings, settings_methods};
use crate::{Bytes, Context, Error, IntoBytes, NodeId, ReplicaObject, Resolve, Stored, Versioned};

impl Client {
    /// Returns a handle for an eventual keyspace of the type `siblings`. See [`crate::Client::siblings`].
    ///
    /// ```
    /// # let cluster = ringkv_testing::TestCluster::start(1)?;
    /// # let client = cluster.blocking_client()?;
    /// # cluster.create_eventual_keyspace("carts", ringkv::Resolve::Siblings)?;
    /// let carts = client.siblings("carts")?;
    /// let seen = carts.get("alice")?;
    /// carts.w(1).put("alice", "eggs,milk", &seen.context)?;
    /// assert_eq!(carts.get("alice")?.values, ["eggs,milk"]);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn siblings(&self, name: &str) -> Result<Siblings, Error> {
        Ok(Siblings { client: self.typed(name, Resolve::Siblings)?, settings: Settings::default() })
    }

    /// Returns a handle for an eventual keyspace of the type `lww`. See [`crate::Client::lww`].
    pub fn lww(&self, name: &str) -> Result<Lww, Error> {
        Ok(Lww { client: self.typed(name, Resolve::Lww)?, settings: Settings::default() })
    }

    /// Returns a handle for an eventual keyspace of the type `set`. See [`crate::Client::set`].
    pub fn set(&self, name: &str) -> Result<Set, Error> {
        Ok(Set { client: self.typed(name, Resolve::Set)?, settings: Settings::default() })
    }

    /// Returns a handle for an eventual keyspace of the type `counter`. See [`crate::Client::counter`].
    pub fn counter(&self, name: &str) -> Result<Counter, Error> {
        Ok(Counter { client: self.typed(name, Resolve::Counter)?, settings: Settings::default() })
    }

    forward! { via run;
        /// Returns what each replica holds for a key of an eventual keyspace. See [`crate::Client::inspect`].
        pub fn inspect(&self, keyspace: &str, key: impl IntoBytes) -> Result<Vec<ReplicaObject>, Error>;
    }

    fn typed(&self, name: &str, resolve: Resolve) -> Result<Client, Error> {
        let keyspace = self.run(async |client| client.typed(name, resolve).await)?.keyspace;
        Ok(Client { keyspace, ..self.clone() })
    }
}

/// A blocking handle for an eventual keyspace that keeps concurrent values side by side. See [`crate::Siblings`].
#[derive(Clone, Debug)]
pub struct Siblings {
    client: Client,
    settings: Settings,
}

impl Siblings {
    forward! { via run;
        /// Reads the values of a key. See [`crate::Siblings::get`].
        pub fn get(&self, key: impl IntoBytes) -> Result<Versioned, Error>;
        /// Replaces the values that a read has seen. See [`crate::Siblings::put`].
        pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes, context: &Context) -> Result<Stored, Error>;
        /// Removes the values that a read has seen. See [`crate::Siblings::delete`].
        pub fn delete(&self, key: impl IntoBytes, context: &Context) -> Result<Stored, Error>;
    }

    fn run<T>(&self, call: impl AsyncFnOnce(crate::Siblings) -> Result<T, Error>) -> Result<T, Error> {
        self.client.run(async |client| call(crate::Siblings { client: client.clone(), settings: self.settings }).await)
    }
}

/// A blocking handle for an eventual keyspace in which the last writer wins. See [`crate::Lww`].
#[derive(Clone, Debug)]
pub struct Lww {
    client: Client,
    settings: Settings,
}

impl Lww {
    forward! { via run;
        /// Reads a key. See [`crate::Lww::get`].
        pub fn get(&self, key: impl IntoBytes) -> Result<Option<Bytes>, Error>;
        /// Sets a key. See [`crate::Lww::put`].
        pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) -> Result<Stored, Error>;
        /// Deletes a key. See [`crate::Lww::delete`].
        pub fn delete(&self, key: impl IntoBytes) -> Result<Stored, Error>;
    }

    fn run<T>(&self, call: impl AsyncFnOnce(crate::Lww) -> Result<T, Error>) -> Result<T, Error> {
        self.client.run(async |client| call(crate::Lww { client: client.clone(), settings: self.settings }).await)
    }
}

/// A blocking handle for an eventual keyspace of sets. See [`crate::Set`].
#[derive(Clone, Debug)]
pub struct Set {
    client: Client,
    settings: Settings,
}

impl Set {
    forward! { via run;
        /// Reads the elements of a set. See [`crate::Set::members`].
        pub fn members(&self, key: impl IntoBytes) -> Result<Versioned, Error>;
        /// Adds an element. See [`crate::Set::add`].
        pub fn add(&self, key: impl IntoBytes, element: impl IntoBytes) -> Result<Stored, Error>;
        /// Removes an element that a read has seen. See [`crate::Set::remove`].
        pub fn remove(&self, key: impl IntoBytes, element: impl IntoBytes, context: &Context) -> Result<Stored, Error>;
        /// Reads a set, and removes an element from it. See [`crate::Set::discard`].
        pub fn discard(&self, key: impl IntoBytes, element: impl IntoBytes) -> Result<bool, Error>;
    }

    fn run<T>(&self, call: impl AsyncFnOnce(crate::Set) -> Result<T, Error>) -> Result<T, Error> {
        self.client.run(async |client| call(crate::Set { client: client.clone(), settings: self.settings }).await)
    }
}

/// A blocking handle for an eventual keyspace of counters. See [`crate::Counter`].
#[derive(Clone, Debug)]
pub struct Counter {
    client: Client,
    settings: Settings,
}

impl Counter {
    forward! { via run;
        /// Reads a counter. See [`crate::Counter::get`].
        pub fn get(&self, key: impl IntoBytes) -> Result<i64, Error>;
        /// Adds to a counter. See [`crate::Counter::add`].
        pub fn add(&self, key: impl IntoBytes, amount: i64) -> Result<Stored, Error>;
    }

    fn run<T>(&self, call: impl AsyncFnOnce(crate::Counter) -> Result<T, Error>) -> Result<T, Error> {
        self.client.run(async |client| call(crate::Counter { client: client.clone(), settings: self.settings }).await)
    }
}

settings_methods!(Siblings, Lww, Set, Counter);

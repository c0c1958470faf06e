//! Maps the numbered databases of Redis to keyspaces.

use super::failure::Failure;
use bytes::Bytes;
use ringkv::{AdminError, Client, Error, KeyspaceId};
use ringkv_wire::ring::hash::Routing;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;

/// The number of databases, as in Redis' default configuration.
pub const DATABASES: u8 = 16;

/// The keyspace of one database.
#[derive(Debug)]
pub struct Database {
    /// A client for the keyspace.
    pub client: Client,
    /// The keyspace's ID.
    pub id: KeyspaceId,
    routing: Routing,
}

impl Database {
    /// Checks that one ringkv command can have all of `keys`.
    ///
    /// # Errors
    /// Redis' `CROSSSLOT` error, if the keys differ in the part that is hashed.
    pub fn check_one_slot<'k>(&self, keys: impl Iterator<Item = &'k Bytes>) -> Result<(), Failure> {
        let mut parts = keys.map(|key| self.routing.routing_key(key));
        let first = parts.next();
        if parts.all(|part| Some(part) == first) { Ok(()) } else { Err(Failure::CROSS_SLOT) }
    }
}

/// The databases that clients have used. Each follows its name if the keyspace is dropped and created again.
pub struct Databases {
    client: Client,
    /// The name of the keyspace of database 0.
    base: String,
    opened: RefCell<[Option<Rc<Database>>; DATABASES as usize]>,
    /// Lets one client at a time create a keyspace: each attempt takes a thread.
    creation: Mutex<()>,
    timeout: Duration,
}

impl Databases {
    /// Uses the keyspace `base` for database 0. A client waits at most `timeout` while another creates a keyspace.
    pub fn new(client: Client, base: String, timeout: Duration) -> Databases {
        Databases { client, base, opened: RefCell::default(), creation: Mutex::new(()), timeout }
    }

    fn name(&self, number: u8) -> String {
        match (number, self.base.as_str()) {
            (0, base) => base.into(),
            (_, "default") => format!("db{number}"),
            (_, base) => format!("{base}.db{number}"),
        }
    }

    /// Returns database `number`, which is below [`DATABASES`].
    ///
    /// # Errors
    /// Those of [`Databases::reopen`], on the first use.
    pub async fn open(&self, number: u8) -> Result<Rc<Database>, Failure> {
        let opened = self.opened.borrow()[usize::from(number)].clone();
        match opened {
            Some(database) => Ok(database),
            None => Box::pin(self.reopen(number)).await,
        }
    }

    /// Looks up the keyspace of database `number` again, and creates it if necessary, except for database 0.
    ///
    /// # Errors
    /// If the cluster does not answer, or the keyspace does not exist and is not created.
    pub async fn reopen(&self, number: u8) -> Result<Rc<Database>, Failure> {
        let name = self.name(number);
        let client = match self.client.keyspace(&name).await {
            Err(Error::NoKeyspace(_)) if number == 0 => return Err(Failure::DROPPED),
            Err(Error::NoKeyspace(_)) => self.create(&name).await?,
            found => found?,
        };
        let map = client.map().await?;
        let info = map.keyspace(&name).ok_or(Error::NoKeyspace(name))?;
        let database = Rc::new(Database { client, id: info.id, routing: info.routing });
        self.opened.borrow_mut()[usize::from(number)] = Some(database.clone());
        Ok(database)
    }

    async fn create(&self, name: &str) -> Result<Client, Failure> {
        let failure = |code: &str, cause: &dyn std::fmt::Display| {
            let remedy = format!("run `kvctl keyspace create {name}`");
            Failure::Text(format!("{code} cannot create the keyspace of this database: {cause}; {remedy}").into())
        };
        let turn = tokio::time::timeout(self.timeout, self.creation.lock()).await;
        let _turn = turn.map_err(|_| failure("NOTAPPLIED", &"an earlier attempt has not ended"))?;
        let exists = self.client.map().await?.keyspace(name).is_some();
        let created = if exists { Ok(()) } else { self.client.create_keyspace(name).await };
        // Another proxy may have created the keyspace in the meantime.
        match (self.client.keyspace(name).await, created) {
            (Err(_), Err(error @ AdminError::Refused(_))) => Err(failure("ERR", &error)),
            (Err(_), Err(error)) => Err(failure("NOTAPPLIED", &error)),
            (found, _) => Ok(found?),
        }
    }

    /// Runs `call` on database `number`. If the keyspace was dropped before the call had an effect, runs it once more
    /// on the keyspace's successor.
    ///
    /// # Errors
    /// Those of `call` and of [`Databases::reopen`].
    pub async fn with<T>(&self, number: u8, call: impl AsyncFn(&Database) -> Result<T, Failure>) -> Result<T, Failure> {
        match call(&*self.open(number).await?).await {
            Err(failure) if failure.is_keyspace_dropped() && failure.had_no_effect() => {
                call(&*self.reopen(number).await?).await
            }
            result => result,
        }
    }

    /// Returns a client for each database whose keyspace exists.
    ///
    /// # Errors
    /// If the cluster does not answer.
    pub async fn existing(&self) -> Result<Vec<Client>, Failure> {
        let (map, mut clients) = (self.client.refresh_map().await?, Vec::new());
        for name in (0..DATABASES).map(|number| self.name(number)).filter(|name| map.keyspace(name).is_some()) {
            clients.push(self.client.keyspace(&name).await?);
        }
        Ok(clients)
    }
}

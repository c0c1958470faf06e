//! Maps the numbered databases of Redis to keyspaces.

use super::failure::Failure;
use super::{Job, eventual};
use ringkv::eventual::{Lww, Resolve};
use ringkv::internal::{ClientExt, Detail, ErrorExt};
use ringkv::{Client, Error, ErrorKind};
use ringkv_net::admin::AdminError;
use ringkv_wire::ids::KeyspaceId;
use ringkv_wire::ring::topology::ClusterMap;
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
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
    /// The handle for the keyspace, if it is last-writer-wins.
    pub lww: Option<Lww>,
    /// The cluster map of the time at which the keyspace was looked up.
    pub map: Arc<ClusterMap>,
    name: String,
    /// The keyspace's type, if it is eventual.
    resolve: Option<Resolve>,
}

impl Database {
    /// Checks that the keyspace can run `job`.
    ///
    /// # Errors
    /// Those of [`eventual::check`], if the keyspace is eventual.
    pub fn check(&self, job: &Job) -> Result<(), Failure> {
        self.resolve.map_or(Ok(()), |resolve| eventual::check(job, &self.name, resolve))
    }

    /// Returns whether the keyspace is strong, and so can run every job.
    pub fn is_strong(&self) -> bool {
        self.resolve.is_none()
    }

    fn require_strong(&self) -> Result<&Database, Failure> {
        self.resolve.map_or(Ok(self), |resolve| Err(eventual::refusal(&self.name, resolve)))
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

    /// Returns the same databases, as `client` sees them.
    pub fn with_client(&self, client: Client) -> Databases {
        Databases::new(client, self.base.clone(), self.timeout)
    }

    /// Returns the client through which the keyspaces are looked up.
    pub fn client(&self) -> &Client {
        &self.client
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

    /// Like [`Databases::open`], but looks for a successor if the keyspace is eventual and does not `fit` a command.
    /// A refused command makes no call, so it would never find that the keyspace was dropped.
    pub async fn open_for(&self, number: u8, fits: impl Fn(&Database) -> bool) -> Result<Rc<Database>, Failure> {
        let database = self.open(number).await?;
        if fits(&database) {
            return Ok(database);
        }
        match Box::pin(tokio::time::timeout(eventual::OPTIONAL_CALL_TIMEOUT, self.client.refresh_map())).await {
            Ok(Ok(map)) if map.keyspace(&database.name).is_none_or(|info| info.id != database.id) => {
                Box::pin(self.reopen(number)).await
            }
            _ => Ok(database),
        }
    }

    /// Looks up the keyspace of database `number` again, and creates it if necessary, except for database 0.
    ///
    /// # Errors
    /// If the cluster does not answer, or the keyspace does not exist and is not created.
    pub async fn reopen(&self, number: u8) -> Result<Rc<Database>, Failure> {
        let name = self.name(number);
        let client = match self.client.keyspace(&name).await {
            Err(error) if error.kind() == ErrorKind::NoKeyspace && number == 0 => return Err(Failure::DROPPED),
            Err(error) if error.kind() == ErrorKind::NoKeyspace => self.create(&name).await?,
            found => found?,
        };
        let map = client.map().await?;
        let info = map.keyspace(&name).ok_or_else(|| Error::from(Detail::NoKeyspace(name.clone())))?;
        let resolve = info.eventual.map(|setting| setting.resolve);
        let lww = if resolve == Some(Resolve::Lww) { Some(client.lww(&name).await?) } else { None };
        let database = Rc::new(Database { client, id: info.id, lww, map: map.clone(), name, resolve });
        self.opened.borrow_mut()[usize::from(number)] = Some(database.clone());
        Ok(database)
    }

    async fn create(&self, name: &str) -> Result<Client, Failure> {
        let failure = |code: &str, cause: &dyn std::fmt::Display| {
            let remedy = format!("run `kvctl keyspace create {name}`");
            Failure::Text(format!("{code} cannot create the keyspace of this database: {cause}; {remedy}").into())
        };
        let guard = tokio::time::timeout(self.timeout, self.creation.lock()).await;
        let _guard = guard.map_err(|_| failure("NOTAPPLIED", &"an earlier attempt has not ended"))?;
        let exists = self.client.map().await?.keyspace(name).is_some();
        let created = if exists { Ok(()) } else { self.client.create_keyspace(name).await };
        // Another proxy may have created the keyspace in the meantime.
        match (self.client.keyspace(name).await, created) {
            (Err(_), Err(error)) => Err(match error.admin() {
                Some(AdminError::Refused(_)) => failure("ERR", &error),
                Some(AdminError::Denied(_)) => failure("NOPERM", &error),
                _ => failure("NOTAPPLIED", &error),
            }),
            (found, _) => Ok(found?),
        }
    }

    /// Runs `call` on database `number`. If the keyspace was dropped before the call had an effect, runs it once more
    /// on the keyspace's successor.
    ///
    /// # Errors
    /// Those of `call` and of [`Databases::reopen`], and a refusal if the keyspace is eventual.
    pub async fn with<T>(&self, number: u8, call: impl AsyncFn(&Database) -> Result<T, Failure>) -> Result<T, Failure> {
        let database = self.open_for(number, Database::is_strong).await?;
        match call(database.require_strong()?).await {
            Err(failure) if failure.is_keyspace_dropped() && failure.had_no_effect() => {
                call(self.reopen(number).await?.require_strong()?).await
            }
            result => result,
        }
    }

    /// Returns a client for each database whose keyspace exists.
    ///
    /// # Errors
    /// If the cluster does not answer, or one of the keyspaces is eventual.
    pub async fn existing(&self) -> Result<Vec<Client>, Failure> {
        let map = self.client.refresh_map().await?;
        let mut clients = Vec::new();
        for info in (0..DATABASES).filter_map(|number| map.keyspace(&self.name(number))) {
            if let Some(setting) = info.eventual {
                return Err(eventual::refusal(&info.name, setting.resolve));
            }
            clients.push(self.client.keyspace(&info.name).await?);
        }
        Ok(clients)
    }
}

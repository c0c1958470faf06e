//! A cluster that is a map in memory, and a location that fails, pauses and counts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use indicatif::ProgressBar;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ringkv_wire::ring::hash::Routing;

use crate::create::{Source, create};
use crate::layer::{Merge, verify};
use crate::location::{Entry, Location, Reply};
use crate::manifest::{BackupId, Gap, Manifest, Settings};
use crate::prune::{self, Retention};
use crate::record::Record;
use crate::repository::Repository;

/// The keyspaces of a cluster, with their records.
#[derive(Clone, Debug, Default)]
pub struct Data {
    pub keyspaces: Vec<(Settings, BTreeMap<Bytes, Record>)>,
    pub gaps: Vec<Gap>,
    unread: Option<Vec<Record>>,
    version: u64,
}

pub fn settings(id: u32, name: &str) -> Settings {
    Settings { id, name: name.into(), routing: Routing::HashTag, replicas: 3, watch_ms: None, eventual: None }
}

impl Data {
    /// Returns one keyspace with `keys` keys.
    pub fn with_keys(keys: usize) -> Data {
        let mut data = Data { keyspaces: vec![(settings(1, "default"), BTreeMap::new())], ..Data::default() };
        (0..keys).for_each(|key| data.put(key));
        data
    }

    /// Gives a key a new value of 100 bytes, which cannot be compressed.
    pub fn put(&mut self, key: usize) {
        self.version += 1;
        let mut value = vec![0; 100];
        StdRng::seed_from_u64(self.version).fill(&mut value[..]);
        self.insert(0, Record { key: name(key), value: Some(value.into()), version: self.version, expiry_ms: 0 });
    }

    pub fn insert(&mut self, keyspace: usize, record: Record) {
        self.keyspaces[keyspace].1.insert(record.key.clone(), record);
    }

    pub fn delete(&mut self, key: usize) {
        self.keyspaces[0].1.remove(&name(key));
    }

    pub fn records(&self) -> Vec<Record> {
        self.keyspaces.iter().flat_map(|(_, records)| records.values().cloned()).collect()
    }
}

fn name(key: usize) -> Bytes {
    format!("key{key:07}").into()
}

impl Source for Data {
    fn describe(&self) -> (String, u8, Vec<Settings>) {
        ("c1".repeat(16), 3, self.keyspaces.iter().map(|(settings, _)| settings.clone()).collect())
    }

    async fn start(&mut self, keyspace: &Settings) -> anyhow::Result<()> {
        let found = self.keyspaces.iter().find(|(settings, _)| settings == keyspace);
        self.unread = found.map(|(_, records)| records.values().cloned().collect());
        Ok(())
    }

    async fn next_page(&mut self) -> anyhow::Result<Option<Vec<Record>>> {
        Ok(self.unread.take())
    }

    fn gaps(&self) -> Vec<Gap> {
        self.gaps.clone()
    }

    async fn is_dropped(&mut self, _: &Settings) -> bool {
        false
    }
}

/// The failure of the request with the number `at`.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    pub at: usize,
    /// Whether the request takes effect, and only its reply is lost.
    pub is_applied: bool,
    /// Whether all later requests fail too, as if the process was killed.
    pub is_crash: bool,
}

#[derive(Debug, Default)]
pub struct State {
    pub files: BTreeMap<String, Bytes>,
    pub requests: usize,
    pub written_bytes: usize,
    pub fault: Option<Fault>,
    /// If set, each request first yields for a random time.
    pub pauses: Option<StdRng>,
}

#[derive(Clone, Debug, Default)]
pub struct Store {
    state: Arc<Mutex<State>>,
}

impl Store {
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no test panics with the lock")
    }

    /// Returns a store with a copy of the files, and without faults.
    pub fn fork(&self) -> Store {
        Store { state: Arc::new(Mutex::new(State { files: self.state().files.clone(), ..State::default() })) }
    }

    /// Returns a repository whose segments hold about 8 records.
    pub fn repository(&self) -> Repository {
        let mut repository = Repository::new(Arc::new(self.clone()));
        repository.segment_bytes = 1000;
        repository
    }

    pub fn names(&self) -> Vec<String> {
        self.state().files.keys().cloned().collect()
    }

    async fn request<T>(&self, run: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> anyhow::Result<T> {
        // Most pauses are short, and a few outlast a whole command.
        let pause =
            self.state().pauses.as_mut().map_or(0, |random| 1 << (random.random::<f64>().powi(5) * 12.0) as u32);
        for _ in 0..pause {
            tokio::task::yield_now().await;
        }
        let (number, fault) = {
            let mut state = self.state();
            state.requests += 1;
            (state.requests - 1, state.fault)
        };
        match fault {
            Some(Fault { at, is_applied: true, .. }) if number == at => drop(run(&mut self.state().files)),
            Some(Fault { at, is_crash, .. }) if number == at || (is_crash && number > at) => {}
            _ => return Ok(run(&mut self.state().files)),
        }
        anyhow::bail!("injected failure")
    }
}

impl Location for Store {
    fn put<'a>(&'a self, name: &'a str, body: Bytes) -> Reply<'a, ()> {
        self.state().written_bytes += body.len();
        Box::pin(self.request(|files| drop(files.insert(name.to_owned(), body))))
    }

    fn get<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        Box::pin(self.request(|files| files.get(name).cloned()))
    }

    fn delete<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        Box::pin(self.request(|files| drop(files.remove(name))))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Entry>> {
        let entry = move |(path, body): (&String, &Bytes)| {
            let mut parts = path.strip_prefix(folder)?.strip_prefix('/')?.split('/');
            Some(Entry { name: parts.next()?.to_owned(), bytes: parts.next().is_none().then_some(body.len() as u64) })
        };
        Box::pin(self.request(move |files| files.iter().filter_map(entry).collect()))
    }
}

/// Returns the ID of a backup that began `number` seconds into 2026.
pub fn id(number: u64) -> BackupId {
    BackupId { started_ms: 1_767_225_600_000 + number * 1000, random: 0xabcd_0000 + number as u32 }
}

pub async fn back_up(repository: &Repository, data: &Data, number: u64, is_full: bool) -> anyhow::Result<Manifest> {
    create(repository, &mut data.clone(), (id(number), is_full), &ProgressBar::hidden()).await
}

/// Prunes all but the `newest` backups, `age_ms` after the first one began.
pub async fn prune(repository: &Repository, newest: usize, age_ms: u64) -> anyhow::Result<u64> {
    let plan = prune::plan(repository, Retention { newest, within_ms: 0 }, id(0).started_ms + age_ms).await?;
    prune::prune(repository, &plan).await
}

/// Verifies a backup, and returns its records.
pub async fn read(repository: &Repository, id: BackupId) -> anyhow::Result<Vec<Record>> {
    let ((_, manifest), mut records) = (repository.find(Some(id)).await?, Vec::new());
    verify(repository, &manifest, &ProgressBar::hidden()).await?;
    for keyspace in &manifest.keyspaces {
        let mut merge = Merge::open(repository, &keyspace.layers).await?;
        while let Some(record) = merge.next().await? {
            records.push(record);
        }
    }
    Ok(records)
}

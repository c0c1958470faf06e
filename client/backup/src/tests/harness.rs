//! A cluster that is a map in memory, and a location that fails, pauses and counts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ringkv::Part;
use ringkv_wire::ids::ShardId;
use ringkv_wire::ring::hash::Routing;
use tokio::sync::Semaphore;

use crate::Jobs;
use crate::create::{self, Doubt, Page, Plan, Source, Unavailable, View, Written};
use crate::layer::Merge;
use crate::layer::record::Record;
use crate::location::{Entry, Location, Reply};
use crate::manifest::{BackupId, FORMAT, Filter, Gap, Level, LogCursor, Manifest, Reading, Settings, Unit};
use crate::prune::{self, Retention};
use crate::reporter::Silent;
use crate::repository::{Full, Key, Repository};
use crate::verify::verify;

/// The keyspaces of a cluster, with their records.
#[derive(Clone, Debug, Default)]
pub struct Data {
    pub keyspaces: Vec<(Settings, BTreeMap<Bytes, Record>)>,
    pub gaps: Vec<Gap>,
    /// The base-2 logarithm of the number of shards.
    pub shard_bits: u8,
    /// The levels at which the first shard cannot be opened.
    pub unavailable: Vec<Level>,
    /// Whether the first shard's snapshot has other values, and is lost before the end of the last keyspace.
    pub loses_snapshot: bool,
    pub requires_snapshot: bool,
    pub compares: bool,
    pub verifies: bool,
    /// The writes to the first keyspace, which all shards share, and the number of those that have expired.
    pub log: Vec<Record>,
    pub log_start: usize,
    pub now_ms: u64,
    /// If set, no shard opens until this is closed.
    pub gate: Option<Arc<Semaphore>>,
    version: u64,
}

pub fn settings(id: u32, name: &str) -> Settings {
    Settings { id, pool: 1, name: name.into(), routing: Routing::HashTag, replicas: 3, watch_ms: None, eventual: None }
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
        self.log.extend((keyspace == 0).then(|| record.clone()));
        self.keyspaces[keyspace].1.insert(record.key.clone(), record);
    }

    pub fn delete(&mut self, key: usize) {
        self.log.push(Record::deletion(name(key)));
        self.keyspaces[0].1.remove(&name(key));
    }

    /// Returns the ring position of a key in the first keyspace.
    pub fn position(&self, key: usize) -> u32 {
        Routing::HashTag.position(ringkv_wire::ids::KeyspaceId(1), &name(key)).0
    }

    /// Gives the first keyspace a change log.
    pub fn watched(mut self) -> Data {
        self.keyspaces[0].0.watch_ms = Some(3_600_000);
        self
    }

    pub fn records(&self) -> Vec<Record> {
        self.keyspaces.iter().flat_map(|(_, records)| records.values().cloned()).collect()
    }
}

fn name(key: usize) -> Bytes {
    format!("key{key:07}").into()
}

impl Source for Data {
    fn open<'a>(&'a self, unit: &'a Unit, level: Level) -> Reply<'a, Box<dyn View + 'a>> {
        let shard = unit.shard.range_index() as u8;
        Box::pin(async move {
            if let Some(gate) = &self.gate {
                gate.acquire().await.expect_err("the gate has no permits");
            }
            anyhow::ensure!(shard > 0 || !self.unavailable.contains(&level), Unavailable(format!("no {level:?}")));
            let is_lost = shard == 0 && level == Level::Snapshot && self.loses_snapshot;
            Ok(Box::new(Shard { data: self, range: unit.range, is_lost }) as Box<dyn View>)
        })
    }

    fn is_dropped(&self, keyspace: u32) -> BoxFuture<'_, bool> {
        Box::pin(async move { self.keyspaces.iter().all(|(settings, _)| settings.id != keyspace) })
    }

    fn now_ms(&self) -> u64 {
        self.now_ms
    }
}

struct Shard<'a> {
    data: &'a Data,
    range: (u32, u32),
    is_lost: bool,
}

impl Shard<'_> {
    fn own<'a>(&self, keyspace: &Settings, records: impl Iterator<Item = &'a Record>) -> Vec<Record> {
        let filter = Filter { keyspace: keyspace.id, routing: keyspace.routing, range: self.range };
        records.filter(|record| filter.contains(&record.key)).cloned().collect()
    }
}

impl View for Shard<'_> {
    fn pages<'a>(&'a self, keyspace: &'a Settings) -> BoxStream<'a, anyhow::Result<Page>> {
        let Shard { data, is_lost, .. } = *self;
        let Some((_, all)) = data.keyspaces.iter().find(|it| it.0 == *keyspace) else {
            return stream::iter([Err(anyhow::anyhow!("the keyspace was dropped"))]).boxed();
        };
        let mut records = self.own(keyspace, all.values());
        records.iter_mut().filter(|_| is_lost).for_each(|record| record.value = Some("earlier".into()));
        let loss = data.keyspaces.last().filter(|last| is_lost && last.0 == *keyspace);
        let loss = loss.map(|_| Err(Unavailable("lost".into()).into()));
        stream::iter([Ok((records, data.gaps.first().cloned()))].into_iter().chain(loss)).boxed()
    }

    fn changes<'a>(&'a self, keyspace: &'a Settings, cursor: LogCursor) -> BoxStream<'a, anyhow::Result<Vec<Record>>> {
        if (cursor.record as usize) < self.data.log_start {
            return stream::iter([Err(Doubt(Reading::Gap).into())]).boxed();
        }
        let pages = self.data.log[cursor.record as usize..].chunks(5);
        stream::iter(pages.map(|page| Ok(self.own(keyspace, page.iter())))).boxed()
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

/// A wrong answer of the location about one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answer {
    NotFound,
    /// A read returns a gateway's page.
    ErrorPage,
    /// A listing lacks the file.
    Unlisted,
    /// A listing of the file's folder ends before the file.
    ShortListing,
}

/// The requests about the file `name` that get a wrong answer.
#[derive(Clone, Debug)]
pub struct WrongAnswers {
    pub name: String,
    pub answer: Answer,
    /// The numbers of these requests, among those that could get the answer.
    pub numbers: Range<usize>,
    pub requests: usize,
}

#[derive(Debug, Default)]
pub struct State {
    pub files: BTreeMap<String, Bytes>,
    pub requests: usize,
    pub written_bytes: usize,
    pub read_bytes: usize,
    pub capacity_bytes: Option<usize>,
    pub fault: Option<Fault>,
    pub wrong_answers: Option<WrongAnswers>,
    pub is_encrypted: bool,
    /// If set, each request first yields for a random time.
    pub pauses: Option<StdRng>,
    /// The virtual time of the pauses, and the ends of those that are running.
    now: u64,
    pause_ends: BTreeSet<u64>,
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
        let State { ref files, is_encrypted, .. } = *self.state();
        Store { state: Arc::new(Mutex::new(State { files: files.clone(), is_encrypted, ..State::default() })) }
    }

    /// Returns a repository whose segments hold about 8 records.
    pub fn repository(&self) -> Repository {
        let mut repository = Repository::new(Arc::new(self.clone()));
        repository.segment_bytes = 1000;
        // Every unfinished backup then counts as idle, which is the worst case for its safety.
        repository.idle_after = Duration::ZERO;
        repository.key = Key::new([7; 32]).filter(|_| self.state().is_encrypted);
        repository
    }

    pub fn names(&self) -> Vec<String> {
        self.state().files.keys().cloned().collect()
    }

    pub fn used_bytes(&self) -> usize {
        self.state().files.values().map(Bytes::len).sum()
    }

    /// Returns the name of a file that `is_concerned` accepts, if the present request gets `answer` about it.
    fn answers(&self, answer: Answer, is_concerned: impl Fn(&str) -> bool) -> Option<String> {
        let mut state = self.state();
        let wrong = state.wrong_answers.as_mut().filter(|it| it.answer == answer && is_concerned(&it.name))?;
        wrong.requests += 1;
        wrong.numbers.contains(&(wrong.requests - 1)).then(|| wrong.name.clone())
    }

    async fn request<T>(&self, run: impl FnOnce(&mut BTreeMap<String, Bytes>) -> T) -> anyhow::Result<T> {
        // Most pauses are short, and a few outlast a whole command.
        let pause =
            self.state().pauses.as_mut().map_or(0, |random| 1 << (random.random::<f64>().powi(5) * 12.0) as u32);
        let end = self.state().now + pause;
        self.state().pause_ends.insert(end);
        while self.state().now < end {
            let before = self.state().now;
            tokio::task::yield_now().await;
            // Once the other tasks have run, the time skips to the next end of a pause.
            let mut state = self.state();
            if state.now == before {
                state.now = state.pause_ends.pop_first().unwrap_or(end);
            }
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
        let capacity_bytes = self.state().capacity_bytes;
        if capacity_bytes.is_some_and(|capacity| self.used_bytes() + body.len() > capacity) {
            return Box::pin(async move { Err(Full(format!("cannot write {name}")).into()) });
        }
        Box::pin(self.request(|files| drop(files.insert(name.to_owned(), body))))
    }

    fn get<'a>(&'a self, name: &'a str) -> Reply<'a, Option<Bytes>> {
        let bytes = self.state().files.get(name).map_or(0, Bytes::len);
        self.state().read_bytes += bytes;
        let is_hidden = self.answers(Answer::NotFound, |it| it == name).is_some();
        let page = self.answers(Answer::ErrorPage, |it| it == name).map(|_| Bytes::from("<html>Sorry</html>"));
        Box::pin(self.request(move |files| page.or(files.get(name).cloned()).filter(|_| !is_hidden)))
    }

    fn delete<'a>(&'a self, name: &'a str) -> Reply<'a, ()> {
        Box::pin(self.request(|files| drop(files.remove(name))))
    }

    fn list<'a>(&'a self, folder: &'a str) -> Reply<'a, Vec<Entry>> {
        let entry = move |(path, body): (&String, &Bytes)| {
            let mut parts = path.strip_prefix(folder)?.strip_prefix('/')?.split('/');
            Some(Entry { name: parts.next()?.to_owned(), bytes: parts.next().is_none().then_some(body.len() as u64) })
        };
        let is_in_folder = |name: &str| name.rsplit_once('/').is_some_and(|(parent, _)| parent == folder);
        let unlisted = self.answers(Answer::Unlisted, is_in_folder);
        let end = self.answers(Answer::ShortListing, is_in_folder);
        let is_listed =
            move |path: &String| Some(path) != unlisted.as_ref() && end.as_ref().is_none_or(|end| path < end);
        Box::pin(
            self.request(move |files| files.iter().filter(|(path, _)| is_listed(path)).filter_map(entry).collect()),
        )
    }
}

/// Returns the ID of a backup that began `number` seconds into 2026.
pub fn id(number: u64) -> BackupId {
    BackupId { started_ms: 1_767_225_600_000 + number * 1000, random: 0xabcd_0000 + number as u32 }
}

pub fn jobs() -> Jobs {
    Jobs { limit: 2, reporter: Arc::new(Silent) }
}

pub async fn begin(repository: &Repository, data: &Data, number: u64, is_full: bool) -> anyhow::Result<()> {
    let units = (0..1 << data.shard_bits).map(|index| ShardId::new(1, index)).map(|shard| {
        let (first, last) = shard.hash_range(data.shard_bits).into_inner();
        Unit { shard, range: (first.0, last.0), level: Level::Snapshot, cause: None, slices: Vec::new() }
    });
    let draft = Manifest {
        format: FORMAT,
        cluster: "c1".repeat(16),
        started_ms: id(number).started_ms,
        as_of_ms: id(number).started_ms,
        default_replicas: 3,
        keyspaces: data.keyspaces.iter().map(|(settings, _)| settings.clone()).collect(),
        units: units.collect(),
        ..Manifest::default()
    };
    repository.claim(&draft.cluster, &Silent).await?;
    let cursor = LogCursor { since_epoch: 1, record: data.log.len() as u64, last_write: None };
    let cursors = vec![Vec::from_iter(draft.keyspaces[0].watch_ms.map(|_| (1, cursor))); draft.units.len()];
    let Data { requires_snapshot, compares, verifies, .. } = *data;
    let plan = Plan { draft, requires_snapshot, compares, verifies, cursors, ..Plan::default() };
    let base = repository.catalog().await?.complete.pop_last().filter(|_| !is_full);
    create::begin(repository, id(number), plan, base, &Silent).await
}

pub async fn resume(repository: &Repository, data: &Data, number: u64, part: Part) -> anyhow::Result<Written> {
    let plan = create::read_plan(repository, id(number)).await?;
    create::write(repository, (id(number), plan), Arc::new(data.clone()), (part, &jobs())).await
}

pub async fn back_up(repository: &Repository, data: &Data, number: u64, is_full: bool) -> anyhow::Result<Manifest> {
    begin(repository, data, number, is_full).await?;
    Ok(resume(repository, data, number, Part::WHOLE).await?.manifest.expect("no other part is left"))
}

/// Prunes all but the `newest` backups.
pub async fn prune(repository: &Repository, newest: usize) -> anyhow::Result<u64> {
    let plan = prune::plan(repository, Retention { newest, within_ms: 0 }, &jobs()).await?;
    Ok(prune::prune(repository, &plan).await?.freed_bytes)
}

/// Verifies a backup, and returns its records in the order of [`Data::records`].
pub async fn read(repository: &Repository, id: BackupId) -> anyhow::Result<Vec<Record>> {
    let (_, manifest) = repository.find(Some(id)).await?;
    let mut records = Vec::new();
    verify(repository, &manifest, Part::WHOLE, &jobs()).await?.check()?;
    for slice in manifest.slices() {
        let mut merge = Merge::open(repository, slice).await?;
        while let Some(record) = merge.next().await? {
            records.push((slice.keyspace, record));
        }
    }
    records.sort_by(|a, b| (a.0, &a.1.key).cmp(&(b.0, &b.1.key)));
    Ok(records.into_iter().map(|(_, record)| record).collect())
}

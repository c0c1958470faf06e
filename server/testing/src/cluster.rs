//! The test cluster: founding it, its clients, and the calls that stop, start and await its nodes.

use crate::Error;
use crate::descriptors::Share;
use crate::node::Node;
use crate::survey::{self, Checked, Obstacle, Targets};
use kvnode::boot::embedded::{self, EmbeddedNode};
use ringkv::eventual::Resolve;
use ringkv::{Builder, Client, Credential, blocking};
use ringkv_admin::wait::{Wait, WaitError};
use ringkv_admin::{Admin, KeyspaceOptions, ShardId, Survey};
use ringkv_pki::{Trust, now_s};
use ringkv_wire::access::Token;
use ringkv_wire::address::Address;
use ringkv_wire::eventual::EventualSetting;
use ringkv_wire::ids::NodeId;
use ringkv_wire::msg::admin::{InitOptions, SettingsChange};
use ringkv_wire::ring::topology::DEFAULT_KEYSPACE;
use std::time::{Duration, Instant};
use std::{fmt, io, thread};
use tempfile::TempDir;

/// The most nodes of a cluster. A cluster of this size fits into the usual limit of 1,024 file descriptors.
pub(crate) const NODES_MAX: usize = 12;
/// The time after which a wait fails. It is generous, because tests run unoptimized and on busy machines.
pub(crate) const WAIT_LIMIT: Duration = Duration::from_secs(60);
/// The fewest shards of a pool. Several shards show an application's mistakes with hash tags, and each one costs CPU.
const SHARDS_MIN: usize = 4;
/// How long [`TestCluster::leader`] waits for the leadership to reach the preferred node.
const BALANCE_LIMIT: Duration = Duration::from_secs(5);

/// A cluster of real nodes on threads of this process, with its data in a temporary directory.
///
/// Dropping the cluster ends its threads and deletes its data, so keep it in a variable for as long as its clients are
/// in use. The methods that are not async block. They work on any thread, also inside a tokio runtime.
///
/// A method that waits for the nodes fails with [`Error::Timeout`] after 60 s, and with [`Error::NodeFailed`] if a node
/// fails. A method that takes a node fails with [`Error::NoSuchNode`] if the cluster has no such node.
#[must_use = "dropping the cluster stops it"]
pub struct TestCluster {
    // The nodes are dropped first, because they use the directory.
    nodes: Vec<Node>,
    dir: TempDir,
    credential: Option<Credential>,
    _descriptors: Share,
}

impl TestCluster {
    /// Starts a cluster of 1 to 12 nodes, with the IDs 1, 2, ..., and waits until it serves.
    ///
    /// The cluster has the empty keyspace `default`. Each key has 3 replicas, or one on each node if there are fewer.
    /// If the other clusters of the process leave too few file descriptors, the call first waits for one to end.
    ///
    /// ```
    /// let cluster = ringkv_testing::TestCluster::start(1)?;
    /// assert_eq!(cluster.blocking_client()?.get("key").wait()?, None);
    /// # Ok::<(), ringkv_testing::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::NodeCount`], [`Error::OpenFiles`], or [`Error::Io`] if no directory, port or thread is available.
    pub fn start(nodes: usize) -> Result<TestCluster, Error> {
        TestCluster::start_with(nodes, None)
    }

    /// Like [`TestCluster::start`], but the cluster uses TLS and requires a credential. The clients of the cluster's
    /// methods have that of the administrator.
    ///
    /// ```
    /// let cluster = ringkv_testing::TestCluster::start_secured(1)?;
    /// let builder = ringkv::Client::builder().seeds(cluster.seeds()).credential(cluster.credential());
    /// assert_eq!(builder.connect_blocking()?.get("key").wait()?, None);
    /// # Ok::<(), ringkv_testing::Error>(())
    /// ```
    ///
    /// # Errors
    /// Those of [`TestCluster::start`].
    pub fn start_secured(nodes: usize) -> Result<TestCluster, Error> {
        let trust = Trust::with_authority(now_s()).map_err(io::Error::other).map_err(Error::io("create its CA"))?;
        TestCluster::start_with(nodes, Some(&trust))
    }

    fn start_with(nodes: usize, trust: Option<&Trust>) -> Result<TestCluster, Error> {
        if !(1..=NODES_MAX).contains(&nodes) {
            return Err(Error::NodeCount(nodes));
        }
        let _descriptors = Share::take(nodes as u64)?;
        let dir = TempDir::with_prefix("ringkv-test-").map_err(Error::io("create its temporary directory"))?;
        let node = |id| Node::new(NodeId(id), dir.path(), trust.is_some());
        let nodes = (1..).take(nodes).map(node).collect::<Result<_, _>>()?;
        let token = Token::generate(rand::random());
        let credential = trust.and_then(Trust::pin).map(|pin| Credential::new(vec![pin], token.to_bytes()));
        let cluster = TestCluster { nodes, dir, credential, _descriptors };
        let configs: Vec<_> = cluster.nodes.iter().map(|node| node.config.clone()).collect();
        // A large test cluster would otherwise split its shards while the test runs.
        let settings = SettingsChange { auto_split: Some(false), ..SettingsChange::default() };
        let admin_token = trust.map(|_| token.hash());
        let options = InitOptions { shards: cluster.shards(), settings, admin_token, ..InitOptions::default() };
        let founded = embedded::found(&configs, &options, trust);
        founded.map_err(io::Error::other).map_err(Error::io("create its data directories"))?;
        cluster.nodes.iter().try_for_each(Node::restart)?;
        cluster.wait_until_healthy()?;
        Ok(cluster)
    }

    /// Returns the IDs of all nodes, running or not, in ascending order.
    pub fn nodes(&self) -> Vec<NodeId> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// Returns the `127.0.0.1:port` of all nodes, in the order of their IDs. A restart does not change them.
    pub fn seeds(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.config.listen.to_string()).collect()
    }

    /// Returns the administrator's credential, or `None` if the cluster is not secured.
    pub fn credential(&self) -> Option<Credential> {
        self.credential.clone()
    }

    /// Returns a client builder that has the cluster's seeds and credential, for a client with other settings.
    pub fn builder(&self) -> Builder {
        Client::builder().seeds(self.seeds()).credential(self.credential())
    }

    /// Connects a new async client to the keyspace `default`, on the current tokio runtime.
    ///
    /// # Errors
    /// [`Error::TooFewNodes`] if no node runs, and the errors of [`Builder::connect`].
    pub async fn client(&self) -> Result<Client, Error> {
        self.running()?;
        Ok(self.builder().connect().await?)
    }

    /// Connects a new blocking client to the keyspace `default`.
    ///
    /// # Errors
    /// Those of [`TestCluster::client`].
    pub fn blocking_client(&self) -> Result<blocking::Client, Error> {
        self.running()?;
        Ok(self.builder().connect_blocking()?)
    }

    /// Connects a new handle for administration, on the current tokio runtime. Its calls time out after 60 s.
    ///
    /// # Errors
    /// [`Error::TooFewNodes`] if no node runs, and [`Error::Admin`] if the node does not answer.
    pub async fn admin(&self) -> Result<Admin, Error> {
        Ok(self.admin_builder()?.timeout(WAIT_LIMIT).connect().await?)
    }

    /// Creates an empty strong keyspace, and waits until it serves. [`Client::keyspace`] returns a client for it.
    ///
    /// # Errors
    /// [`Error::Admin`] if the name is invalid or in use, and [`Error::TooFewNodes`] without a running majority.
    pub fn create_keyspace(&self, name: &str) -> Result<(), Error> {
        self.create(name, None)
    }

    /// Creates an empty eventual keyspace of the data type `resolve`, and waits until it serves. R and W are a majority
    /// of the replicas.
    ///
    /// # Errors
    /// Those of [`TestCluster::create_keyspace`].
    pub fn create_eventual_keyspace(&self, name: &str, resolve: Resolve) -> Result<(), Error> {
        self.create(name, Some(EventualSetting { resolve, read_quorum: None, write_quorum: None }))
    }

    /// Shuts `node` down as SIGTERM would: it first hands its leaderships to other nodes. Its data stays.
    ///
    /// On return, the node's threads have ended and its port refuses connections.
    ///
    /// # Errors
    /// [`Error::AlreadyStopped`] if the node does not run.
    pub fn stop(&self, node: NodeId) -> Result<(), Error> {
        self.node(node)?.end(EmbeddedNode::shutdown)
    }

    /// Ends `node` as SIGKILL would: it hands nothing over, flushes nothing, and leaves its requests unanswered.
    ///
    /// The other nodes have to elect new leaders, and a restart has to recover from the WAL. This is not a power loss:
    /// the disk writes that the node has started still complete.
    ///
    /// # Errors
    /// [`Error::AlreadyStopped`] if the node does not run.
    pub fn kill(&self, node: NodeId) -> Result<(), Error> {
        self.node(node)?.end(EmbeddedNode::abort)
    }

    /// Starts `node` again with its data and its address. If the node is running, the call first stops it.
    ///
    /// The call returns when the node has recovered its files. It may still be behind the other nodes; see
    /// [`TestCluster::wait_until_healthy`].
    ///
    /// # Errors
    /// [`Error::NodeFailed`] if the node cannot start.
    pub fn restart(&self, node: NodeId) -> Result<(), Error> {
        self.node(node)?.restart()?;
        self.wait_for(|_| Ok(()))
    }

    /// Returns whether `node` is a node of the cluster and runs.
    pub fn is_running(&self, node: NodeId) -> bool {
        self.node(node).is_ok_and(Node::is_running)
    }

    /// Returns the node that leads `key` in the keyspace `default`. See [`TestCluster::leader_in`].
    ///
    /// # Errors
    /// Those of [`TestCluster::leader_in`].
    pub fn leader(&self, key: impl AsRef<[u8]>) -> Result<NodeId, Error> {
        self.leader_in(DEFAULT_KEYSPACE, key)
    }

    /// Returns the node that leads `key` in a strong keyspace. The key need not exist. During an election, it waits.
    ///
    /// Soon after a node starts, the cluster moves leaderships to spread them evenly. The call waits up to 5 s for such
    /// a move, so that its result stays true. An overloaded machine can still cause an election at any time.
    ///
    /// # Errors
    /// [`Error::NoSuchKeyspace`], [`Error::Leaderless`] for an eventual keyspace, and [`Error::TooFewNodes`] unless a
    /// majority of the key's replicas runs.
    pub fn leader_in(&self, keyspace: &str, key: impl AsRef<[u8]>) -> Result<NodeId, Error> {
        let key = key.as_ref();
        let since = Instant::now();
        self.wait_for(|survey| {
            let missing = || Error::NoSuchKeyspace(keyspace.into());
            let info = survey.map.keyspace(keyspace).ok_or_else(missing)?;
            if info.eventual.is_some() {
                return Err(Error::Leaderless(keyspace.into()).into());
            }
            let shard = survey.map.shard_of(info.id, key).ok_or_else(missing)?;
            let leader = survey::leader(survey, shard.id)?;
            let preferred = shard.stores().next().filter(|&store| survey.status(store).is_some());
            if preferred.is_some_and(|store| store.node != leader) && since.elapsed() < BALANCE_LIMIT {
                return Err(Obstacle::NotYet(format!("the leadership of shard {} is about to move", shard.id)));
            }
            Ok(leader)
        })
    }

    /// Waits until the running nodes serve all keys. Stopped nodes stay stopped, and the call does not wait for them.
    ///
    /// Each strong shard then has a leader, and its running replicas have applied all writes from before the call. The
    /// running replicas of eventual shards accept requests, but may still be exchanging earlier writes.
    ///
    /// # Errors
    /// [`Error::TooFewNodes`] at once if the stopped nodes leave a strong shard without a majority.
    pub fn wait_until_healthy(&self) -> Result<(), Error> {
        let mut targets = Targets::default();
        self.wait_for(|survey| survey::check_health(survey, &mut targets))
    }

    /// Returns the data directory of `node`, which is deleted together with the cluster.
    ///
    /// # Errors
    /// Fails if the cluster has no such node.
    pub fn data_dir(&self, node: NodeId) -> Result<&std::path::Path, Error> {
        Ok(&self.node(node)?.config.data_dir)
    }

    fn create(&self, name: &str, eventual: Option<EventualSetting>) -> Result<(), Error> {
        self.wait_for(|survey| survey::leader(survey, ShardId::META))?;
        let options = KeyspaceOptions { shards: self.shards(), eventual, ..KeyspaceOptions::default() };
        block_on(async { Ok(self.admin().await?.create_keyspace(name, options).await?) })?;
        self.wait_for(|survey| survey::check_keyspace(survey, name))
    }

    /// Returns options whose only seed is a running node.
    pub(crate) fn admin_builder(&self) -> Result<ringkv_admin::Builder, Error> {
        let seed = self.running()?.into_iter().map(|(_, address)| address).take(1);
        Ok(Admin::builder().seeds(seed).credential(self.credential()))
    }

    /// Returns the shard count of a pool. It gives each node replicas.
    fn shards(&self) -> Option<u32> {
        u32::try_from(self.nodes.len().next_power_of_two().max(SHARDS_MIN)).ok()
    }

    fn node(&self, id: NodeId) -> Result<&Node, Error> {
        self.nodes.iter().find(|node| node.id == id).ok_or(Error::NoSuchNode { node: id, count: self.nodes.len() })
    }

    /// Returns the running nodes, of which there is at least one.
    pub(crate) fn running(&self) -> Result<Vec<(NodeId, Address)>, Error> {
        self.nodes.iter().try_for_each(Node::reap)?;
        let running = self.nodes.iter().filter(|node| node.is_running());
        let running: Vec<_> = running.map(|node| (node.id, node.config.advertise.clone())).collect();
        if running.is_empty() { Err(Error::TooFewNodes("no node is running".into())) } else { Ok(running) }
    }

    /// Surveys the running nodes until all of them answer and `check` passes.
    fn wait_for<T: Send>(&self, check: impl FnMut(&Survey) -> Result<T, Obstacle> + Send) -> Result<T, Error> {
        block_on(async {
            match Wait::new(WAIT_LIMIT).run(&mut Checked { cluster: self, check }).await {
                Ok(result) => result,
                Err(WaitError::TimedOut(missing) | WaitError::Cancelled(missing)) => Err(Error::Timeout(missing)),
                Err(WaitError::Failed(error)) => Err(error.into()),
            }
        })
    }
}

impl fmt::Debug for TestCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestCluster").field("seeds", &self.seeds()).field("dir", &self.dir.path()).finish()
    }
}

/// Runs `call` on a thread and a runtime of its own. The caller's thread may be running another runtime, whose clock
/// may be paused.
fn block_on<T: Send>(call: impl Future<Output = Result<T, Error>> + Send) -> Result<T, Error> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("ringkv-testing".into()).spawn_scoped(scope, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build();
            runtime.map_err(Error::io("create a runtime"))?.block_on(call)
        });
        thread.map_err(Error::io("start a thread"))?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

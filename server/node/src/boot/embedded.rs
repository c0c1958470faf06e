//! Nodes that run on threads of another program, such as the tests of an application.
//!
//! An embedded node installs no signal handler, logger or panic hook, and leaves the umask, the resource limits and the
//! allocator alone. It has one store on the epoll host, and ends all its threads when it stops.

use crate::boot::{Core, main_runtime, run_for};
use crate::config::{Config, ConfigError, Flags, StoreSettings};
use crate::data_dir::DataDir;
use crate::error::NodeError;
use crate::host::core_thread::CoreMessage;
use crate::supervisor::Owner;
use crate::tls::Tls;
use ringkv_wire::ids::ClusterId;
use ringkv_wire::msg::admin::InitOptions;
use rustix::process::{Resource, getrlimit};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread::JoinHandle;
use tokio::sync::mpsc::{Sender, channel};

/// The stack of the thread that takes the place of `kvnode`'s main thread. Linux gives a main thread as much.
const STACK_BYTES: usize = 8 << 20;
/// The memory budget, which has room for values of the maximum size. A node allocates it only as its data grows.
const MEMORY_BYTES: u64 = 256 << 20;
/// The size of a WAL segment. A store fills its segments with zeros before it serves, so small ones start faster.
const SEGMENT_BYTES: u64 = 1 << 20;

/// A node that runs on threads of this process. Dropping it has the effect of [`EmbeddedNode::abort`].
#[derive(Debug)]
pub struct EmbeddedNode {
    requests: Option<Sender<()>>,
    thread: Option<JoinHandle<Result<(), NodeError>>>,
}

/// Returns the settings of a small node with its files in `data_dir`, which listens on the loopback address `listen`.
///
/// # Errors
/// Fails if `listen` is not a loopback address with a port.
pub fn config(data_dir: PathBuf, listen: SocketAddr) -> Result<Config, ConfigError> {
    let config = Config::load(Flags {
        data_dir: Some(data_dir),
        listen: Some(listen.to_string()),
        stores: Some(1),
        pin: Some("none".into()),
        io_backend: Some("epoll".into()),
        ..Flags::default()
    })?;
    let store = StoreSettings { segment_bytes: Some(SEGMENT_BYTES), ..config.store };
    Ok(Config { memory_bytes: Some(MEMORY_BYTES), store, ..config })
}

/// Creates the data directories of `nodes` as the members of a new cluster, with the IDs 1, 2, ... in that order.
///
/// The result is the same as that of `kvctl cluster init`, but no node has to run or to wait for the others.
/// A secured cluster needs `trust`, and an administrator's token in `options`.
///
/// # Errors
/// Fails if a directory cannot be written, or if `options` do not suit the nodes.
pub fn found(nodes: &[Config], options: &InitOptions, trust: Option<&ringkv_pki::Trust>) -> Result<(), NodeError> {
    let dirs: Result<Vec<_>, _> = nodes.iter().map(|node| DataDir::open(&node.data_dir, node.stores, 1)).collect();
    let dirs = dirs?;
    let profile = |(node, dir): (&Config, &DataDir)| {
        let key = Tls::new(node)?.map(|tls| tls.load_key(dir).map(|()| tls.member().key())).transpose()?;
        Ok(node.profile(dir.identity().incarnation, dir.identity().stores, key))
    };
    let profiles = nodes.iter().zip(&dirs).map(profile).collect::<Result<Vec<_>, NodeError>>()?;
    let map = ringkv_core::meta::found(ClusterId(rand::random()), &profiles, options);
    let mut map = map.map_err(|refusal| ConfigError(refusal.to_string()))?;
    if let Some((security, trust)) = map.security.as_mut().zip(trust) {
        trust.found(std::sync::Arc::make_mut(security), None);
    }
    Ok(dirs.into_iter().try_for_each(|mut dir| dir.record_membership(&map).map(drop))?)
}

impl EmbeddedNode {
    /// Starts a node with the settings of [`config`], and returns before it serves.
    ///
    /// # Errors
    /// Fails if the thread cannot start. A later failure ends the node; see [`EmbeddedNode::has_exited`].
    pub fn start(config: Config) -> Result<EmbeddedNode, NodeError> {
        let (requests, receiver) = channel(1);
        let thread = std::thread::Builder::new().name("kvnode".into()).stack_size(STACK_BYTES).spawn(move || {
            let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u32::MAX.into());
            run_for(Owner::Embedder(receiver), config, main_runtime()?, open_files)
        });
        let thread = thread.map_err(|source| NodeError::Start { what: "the node's thread", source })?;
        Ok(EmbeddedNode { requests: Some(requests), thread: Some(thread) })
    }

    /// Returns whether the node has ended by itself. [`EmbeddedNode::abort`] then returns the reason.
    pub fn has_exited(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Shuts the node down as SIGTERM would, and waits for its threads.
    ///
    /// # Errors
    /// The error with which the node has failed, if any.
    pub fn shutdown(mut self) -> Result<(), NodeError> {
        // The send fails if the node has exited already.
        let _ = self.requests.as_ref().map(|requests| requests.try_send(()));
        self.join()
    }

    /// Ends the node as SIGKILL would, and waits for its threads.
    ///
    /// The store stops where it next yields. It transfers no leadership, flushes nothing and sends no further reply.
    /// Disk operations that it has submitted still complete.
    ///
    /// # Errors
    /// The error with which the node has failed before, if any.
    pub fn abort(mut self) -> Result<(), NodeError> {
        self.requests = None;
        self.join()
    }

    fn join(&mut self) -> Result<(), NodeError> {
        let Some(thread) = self.thread.take() else { return Ok(()) };
        thread.join().unwrap_or_else(|_| Err(NodeError::NoStores("the node's thread panicked".into())))
    }
}

impl Drop for EmbeddedNode {
    fn drop(&mut self) {
        self.requests = None;
        let _ = self.join();
    }
}

/// Ends the cores of an embedded node and waits for them. The cores of `kvnode` end with their process.
pub(super) struct AbortOnDrop(pub Vec<Core>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.iter().for_each(|(mailbox, _)| mailbox.post(CoreMessage::Abort));
        // A core that has panicked has reported that to the supervisor.
        self.0.drain(..).for_each(|(_, thread)| drop(thread.join()));
    }
}

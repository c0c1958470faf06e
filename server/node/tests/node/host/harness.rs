//! Harness for the host tests: an echo store and a blocking client.

use bytes::Bytes;
use kvnode::host::core_thread::{ConnLimits, CoreConfig, CoreMessage, Mailbox, RunningStore, StoreExit, StoreFactory};
use kvnode::host::dial::CoreDialer;
use kvnode::host::listener::{HELLO_TIMEOUT, accept_loop};
use kvnode::host::{self, HostKind};
use ringkv_net::Dialer;
use ringkv_shard::host::{ConnId, Host, HostExt, NetEvent, StoreFile};
use ringkv_storage::disk::{Disk, OpenMode};
use ringkv_testbed::{RawConn, or_skip, wait_until};
use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, StoreId};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Returns the hosts that work on this machine.
pub fn available_hosts() -> Vec<HostKind> {
    let glommio = or_skip("io_uring", kvnode::boot::probe::probe_uring()).map(|()| HostKind::Glommio);
    [HostKind::Epoll].into_iter().chain(glommio).collect()
}

/// Counters that a test store updates and a test reads.
#[derive(Default)]
pub struct Counters {
    pub opened: AtomicU64,
    pub closed: AtomicU64,
    /// The largest send backlog of any connection, in bytes.
    pub backlog: AtomicU64,
}

/// A test store that replies to each frame according to its kind:
///
/// - `Read`: echoes the body.
/// - `Write`: replies with as many bytes as the `u32` in the body specifies.
/// - `Status`: replies like `Write`, then closes the connection.
/// - `Map`: dials the address that the body contains as text.
#[derive(Clone, Default)]
pub struct Echo(pub Arc<Counters>);

impl StoreFactory for Echo {
    fn build(&self, host: kvnode::host::NodeHost, store: u16) -> RunningStore {
        let counters = self.0.clone();
        with_file(host, store, async move |host, _, stopped| serve(host, store, counters, stopped).await)
    }
}

/// Builds a store that creates a file and then runs `work`, which must return once the stop flag is set.
pub fn with_file<H: Host + Clone>(
    host: H,
    store: u16,
    work: impl AsyncFnOnce(H, StoreFile, Rc<Cell<bool>>) + 'static,
) -> RunningStore {
    let stopped = Rc::new(Cell::new(false));
    let stop = stopped.clone();
    let waker = host.clone();
    let run = async move {
        let disk = host.disk();
        let file = disk.open(&format!("file-{store}"), OpenMode::Create).await.map_err(|e| e.to_string())?;
        disk.allocate(&file, 1 << 20).await.map_err(|e| e.to_string())?;
        work(host, file, stopped).await;
        Ok(())
    };
    let stop = move || {
        stop.set(true);
        waker.wake();
    };
    RunningStore { run: Box::pin(run), stop: Box::new(stop), measure: Box::new(|| None) }
}

async fn serve<H: Host>(host: H, store: u16, counters: Arc<Counters>, stopped: Rc<Cell<bool>>) {
    let mut decoders: BTreeMap<ConnId, Decoder> = BTreeMap::new();
    let mut events = Vec::new();
    while !stopped.get() {
        host.wait(host.now().boot_ns + 1_000_000_000).await;
        host.take_events(&mut events);
        for event in events.drain(..) {
            match event {
                NetEvent::Opened { conn, hello, inbound } => {
                    counters.opened.fetch_add(1, Ordering::SeqCst);
                    decoders.insert(conn, Decoder::new(32 << 20));
                    if inbound {
                        let from = StoreId::new(7, store);
                        let reply = Hello { status: HandshakeStatus::Accepted, from, target: hello.from, ..hello };
                        host.send(conn, Bytes::copy_from_slice(&reply.encode()));
                    }
                }
                NetEvent::Received { conn, bytes } => {
                    let Some(decoder) = decoders.get_mut(&conn) else { continue };
                    decoder.feed(&bytes);
                    loop {
                        match decoder.next() {
                            Ok(Some(message)) => send_reply(&host, conn, message),
                            Ok(None) => break,
                            Err(_) => {
                                host.close(conn);
                                break;
                            }
                        }
                    }
                    counters.backlog.fetch_max(host.backlog_bytes(conn) as u64, Ordering::SeqCst);
                }
                NetEvent::Closed { conn } => {
                    counters.closed.fetch_add(1, Ordering::SeqCst);
                    decoders.remove(&conn);
                }
            }
        }
    }
}

fn send_reply<H: Host>(host: &H, conn: ConnId, message: Message) {
    let number = || u32::from_le_bytes(message.body[..4].try_into().unwrap()) as usize;
    let (kind, body) = match message.kind {
        Kind::Read => (Kind::ReadReply, message.body.to_vec()),
        Kind::Write => (Kind::WriteReply, vec![7; number()]),
        Kind::Status => (Kind::StatusReply, vec![8; number()]),
        Kind::Map => {
            let to = std::str::from_utf8(&message.body).unwrap().parse().unwrap();
            let dialled = host.connect(&to, hello(Role::Store));
            (Kind::MapReply, dialled.0.to_le_bytes().to_vec())
        }
        other => panic!("the echo store does not handle {other:?}"),
    };
    let mut out = Vec::new();
    frame::encode(kind, message.id, &body, &mut out);
    host.send(conn, out.into());
    if message.kind == Kind::Status {
        host.close(conn);
    }
}

/// A running core thread with test stores. A second thread accepts and dials for it, with one port per store.
pub struct TestCore {
    pub counters: Arc<Counters>,
    pub addresses: Vec<SocketAddr>,
    pub mailbox: Mailbox,
    thread: Option<JoinHandle<()>>,
    _stop_listeners: tokio::sync::oneshot::Sender<()>,
    _dir: tempfile::TempDir,
    _exit_rx: tokio::sync::mpsc::UnboundedReceiver<StoreExit>,
}

impl TestCore {
    pub fn start(kind: HostKind, stores: u16, limits: ConnLimits) -> TestCore {
        let echo = Echo::default();
        TestCore::with_factory(kind, stores, limits, echo.0.clone(), echo)
    }

    /// Starts a core with echo stores on each available host in turn.
    pub fn on_each_host(stores: u16, limits: ConnLimits) -> impl Iterator<Item = TestCore> {
        available_hosts().into_iter().map(move |kind| TestCore::start(kind, stores, limits))
    }

    /// Starts a core with stores from `factory`, which report to `counters`.
    pub fn with_factory<T: StoreFactory>(
        kind: HostKind,
        stores: u16,
        limits: ConnLimits,
        counters: Arc<Counters>,
        factory: T,
    ) -> TestCore {
        let dir = tempfile::tempdir().unwrap();
        let mut listeners = Vec::new();
        let mut addresses = Vec::new();
        for store in 0..stores {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            listener.set_nonblocking(true).unwrap();
            addresses.push(listener.local_addr().unwrap());
            listeners.push((store, listener));
        }
        let (mailbox, messages) = Mailbox::channel();
        let (dialer, stop_listeners) = start_listeners(listeners, limits, mailbox.clone());
        let core = CoreConfig {
            number: 0,
            cpu: None,
            spin: Duration::ZERO,
            data_dir: dir.path().to_owned(),
            stores: (0..stores).collect(),
            dialer,
            mailbox: mailbox.clone(),
            messages,
            limits,
        };
        let (exit_tx, ended) = tokio::sync::mpsc::unbounded_channel();
        let thread = host::start(kind, core, factory, exit_tx).unwrap();
        TestCore {
            counters,
            addresses,
            mailbox,
            thread: Some(thread),
            _stop_listeners: stop_listeners,
            _dir: dir,
            _exit_rx: ended,
        }
    }

    pub fn wait_closed(&self, n: u64) {
        wait_until("the connections are closed", || self.counters.closed.load(Ordering::SeqCst) >= n);
    }
}

/// Starts the thread that stands in for a node's main thread. It runs until the returned sender is dropped.
fn start_listeners(
    listeners: Vec<(u16, TcpListener)>,
    limits: ConnLimits,
    mailbox: Mailbox,
) -> (CoreDialer, tokio::sync::oneshot::Sender<()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let dialer = CoreDialer::new(Dialer::new(HELLO_TIMEOUT), runtime.handle().clone(), mailbox.clone());
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let serve = async move {
        for (store, listener) in listeners {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let mailbox = mailbox.clone();
            tokio::task::spawn_local(accept_loop(
                listener,
                move || limits.handshakes_max,
                None,
                move |stream, transport, hello| {
                    let connection = kvnode::host::handover::Handover::new(stream, transport).unwrap();
                    mailbox.post(CoreMessage::Adopt { store, connection, hello });
                },
                async |_, _| {},
            ));
        }
        let _ = stopped.await;
    };
    std::thread::spawn(move || tokio::task::LocalSet::new().block_on(&runtime, serve));
    (dialer, stop)
}

impl Drop for TestCore {
    fn drop(&mut self) {
        self.mailbox.post(CoreMessage::Shutdown);
        let ended = self.thread.take().map(JoinHandle::join);
        if !std::thread::panicking() {
            ended.unwrap().unwrap();
        }
    }
}

/// Returns an initial hello with `role`.
pub fn hello(role: Role) -> Hello {
    Hello { role, ..Hello::client(ClientId([9; 16]), StoreId::new(0, ANY_STORE)) }
}

/// A blocking client, which panics on unexpected errors.
pub struct Client(pub RawConn);

impl Client {
    /// Connects without sending a hello.
    pub fn without_hello(to: SocketAddr) -> Client {
        Client(RawConn::open(to, Duration::from_secs(20)).unwrap())
    }

    /// Connects, sends a hello and returns the reply.
    pub fn handshake(to: SocketAddr, role: Role) -> (Client, Hello) {
        let mut client = Client::without_hello(to);
        let reply = client.0.handshake(hello(role)).unwrap();
        (client, reply)
    }

    /// Connects as a client and asserts that the handshake is accepted.
    pub fn connect(to: SocketAddr) -> Client {
        Client(RawConn::connect(to, hello(Role::Client), Duration::from_secs(20)).unwrap())
    }

    /// Returns the next message, or `None` at EOF.
    pub fn receive(&mut self) -> Option<Message> {
        match self.0.receive() {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => None,
            received => Some(received.expect("expected a message or a clean close")),
        }
    }

    pub fn echo(&mut self, id: u64, body: &[u8]) {
        self.0.send(Kind::Read, id, body).unwrap();
        let reply = self.receive().unwrap();
        assert_eq!((reply.kind, reply.id, &reply.body[..]), (Kind::ReadReply, id, body));
    }

    /// Returns whether the remote end has closed or reset the connection.
    pub fn is_closed(&mut self) -> bool {
        matches!(self.0.stream.read(&mut [0; 64]), Ok(0))
            || matches!(self.0.stream.take_error(), Ok(Some(_)))
            || self.0.stream.write_all(&[0; 64]).is_err()
    }
}

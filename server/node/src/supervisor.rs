//! The main thread: the common port, signals, and the order of the node's end.

use crate::boot::NodeError;
use crate::boot::plan::CorePlan;
use crate::data_dir::DataDir;
use crate::host::core_thread::{ConnLimits, CoreMessage, StoreExit};
use crate::host::listener;
use crate::host::mailbox::Mailbox;
use ringkv_wire::hello::{ANY_STORE, Hello};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::LocalSet;

/// How long the stores have for their end; what is durable is durable without it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A node whose cores are running.
pub struct Supervisor {
    /// Held until the end.
    pub dir: DataDir,
    /// The common port, non-blocking.
    pub common_listener: TcpListener,
    /// Which core has which stores.
    pub cores: Vec<CorePlan>,
    /// Where the cores are reached, in the same order.
    pub mailboxes: Vec<Mailbox<CoreMessage>>,
    /// Bounds of connections.
    pub limits: ConnLimits,
    /// End when standard input does.
    pub exit_on_stdin_close: bool,
}

/// Hands connections of the common port to stores.
struct Dispatcher {
    /// By store number.
    stores: Vec<Mailbox<CoreMessage>>,
    /// Those that have not ended: nobody may be left to take what is handed to the others.
    running: RefCell<BTreeSet<u16>>,
    next: Cell<usize>,
}

impl Dispatcher {
    /// Who wants a store that is not here, or no more, gets another: it knows how to say so. None when none is left.
    fn pick(&self, hello: &Hello) -> Option<u16> {
        let running = self.running.borrow();
        if hello.target.store != ANY_STORE {
            return running.get(&hello.target.store).or(running.first()).copied();
        }
        let next = self.next.get();
        self.next.set(next.wrapping_add(1));
        running.iter().nth(next % running.len().max(1)).copied()
    }

    fn dispatch(&self, stream: TcpStream, hello: Hello) {
        let Some(store) = self.pick(&hello) else { return };
        match stream.into_std() {
            Ok(socket) => self.stores[usize::from(store)].post(CoreMessage::Adopt { store, socket, hello }),
            Err(e) => tracing::warn!(error = %e, "a connection of the common port is lost"),
        }
    }
}

impl Supervisor {
    /// Serves until the node is asked to end or no store is left.
    pub fn run(self, opened: UnboundedReceiver<u16>, ended: UnboundedReceiver<StoreExit>) -> Result<(), NodeError> {
        let start = |source| NodeError::Start { what: "the main thread's runtime", source };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().enable_time().build().map_err(start)?;
        let local = LocalSet::new();
        let result = local.block_on(&runtime, self.serve(opened, ended));
        // A thread may still be reading standard input.
        runtime.shutdown_background();
        result
    }

    fn dispatcher(&self) -> Dispatcher {
        let count = self.cores.iter().map(|c| c.stores.len()).sum();
        let core_of = |store: u16| self.cores.iter().position(|c| c.stores.contains(&store)).unwrap_or(0);
        let stores = (0..count).map(|store| self.mailboxes[core_of(store as u16)].clone()).collect();
        Dispatcher { stores, running: RefCell::new((0..count as u16).collect()), next: Cell::new(0) }
    }

    async fn serve(
        mut self,
        mut opened: UnboundedReceiver<u16>,
        mut ended: UnboundedReceiver<StoreExit>,
    ) -> Result<(), NodeError> {
        let start = |source| NodeError::Start { what: "the common port", source };
        let dispatcher = Rc::new(self.dispatcher());
        let mut unopened = dispatcher.running.borrow().clone();
        let common =
            tokio::net::TcpListener::from_std(self.common_listener.try_clone().map_err(start)?).map_err(start)?;
        let handshakes_max = self.limits.handshakes_max;
        let acceptor = dispatcher.clone();
        let accept_task = tokio::task::spawn_local(listener::accept_loop(common, handshakes_max, move |s, h| {
            acceptor.dispatch(s, h)
        }));
        let mut signals = ShutdownSignals::listen(self.exit_on_stdin_close).map_err(start)?;

        let (mut last_error, mut stopping) = (String::new(), false);
        let mut deadline = std::pin::pin!(tokio::time::sleep(Duration::MAX));
        while !dispatcher.running.borrow().is_empty() {
            tokio::select! {
                reason = signals.next() => {
                    if stopping {
                        tracing::warn!("{reason} again: ending at once");
                        break;
                    }
                    tracing::info!("ending: {reason}");
                    stopping = true;
                    accept_task.abort();
                    self.mailboxes.iter().for_each(|mailbox| mailbox.post(CoreMessage::Shutdown));
                    deadline.as_mut().reset(tokio::time::Instant::now() + SHUTDOWN_TIMEOUT);
                }
                Some(store) = opened.recv() => {
                    if unopened.remove(&store) && unopened.is_empty() {
                        self.on_all_stores_open();
                    }
                }
                exit = ended.recv() => {
                    // A core that dies without a report takes the channel with it.
                    let Some(exit) = exit else { break };
                    dispatcher.running.borrow_mut().remove(&exit.store);
                    if let Err(e) = exit.result {
                        tracing::error!("store {} ended: {e}", exit.store);
                        last_error = e;
                    }
                }
                () = &mut deadline => {
                    let running = dispatcher.running.borrow().len();
                    tracing::warn!("{running} stores did not end within {} s", SHUTDOWN_TIMEOUT.as_secs());
                    break;
                }
            }
        }
        if stopping {
            tracing::info!("ended");
            return Ok(());
        }
        Err(NodeError::NoStores(if last_error.is_empty() { "a core died".into() } else { last_error }))
    }

    fn on_all_stores_open(&mut self) {
        match self.dir.mark_initialized() {
            Ok(()) => tracing::info!("all stores are open"),
            // The next start will find it not said, and take a missing log for a first boot, as it would have now.
            Err(e) => tracing::error!(error = %e, "cannot record in the identity that the stores were made"),
        }
    }
}

/// What asks a node to end.
struct ShutdownSignals {
    terminate: Signal,
    interrupt: Signal,
    stdin: UnboundedReceiver<()>,
}

impl ShutdownSignals {
    fn listen(exit_on_stdin_close: bool) -> io::Result<ShutdownSignals> {
        Ok(ShutdownSignals {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            stdin: on_stdin_close(exit_on_stdin_close),
        })
    }

    /// The next one. Cancelling it loses none.
    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            Some(()) = self.stdin.recv() => "standard input has ended",
        }
    }
}

/// Resolves when standard input ends, if that is to count. An ordinary thread waits for it.
fn on_stdin_close(enabled: bool) -> UnboundedReceiver<()> {
    let (closed, receiver) = tokio::sync::mpsc::unbounded_channel();
    if enabled {
        std::thread::spawn(move || {
            // Whatever is said there is of no interest, and an error is an end too.
            let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
            let _ = closed.send(());
        });
    }
    receiver
}

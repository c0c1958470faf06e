//! Every host, by itself: a small store that answers frames lives on it, and clients behave badly.

mod stand;

use kvnode::host::HostKind;
use kvnode::host::core::{Limits, Seated, Tenant, ToCore};
use ringkv_shard::host::{Host, NetEvent};
use ringkv_storage::disk::{Disk, DiskBuf, OpenMode};
use ringkv_wire::frame::{self, Kind};
use ringkv_wire::hello::{Answer, Hello, Role};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use stand::{Client, Core, Seen, hello, kinds, wait_until};
use std::cell::Cell;
use std::future::poll_fn;
use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

#[test]
fn frames_are_answered_small_and_large() {
    for kind in kinds() {
        let core = Core::start(kind, 2, Limits::default());
        for address in &core.addresses {
            let mut client = Client::connect(*address);
            client.echo(1, b"");
            client.echo(2, b"key=10");
            client.echo(3, &vec![5; 300 << 10]);
            client.echo(4, &vec![6; MESSAGE_BYTES_MAX]);
        }
    }
}

/// Uses its disk, then waits for nothing but the time, and counts how often that came.
#[derive(Clone, Default)]
struct Sleeper(Arc<Seen>);

impl Tenant for Sleeper {
    fn seat<H: Host>(&self, host: H, store: u16) -> Seated {
        let seen = self.0.clone();
        with_file(host, store, async move |host, file, ended| {
            for _ in 0..20 {
                // Busy with itself, while the host may fall asleep; then waits, and nothing but the time comes.
                for _ in 0..100 {
                    once_more().await;
                }
                host.wait(host.now().boot_ns + 1_000_000).await;
            }
            while !ended.get() {
                host.wait(host.now().boot_ns + 2_000_000).await;
                seen.opened.fetch_add(1, Ordering::SeqCst);
                // A job that ends without any other event, at the disk's time.
                let (file, after) = (file.clone(), host.clone());
                let commit = async move { after.disk().commit(&file, 4096, DiskBuf::zeroed(4096)).await.0 };
                let (seen, waker) = (seen.clone(), host.clone());
                host.spawn(async move {
                    // The last ones may be given up with the core.
                    seen.closed.fetch_add(u64::from(commit.await.is_ok()), Ordering::SeqCst);
                    waker.wake();
                });
            }
        })
    }
}

/// A store that has a file, and works until it is asked to stop.
fn with_file<H: Host>(
    host: H,
    store: u16,
    work: impl AsyncFnOnce(H, <H::Disk as Disk>::File, Rc<Cell<bool>>) + 'static,
) -> Seated {
    let ended = Rc::new(Cell::new(false));
    let (stop, waker) = (ended.clone(), host.clone());
    let run = async move {
        let disk = host.disk();
        let file = disk.open(&format!("file-{store}"), OpenMode::Create).await.map_err(|e| e.to_string())?;
        disk.allocate(&file, 1 << 20).await.map_err(|e| e.to_string())?;
        work(host, file, ended).await;
        Ok(())
    };
    let stop = move || {
        stop.set(true);
        waker.wake();
    };
    Seated { run: Box::pin(run), stop: Box::new(stop) }
}

/// Lets others run.
async fn once_more() {
    let mut again = true;
    poll_fn(|cx| {
        if std::mem::take(&mut again) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    })
    .await;
}

#[test]
fn a_store_without_visitors_wakes_at_its_times_and_with_its_jobs() {
    for kind in kinds() {
        let sleeper = Sleeper::default();
        let core = Core::with(kind, 2, Limits::default(), sleeper.0.clone(), sleeper);
        wait_until(|| core.seen.opened.load(Ordering::SeqCst) > 200);
        core.wait_closed(200);
    }
}

const REST_NS: u64 = 1_000_000;

/// Writes to its disk, says that this has no hurry, and counts its waits, and those in which it was left alone for so long.
#[derive(Clone, Default)]
struct Rester(Arc<Seen>);

impl Tenant for Rester {
    fn seat<H: Host>(&self, host: H, store: u16) -> Seated {
        let seen = self.0.clone();
        with_file(host, store, async move |host, file, ended| {
            while !ended.get() {
                let (file, after, began_ns) = (file.clone(), host.clone(), host.now().boot_ns);
                host.spawn(async move {
                    let _ = after.disk().commit(&file, 4096, DiskBuf::zeroed(4096)).await;
                    after.wake();
                });
                host.rest(Some(REST_NS));
                host.wait(began_ns + 1_000_000_000).await;
                let rested = host.now().boot_ns - began_ns >= REST_NS;
                seen.opened.fetch_add(u64::from(rested), Ordering::SeqCst);
                seen.closed.fetch_add(1, Ordering::SeqCst);
            }
        })
    }
}

#[test]
fn what_comes_in_gathers_while_a_store_rests() {
    for kind in kinds() {
        let rester = Rester::default();
        let core = Core::with(kind, 1, Limits::default(), rester.0.clone(), rester);
        core.wait_closed(200);
        let (rested, waits) = (core.seen.opened.load(Ordering::SeqCst), core.seen.closed.load(Ordering::SeqCst));
        assert!(kind == HostKind::Plain || rested * 2 > waits, "{kind:?}: left alone in {rested} of {waits} waits");
    }
}

/// Rests until a turn has brought more than a usual share, and is in a hurry then. From there on it counts bytes (`closed`), and notes
/// the most of one turn (`backlog`).
#[derive(Clone, Default)]
struct Sink(Arc<Seen>);

/// A share, and the piece in which it ends.
const USUAL_BYTES_MAX: u64 = 80 << 10;

impl Tenant for Sink {
    fn seat<H: Host>(&self, host: H, store: u16) -> Seated {
        let seen = self.0.clone();
        with_file(host, store, async move |host, _, ended| {
            let (mut events, mut rests) = (Vec::new(), true);
            while !ended.get() {
                host.rest(rests.then_some(REST_NS));
                host.wait(host.now().boot_ns + REST_NS).await;
                host.take_events(&mut events);
                let bytes = |event| if let NetEvent::Received { bytes, .. } = event { bytes.len() as u64 } else { 0 };
                let bytes = events.drain(..).map(bytes).sum();
                if !rests {
                    seen.backlog.fetch_max(bytes, Ordering::SeqCst);
                    seen.closed.fetch_add(bytes, Ordering::SeqCst);
                }
                rests &= bytes <= USUAL_BYTES_MAX;
            }
        })
    }
}

#[test]
fn a_store_that_rests_is_given_more_of_a_client_at_once_until_it_is_in_a_hurry() {
    for kind in kinds().into_iter().filter(|kind| *kind != HostKind::Plain) {
        let sink = Sink::default();
        let core = Core::with(kind, 1, Limits::default(), sink.0.clone(), sink);
        let mut socket = TcpStream::connect(core.addresses[0]).unwrap();
        socket.write_all(&hello(Role::Client).encode()).unwrap();
        wait_until(|| {
            socket.write_all(&vec![0; 1 << 20]).unwrap();
            core.seen.closed.load(Ordering::SeqCst) > 20 << 20
        });
        let most = core.seen.backlog.load(Ordering::SeqCst);
        assert!(most <= USUAL_BYTES_MAX, "{most} bytes in a hurry");
    }
}

#[test]
fn pipelined_frames_come_back_in_order() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits::default());
        let mut client = Client::connect(core.addresses[0]);
        for id in 0..2000u64 {
            client.send(Kind::Read, id, &vec![id as u8; (id % 300) as usize]).unwrap();
        }
        for id in 0..2000u64 {
            let back = client.receive().unwrap();
            assert_eq!((back.id, back.body.len()), (id, (id % 300) as usize));
        }
    }
}

#[test]
fn who_does_not_say_hello_is_closed() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits::default());
        let mut mute = Client::silent(core.addresses[0]);
        let mut slow = Client::silent(core.addresses[0]);
        let bytes = hello(Role::Client).encode();
        let mut closed = false;
        for byte in bytes {
            // One byte every 100 ms: it would take 9.6 s.
            closed = slow.socket.write_all(&[byte]).is_err();
            if closed {
                break;
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        assert!(closed, "a hello of one byte in 100 ms was waited for");
        assert!(mute.is_closed());
        // The store never heard of them.
        assert_eq!(core.seen.opened.load(Ordering::SeqCst), 0);
        Client::connect(core.addresses[0]).echo(1, b"still here");
    }
}

#[test]
fn garbage_instead_of_hello_is_closed() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits::default());
        let mut flipped = hello(Role::Client).encode();
        flipped[50] ^= 1;
        let answered = Hello { answer: Answer::Welcome, ..hello(Role::Client) }.encode();
        for bytes in [[0xff; 96], flipped, answered] {
            let mut client = Client::silent(core.addresses[0]);
            client.socket.write_all(&bytes).unwrap();
            assert!(client.is_closed());
        }
        assert_eq!(core.seen.opened.load(Ordering::SeqCst), 0);
        // Garbage behind the hello costs its own connection.
        let mut client = Client::connect(core.addresses[0]);
        client.socket.write_all(&[0xff; 64]).unwrap();
        assert!(client.receive().is_none());
        Client::connect(core.addresses[0]).echo(1, b"still here");
    }
}

#[test]
fn a_crowd_without_hello_does_not_keep_friends_out() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits { silent_max: 16, ..Limits::default() });
        let crowd: Vec<_> = (0..200).map(|_| TcpStream::connect(core.addresses[0]).unwrap()).collect();
        Client::connect(core.addresses[0]).echo(1, b"a friend");
        drop(crowd);
    }
}

#[test]
fn many_connections() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits::default());
        let mut clients: Vec<_> = (0..300).map(|_| Client::connect(core.addresses[0])).collect();
        for (id, client) in clients.iter_mut().enumerate() {
            client.send(Kind::Read, id as u64, b"all at once").unwrap();
        }
        for (id, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.receive().unwrap().id, id as u64);
        }
        drop(clients);
        core.wait_closed(300);
    }
}

#[test]
fn too_many_clients_are_told_so_and_stores_still_come_in() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits { clients_max: 2, ..Limits::default() });
        let first = Client::connect(core.addresses[0]);
        let _second = Client::connect(core.addresses[0]);
        // It is told although it has said more than hello, which nobody reads.
        let mut third = Client::silent(core.addresses[0]);
        let mut bytes = hello(Role::Client).encode().to_vec();
        bytes.resize(200_000, 1);
        third.socket.write_all(&bytes).unwrap();
        std::thread::sleep(Duration::from_millis(50));
        assert_eq!(third.hello().answer, Answer::Busy);
        drop(third);
        let (_, answer) = Client::greet(core.addresses[0], Role::Store);
        assert_eq!(answer.answer, Answer::Welcome);
        drop(first);
        core.wait_closed(1);
        wait_until(|| Client::greet(core.addresses[0], Role::Client).1.answer == Answer::Welcome);
    }
}

#[test]
fn a_half_closed_connection_ends() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits::default());
        let mut client = Client::connect(core.addresses[0]);
        client.socket.shutdown(Shutdown::Write).unwrap();
        core.wait_closed(1);
        assert!(client.receive().is_none());
    }
}

#[test]
fn what_was_sent_before_close_arrives() {
    for kind in kinds() {
        let core = Core::start(kind, 1, Limits::default());
        let mut client = Client::connect(core.addresses[0]);
        // A request, then the one that is answered by 6 MiB and a close, then bytes that nobody will read: a careless
        // close would reset the connection and lose the answer.
        client.send(Kind::Read, 1, b"first").unwrap();
        client.send(Kind::Status, 2, &(6u32 << 20).to_le_bytes()).unwrap();
        client.send(Kind::Read, 3, &[0; 100_000]).unwrap();
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(client.receive().unwrap().id, 1);
        let last = client.receive().unwrap();
        assert_eq!((last.id, last.body.len()), (2, 6 << 20));
        assert!(client.receive().is_none());
        core.wait_closed(1);
    }
}

#[test]
fn a_client_that_never_reads_is_not_read_from() {
    for kind in kinds() {
        // What is held back of it alone is more than a store takes in at once.
        let limits = Limits { backlog_bytes_pause: 1 << 20, received_bytes_pause: 64 << 10, ..Limits::default() };
        let core = Core::start(kind, 1, limits);
        let mut deaf = Client::connect(core.addresses[0]);
        // Each asks for 16 KiB: 256 MiB in all, far above the limit, were they all read at once.
        let mut asked = Vec::new();
        (0..16_384).for_each(|id| frame::encode(Kind::Write, id, &(16u32 << 10).to_le_bytes(), &mut asked));
        deaf.socket.write_all(&asked).unwrap();
        let mut other = Client::connect(core.addresses[0]);
        for id in 0..100 {
            other.echo(id, b"unharmed");
        }
        // It may still be served: slow is no crime. Dropping it ends it.
        assert_eq!(core.seen.closed.load(Ordering::SeqCst), 0, "{kind}");
        drop(deaf);
        core.wait_closed(1);
    }
}

#[test]
fn a_backlog_beyond_its_limit_costs_the_connection() {
    for kind in kinds() {
        let limits = Limits { backlog_bytes_max: 4 << 20, ..Limits::default() };
        let core = Core::start(kind, 1, limits);
        let (mut deaf, _) = Client::greet(core.addresses[0], Role::Store);
        for id in 0..4096 {
            if deaf.send(Kind::Write, id, &(256u32 << 10).to_le_bytes()).is_err() {
                break;
            }
        }
        core.wait_closed(1);
        assert!(core.seen.backlog.load(Ordering::SeqCst) < 6 << 20);
        Client::connect(core.addresses[0]).echo(1, b"still here");
    }
}

#[test]
fn dialling_ends_in_an_opened_or_a_closed() {
    for kind in kinds() {
        let core = Core::start(kind, 2, Limits::default());
        let mut client = Client::connect(core.addresses[0]);
        // Another store: both sides see the connection.
        client.send(Kind::Map, 1, core.addresses[1].to_string().as_bytes()).unwrap();
        client.receive().unwrap();
        wait_until(|| core.seen.opened.load(Ordering::SeqCst) == 3);
        // Nobody listens there.
        let gone = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        client.send(Kind::Map, 2, gone.to_string().as_bytes()).unwrap();
        client.receive().unwrap();
        core.wait_closed(1);
        // Somebody listens and never answers.
        let mute = TcpListener::bind("127.0.0.1:0").unwrap();
        client.send(Kind::Map, 3, mute.local_addr().unwrap().to_string().as_bytes()).unwrap();
        client.receive().unwrap();
        core.wait_closed(2);
        client.echo(4, b"still here");
    }
}

#[test]
fn a_connection_can_be_handed_to_a_core() {
    for kind in kinds() {
        let core = Core::start(kind, 2, Limits::default());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = Client::silent(listener.local_addr().unwrap());
        let (socket, _) = listener.accept().unwrap();
        socket.set_nonblocking(true).unwrap();
        // What the client said behind its hello is still in the socket.
        client.send(Kind::Read, 1, b"early").unwrap();
        core.mail.post(ToCore::Adopt { store: 1, socket, hello: hello(Role::Client) });
        assert_eq!(client.hello().from.store, 1);
        assert_eq!(&client.receive().unwrap().body[..], b"early");
        // A store that is not here: closed.
        let mut client = Client::silent(listener.local_addr().unwrap());
        let (socket, _) = listener.accept().unwrap();
        core.mail.post(ToCore::Adopt { store: 9, socket, hello: hello(Role::Client) });
        assert!(client.is_closed());
    }
}

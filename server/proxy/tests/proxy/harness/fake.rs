//! A fake Redis server that replies to health probes and hands every other connection to the test.

use crate::harness::Client;
use ringkv_testbed::TIMEOUT;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{sleep, spawn};
use std::time::Duration;

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

/// The reply to health probes, or `None` to leave them unanswered.
type ProbeReply = Arc<Mutex<Option<&'static str>>>;

/// A fake server. It is healthy until [`FakeRedis::set_probe_reply`] changes its reply.
pub struct FakeRedis {
    pub address: SocketAddr,
    probe_reply: ProbeReply,
    links: Receiver<TcpStream>,
}

impl FakeRedis {
    pub fn start() -> FakeRedis {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (out, links) = channel();
        let probe_reply = ProbeReply::new(Mutex::new(Some("+PONG")));
        let shared_reply = probe_reply.clone();
        spawn(move || {
            for stream in listener.incoming() {
                let out = out.clone();
                let shared_reply = shared_reply.clone();
                spawn(move || drop(serve(stream.unwrap(), &out, &shared_reply)));
            }
        });
        FakeRedis { address, probe_reply, links }
    }

    /// Sets the reply to future probes. `None` simulates a hung server.
    pub fn set_probe_reply(&self, line: Option<&'static str>) {
        *self.probe_reply.lock().unwrap() = line;
    }

    /// Waits for the next connection that carries commands. None of its bytes have been read.
    pub fn accept_link(&self) -> Client {
        let stream = self.links.recv_timeout(TIMEOUT).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Client(stream)
    }

    /// Returns true if no new command connection arrives within 500 ms.
    pub fn has_no_new_link(&self) -> bool {
        self.links.recv_timeout(Duration::from_millis(500)).is_err()
    }
}

/// Replies to `PING`s on `stream`, or sends the stream to `links` if it carries anything else.
fn serve(mut stream: TcpStream, links: &Sender<TcpStream>, probe_reply: &ProbeReply) -> std::io::Result<()> {
    let mut first = [0; PING.len()];
    loop {
        let bytes = stream.peek(&mut first)?;
        if bytes == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        if !PING.starts_with(&first[..bytes]) {
            // Sending fails only if the test has already finished.
            let _ = links.send(stream);
            return Ok(());
        }
        let line = probe_reply.lock().unwrap().filter(|_| bytes == PING.len());
        let Some(line) = line else {
            sleep(Duration::from_millis(1));
            continue;
        };
        stream.read_exact(&mut first)?;
        stream.write_all(format!("{line}\r\n").as_bytes())?;
    }
}

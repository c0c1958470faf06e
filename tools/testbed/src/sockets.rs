//! Blocking clients for tests, which send raw frames or HTTP requests, and a TCP forwarder.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
use std::thread::spawn;
use std::time::Duration;

use ringkv_wire::frame::{self, Decoder, Kind, Message};
use ringkv_wire::hello::{HELLO_BYTES, HandshakeStatus, Hello};

use crate::TIMEOUT;

/// A connection that sends and receives raw frames. Its calls fail with the socket's error, or on invalid input.
pub struct RawConn {
    /// The socket, for bytes that are no valid frames.
    pub stream: TcpStream,
    decoder: Decoder,
    last_id: u64,
}

impl RawConn {
    /// Connects, and sends nothing. `timeout` limits each later read.
    pub fn open(address: impl ToSocketAddrs, timeout: Duration) -> io::Result<RawConn> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(RawConn { stream, decoder: Decoder::new(64 << 20), last_id: 0 })
    }

    /// Like [`RawConn::open`], but also fails unless the other end accepts `hello`.
    pub fn connect(address: impl ToSocketAddrs, hello: Hello, timeout: Duration) -> io::Result<RawConn> {
        let mut conn = RawConn::open(address, timeout)?;
        match conn.handshake(hello)?.status {
            HandshakeStatus::Accepted => Ok(conn),
            status => Err(io::Error::other(status.to_string())),
        }
    }

    /// Sends `hello`, and returns the reply.
    pub fn handshake(&mut self, hello: Hello) -> io::Result<Hello> {
        self.stream.write_all(&hello.encode())?;
        self.read_hello()
    }

    /// Reads the hello of the other end.
    pub fn read_hello(&mut self) -> io::Result<Hello> {
        let mut bytes = [0; HELLO_BYTES];
        self.stream.read_exact(&mut bytes)?;
        Hello::decode(&bytes).map_err(io::Error::other)
    }

    /// Sends one message.
    pub fn send(&mut self, kind: Kind, id: u64, body: &[u8]) -> io::Result<()> {
        let mut bytes = Vec::new();
        frame::encode(kind, id, body, &mut bytes);
        self.stream.write_all(&bytes)
    }

    /// Returns the next message that is no progress report. A clean close is [`ErrorKind::UnexpectedEof`].
    pub fn receive(&mut self) -> io::Result<Message> {
        let mut chunk = vec![0; 64 << 10];
        loop {
            match self.decoder.next().map_err(io::Error::other)? {
                Some(message) if message.kind == Kind::Progress => {}
                Some(message) => return Ok(message),
                None => match self.stream.read(&mut chunk) {
                    Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                    // The process was stopped and resumed by a signal.
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    read => self.decoder.feed(&chunk[..read?]),
                },
            }
        }
    }

    /// Sends a message with a new ID, and returns the reply to it.
    pub fn request(&mut self, kind: Kind, body: &[u8]) -> io::Result<Message> {
        self.last_id += 1;
        self.send(kind, self.last_id, body)?;
        loop {
            let message = self.receive()?;
            if message.id == self.last_id {
                return Ok(message);
            }
        }
    }
}

/// Sends the HTTP `request`, and returns the status, the head and the body of the response. The server must then close
/// the connection.
pub fn http_exchange(address: impl ToSocketAddrs, request: &str) -> io::Result<(u16, String, String)> {
    let mut stream = RawConn::open(address, TIMEOUT)?.stream;
    let mut response = String::new();
    stream.write_all(request.as_bytes())?;
    stream.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
    Ok((status.ok_or_else(|| io::Error::other(response.clone()))?, head.to_owned(), body.to_owned()))
}

/// Returns the body of the response to a GET, and fails unless its status is 200. With HTTP/1.0, it is not chunked.
pub fn http_get(address: impl ToSocketAddrs, target: &str) -> io::Result<String> {
    let (status, _, body) = http_exchange(address, &format!("GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n"))?;
    if status == 200 { Ok(body) } else { Err(io::Error::other(format!("{status}: {body}"))) }
}

/// Forwards every connection of `listener` to the address `to`, like a NAT gateway, until the process exits. `observe`
/// sees the bytes of both directions.
pub fn forward(listener: TcpListener, to: String, observe: impl Fn(&[u8]) + Clone + Send + 'static) {
    let copy = move |source: &TcpStream, sink: &TcpStream| {
        let mut source = source.try_clone()?;
        let mut sink = sink.try_clone()?;
        let observe = observe.clone();
        sink.set_nodelay(true)?;
        spawn(move || {
            let mut buffer = [0; 16 << 10];
            while let Ok(bytes @ 1..) = source.read(&mut buffer) {
                observe(&buffer[..bytes]);
                let _ends_with_the_read = sink.write_all(&buffer[..bytes]);
            }
            sink.shutdown(Shutdown::Both)
        });
        io::Result::Ok(())
    };
    spawn(move || {
        for outside in listener.incoming().flatten() {
            let Ok(inside) = TcpStream::connect(&to) else { continue };
            let _client_sees_the_close = copy(&outside, &inside).and_then(|()| copy(&inside, &outside));
        }
    });
}

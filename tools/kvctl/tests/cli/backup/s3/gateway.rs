//! An HTTP gateway in front of MinIO that injects faults. Each connection carries one request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use ringkv_testbed::Port;

use super::Minio;

pub const EXPLANATION: &str = "The gateway explains itself.";

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Closes the connection, and refuses new ones for this time.
    Refuse(Duration),
    /// Replies with this status and S3 error code.
    Reply(u16, &'static str),
    /// Replies with this status and a page of the gateway's own.
    Page(u16),
    /// Never replies.
    Hang,
    /// Forwards the request after this time.
    Delay(Duration),
    /// Forwards the request, and drops the end of the reply.
    CutShort,
}

/// Dropping the gateway stops it.
pub struct Gateway {
    port: Port,
    _is_alive: Arc<()>,
}

impl Gateway {
    /// Starts a gateway that passes the head of each request to `choose`.
    pub fn start(minio: &Minio, choose: impl FnMut(&str) -> Option<Fault> + Send + 'static) -> Gateway {
        let port = Port::reserve().unwrap();
        let address = port.address();
        let server = minio.port.address();
        let is_alive = Arc::new(());
        let owner = Arc::downgrade(&is_alive);
        let choose = Arc::new(Mutex::new(choose));
        let closed_until = Arc::new(Mutex::new(Instant::now()));
        let listen = move || TcpListener::bind(address).inspect(|it| it.set_nonblocking(true).unwrap()).unwrap();
        let mut listener = Some(listen());
        thread::spawn(move || {
            while owner.strong_count() > 0 {
                if Instant::now() < *closed_until.lock().unwrap() {
                    listener = None;
                } else if let Ok((client, _)) = listener.get_or_insert_with(listen).accept() {
                    let choose = choose.clone();
                    let closed_until = closed_until.clone();
                    thread::spawn(move || serve(&client, server, |head| choose.lock().unwrap()(head), &closed_until));
                }
                thread::sleep(Duration::from_millis(2));
            }
        });
        Gateway { port, _is_alive: is_alive }
    }

    pub fn endpoint(&self) -> String {
        format!("http://{}", self.port.address())
    }
}

fn serve(
    mut client: &TcpStream,
    server: SocketAddr,
    choose: impl FnOnce(&str) -> Option<Fault>,
    closed_until: &Mutex<Instant>,
) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;
    let fault = choose(&head);
    match fault {
        Some(Fault::Refuse(time)) => {
            *closed_until.lock().unwrap() = Instant::now() + time;
            return Ok(());
        }
        Some(Fault::Reply(status, code)) => {
            let document = format!("<Error><Code>{code}</Code><Message>{EXPLANATION}</Message></Error>");
            return write!(client, "HTTP/1.1 {status} Error\r\nconnection: close\r\n\r\n{document}");
        }
        Some(Fault::Page(status)) => {
            return write!(client, "HTTP/1.1 {status} Error\r\nconnection: close\r\n\r\n<html>Sorry</html>");
        }
        Some(Fault::Hang) => return reader.read_to_end(&mut body).map(drop),
        Some(Fault::Delay(time)) => thread::sleep(time),
        Some(Fault::CutShort) | None => {}
    }
    let mut server = TcpStream::connect(server)?;
    server.write_all(&[head.trim_end().as_bytes(), b"\r\nconnection: close\r\n\r\n", &body].concat())?;
    let mut reply = Vec::new();
    server.read_to_end(&mut reply)?;
    if let Some(Fault::CutShort) = fault {
        reply.truncate(reply.len().saturating_sub(20));
    }
    client.write_all(&reply)
}

//! TLS for the Redis listener, with a certificate that follows its files.

use ringkv_net::Stream;
use ringkv_pki::{Error, ServerFiles};
use rustls::sign::CertifiedKey;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;

/// The time that a client has for its handshake. It counts toward the connection limit meanwhile.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The least time between two reads of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the server's side of TLS handshakes with `tls.crt` and `tls.key` from one folder.
pub struct Acceptor {
    dir: PathBuf,
    /// The last usable certificate, and the time of the last read.
    current: Mutex<(Arc<CertifiedKey>, Instant)>,
}

impl Acceptor {
    /// Loads the files in `dir`.
    ///
    /// # Errors
    /// Fails if a file is missing or malformed, or if the key does not belong to the certificate.
    pub fn new(dir: PathBuf) -> Result<Acceptor, Error> {
        let key = Arc::new(ServerFiles::read(&dir)?.load()?);
        Ok(Acceptor { dir, current: Mutex::new((key, Instant::now())) })
    }

    /// Runs the handshake with a new client.
    pub(crate) async fn accept(&self, socket: TcpStream) -> io::Result<Stream> {
        socket.set_nodelay(true)?;
        tokio::time::timeout(HANDSHAKE_TIMEOUT, ringkv_net::tls::accept_anonymous(socket, self.key())).await?
    }

    fn key(&self) -> Arc<CertifiedKey> {
        let (key, read_at) = &mut *crate::lock(&self.current);
        if read_at.elapsed() >= RELOAD_INTERVAL {
            *read_at = Instant::now();
            match ServerFiles::read(&self.dir).and_then(|files| files.load()) {
                Ok(loaded) => *key = Arc::new(loaded),
                Err(error) => tracing::warn!("the proxy keeps its earlier certificate: {error}"),
            }
        }
        key.clone()
    }
}

//! The exchange by which two nodes prove their membership, right after the TLS handshake (`wire/PROTOCOL.md` §12).
//!
//! Each proof signs keying material of its connection (RFC 8446 §7.5), so it is worthless on any other connection.

use ringkv_wire::ids::NodeId;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

const EXPORTER_LABEL: &[u8] = b"EXPORTER-ringkv-member";
/// The longest proof that is read.
const PROOF_BYTES_MAX: usize = 4096;

/// A value that only the two ends of one connection know. It differs between the directions.
pub type Binding = [u8; 32];

/// A node's key, and its knowledge of the other members.
pub trait Membership: Send + Sync {
    /// Returns the node's proof, of at most 4 KiB. The accepting side passes the proof that it has received.
    fn prove(&self, binding: &Binding, received: Option<&[u8]>) -> Vec<u8>;

    /// Judges the other side's `proof`. `is_certified` tells whether that side has a node's certificate.
    fn judge(&self, binding: &Binding, proof: &[u8], is_certified: bool) -> Verdict;
}

/// The result of [`Membership::judge`].
#[derive(Debug)]
pub enum Verdict {
    /// The other side is this member. Once the flag is set, it no longer is, and the connection fails.
    Member(NodeId, Arc<AtomicBool>),
    /// The other side claims to be a node that was removed or evicted.
    Removed,
    /// The other side is no member.
    Stranger,
    /// This side has no cluster map yet.
    Undecided,
}

/// Runs the dialing side of the exchange.
pub(super) async fn ask(
    stream: &mut TlsStream<TcpStream>,
    own: &dyn Membership,
    is_certified: bool,
) -> io::Result<Verdict> {
    let [dialing, accepting] = bindings(stream)?;
    send(stream, &own.prove(&dialing, None)).await?;
    Ok(own.judge(&accepting, &receive(stream).await?, is_certified))
}

/// Runs the accepting side of the exchange.
pub(super) async fn answer(
    stream: &mut TlsStream<TcpStream>,
    own: &dyn Membership,
    is_certified: bool,
) -> io::Result<Verdict> {
    let [dialing, accepting] = bindings(stream)?;
    let proof = receive(stream).await?;
    send(stream, &own.prove(&accepting, Some(&proof))).await?;
    Ok(own.judge(&dialing, &proof, is_certified))
}

fn bindings(stream: &TlsStream<TcpStream>) -> io::Result<[Binding; 2]> {
    let export = |side: u8| match stream {
        TlsStream::Client(it) => it.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, Some(&[side])),
        TlsStream::Server(it) => it.get_ref().1.export_keying_material([0; 32], EXPORTER_LABEL, Some(&[side])),
    };
    Ok([export(0).map_err(io::Error::other)?, export(1).map_err(io::Error::other)?])
}

async fn send(stream: &mut TlsStream<TcpStream>, proof: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(proof.len() as u16).to_le_bytes(), proof].concat()).await?;
    stream.flush().await
}

async fn receive(stream: &mut TlsStream<TcpStream>) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16_le().await?);
    if length > PROOF_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the proof of membership is too long"));
    }
    let mut proof = vec![0; length];
    stream.read_exact(&mut proof).await?;
    Ok(proof)
}

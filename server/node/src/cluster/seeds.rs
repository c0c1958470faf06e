//! Fetches the cluster map from seed nodes, for a node that has no member list.

use crate::config::ConfigError;
use ringkv_net::Dialer;
use ringkv_wire::address::Address;
use ringkv_wire::frame::{self, Decoder, Kind};
use ringkv_wire::hello::{ANY_STORE, HandshakeStatus, Hello};
use ringkv_wire::ids::{ClientId, ClusterId, StoreId};
use ringkv_wire::limits::MESSAGE_BYTES_MAX;
use ringkv_wire::msg::node::{decode_map_reply, encode_map_request};
use ringkv_wire::ring::topology::ClusterMap;
use std::io;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The pause between two passes over the seeds.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Deadline for a seed's lookup and entire reply, so that one slow seed cannot keep the others from being tried.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Tries the seeds in order, repeatedly, until one returns its cluster map. Each pass resolves their names again.
///
/// An outdated seed may lead to another cluster. If `cluster` is known, a map of another cluster is therefore returned
/// only if every seed gave one, so that the caller can report the mismatch.
///
/// # Errors
/// Fails with each seed's last error once `timeout` has passed. The timeout is checked after each pass.
pub async fn fetch(
    dialer: &Dialer,
    seeds: &[Address],
    cluster: Option<ClusterId>,
    timeout: Duration,
) -> Result<ClusterMap, ConfigError> {
    let deadline = Instant::now() + timeout;
    loop {
        let mut errors = Vec::new();
        let mut foreign = 0;
        for seed in seeds {
            match request_map(dialer, seed, REPLY_TIMEOUT).await {
                Ok(map) if cluster.is_none_or(|cluster| cluster == map.cluster) => return Ok(map),
                Ok(map) => {
                    foreign += 1;
                    if foreign == seeds.len() {
                        return Ok(map);
                    }
                    errors.push(format!("{seed}: the node belongs to another cluster"));
                }
                Err(e) => errors.push(format!("{seed}: {e}")),
            }
        }
        let errors = errors.join("; ");
        if Instant::now() >= deadline {
            return Err(ConfigError(format!("cannot fetch the cluster map from any seed: {errors}")));
        }
        tracing::debug!("cannot fetch the cluster map from any seed; retrying: {errors}");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn request_map(dialer: &Dialer, seed: &Address, timeout: Duration) -> io::Result<ClusterMap> {
    tokio::time::timeout(timeout, exchange(dialer, seed)).await?
}

async fn exchange(dialer: &Dialer, seed: &Address) -> io::Result<ClusterMap> {
    let hello = Hello::client(ClientId(rand::random()), StoreId::new(0, ANY_STORE));
    let (mut socket, hello) = dialer.dial(seed, hello).await.map_err(io::Error::other)?;
    if hello.status != HandshakeStatus::Accepted {
        return Err(io::Error::other(format!("handshake rejected with status {:?}", hello.status)));
    }
    let mut request = Vec::new();
    frame::encode_with(Kind::Map, 1, &mut request, |body| encode_map_request(0, body));
    socket.write_all(&request).await?;
    let mut decoder = Decoder::new(MESSAGE_BYTES_MAX);
    let mut chunk = vec![0; 64 << 10];
    loop {
        if let Some(message) = decoder.next().map_err(io::Error::other)? {
            let (header, map) = decode_map_reply(message.body).map_err(io::Error::other)?;
            return map
                .ok_or_else(|| io::Error::other(format!("reply has no cluster map (status {:?})", header.status)));
        }
        match socket.read(&mut chunk).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            n => decoder.feed(&chunk[..n]),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringkv_wire::hello::HELLO_BYTES;
    use ringkv_wire::ids::{KeyspaceId, NodeId};
    use ringkv_wire::msg::client::StatusHeader;
    use ringkv_wire::msg::node::encode_map_reply;
    use ringkv_wire::ring::hash::Routing;
    use ringkv_wire::ring::topology::{KeyspaceInfo, Member, PoolInfo};
    use std::io::{Read, Write};
    use std::net::TcpListener;

    fn dialer() -> Dialer {
        Dialer::new(Duration::from_secs(20))
    }

    fn map() -> ClusterMap {
        let member = Member::new(NodeId(1), "db1:7000".parse().unwrap(), 1);
        let keyspace = KeyspaceInfo { id: KeyspaceId(1), name: "default".into(), pool: 1, routing: Routing::Whole };
        let pool = PoolInfo { id: 1, replicas: 3, shard_bits: 10 };
        ClusterMap::from_members(ClusterId([1; 16]), &[member], &[keyspace], &[pool])
    }

    /// Starts a seed that answers one request with `map`.
    fn serve_once(map: ClusterMap) -> Address {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().into();
        std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            let mut hello = [0; HELLO_BYTES];
            socket.read_exact(&mut hello).unwrap();
            let answer = Hello { status: HandshakeStatus::Accepted, ..Hello::decode(&hello).unwrap() };
            let header = StatusHeader {
                shard: Default::default(),
                generation: Default::default(),
                status: ringkv_wire::status::Status::Ok,
                level: 0,
                leader: None,
                epoch: 1,
                log_time_ms: 0,
                index: 0,
                store_us: 0,
            };
            let (mut body, mut out) = (Vec::new(), answer.encode().to_vec());
            encode_map_reply(&header, Some(&map), &mut body);
            frame::encode(Kind::MapReply, 1, &body, &mut out);
            socket.write_all(&out).unwrap();
            // Wait until the client disconnects.
            let _ = socket.read_to_end(&mut Vec::new());
        });
        address
    }

    #[tokio::test]
    async fn map_is_fetched_from_the_reachable_seed() {
        let unreachable = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let seeds = [unreachable.into(), serve_once(map())];
        assert_eq!(fetch(&dialer(), &seeds, None, Duration::from_secs(20)).await.unwrap(), map());
    }

    #[tokio::test]
    async fn seed_of_another_cluster_is_used_only_if_all_seeds_are_foreign() {
        let (own, foreign) = (Some(map().cluster), ClusterMap { cluster: ClusterId([2; 16]), ..map() });
        let seeds = [serve_once(foreign.clone()), serve_once(map())];
        assert_eq!(fetch(&dialer(), &seeds, own, Duration::ZERO).await.unwrap(), map());
        assert_eq!(fetch(&dialer(), &[serve_once(foreign.clone())], own, Duration::ZERO).await.unwrap(), foreign);
    }

    #[tokio::test]
    async fn slow_seed_reply_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let seed = std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            // Send one byte every 20 ms until the client disconnects, which is long before a hello is complete.
            let given = (0..HELLO_BYTES).take_while(|_| {
                std::thread::sleep(Duration::from_millis(20));
                socket.write_all(&[0]).is_ok()
            });
            given.count()
        });
        let error = request_map(&dialer(), &address.into(), Duration::from_millis(100)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
        assert!(seed.join().unwrap() < HELLO_BYTES, "the client waited for the entire hello");
    }

    #[tokio::test]
    async fn error_names_unreachable_seeds() {
        let unreachable = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let message = fetch(&dialer(), &[unreachable.into()], None, Duration::ZERO).await.unwrap_err().to_string();
        assert!(message.contains(&unreachable.to_string()), "{message}");
    }
}

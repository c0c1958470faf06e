//! Founds the cluster in the role of the real nodes' seed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use ringkv_net::Credential;
use ringkv_pki::{Bundle, NODE_LIFETIME_S, Trust, now_s};
use ringkv_wire::access::Token;
use ringkv_wire::hello::{HandshakeStatus, Hello, Role};
use ringkv_wire::ids::{ClientId, ClusterId, StoreId};
use ringkv_wire::msg::admin::{AdminRequest, Command, InitOptions};
use ringkv_wire::ring::topology::{ClusterMap, KeyspaceInfo, NodeProfile};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::connection::{Connection, HELLO_TIMEOUT, Tls};

/// The number of real nodes. They get the first node IDs.
pub const META_NODES: u16 = 3;
/// The folder with the certificate that all nodes share.
pub const TLS_DIR: &str = "tls";
pub const CREDENTIAL_FILE: &str = "admin.credential";
/// The number of keyspaces whose sizes the stores report, and a limit that none of them reaches.
const LIMITED_KEYSPACES: u32 = 100;
const SIZE_LIMIT_BYTES: u64 = 1 << 50;

/// Writes the nodes' certificate and the administrator's credential to `dir`.
pub fn create_secrets(dir: &Path) -> anyhow::Result<Credential> {
    let authority = Trust::with_authority(now_s())?;
    authority.issue(&["localhost".to_owned()], now_s(), NODE_LIFETIME_S)?.write(&dir.join(TLS_DIR))?;
    let token = Token::generate(rand::random());
    let credential = Credential::new(Vec::from_iter(authority.pin()), token.to_bytes());
    ringkv_files::create_new(&dir.join(CREDENTIAL_FILE), credential.expose())?;
    Ok(credential)
}

/// Listens at `seed` until all real nodes have asked to join. Returns their profiles, sorted by name.
pub async fn await_meta_nodes(seed: SocketAddr, tls: Option<&Tls>) -> anyhow::Result<Vec<NodeProfile>> {
    let listener = ringkv_process::listen_async(seed).with_context(|| format!("cannot listen on {seed}"))?;
    let mut profiles = BTreeMap::new();
    while profiles.len() < usize::from(META_NODES) {
        let (socket, _) = listener.accept().await?;
        // A node also opens connections that end after the hello.
        if let Ok(Ok(profile)) = timeout(HELLO_TIMEOUT, read_join(socket, tls)).await {
            profiles.insert(profile.name.clone(), profile);
        }
    }
    Ok(profiles.into_values().collect())
}

async fn read_join(socket: TcpStream, tls: Option<&Tls>) -> anyhow::Result<NodeProfile> {
    let mut connection = Connection::accept(socket, tls).await?.connection;
    let without_cluster = Hello::client(ClientId::default(), StoreId::default());
    connection.out.extend(Hello { role: Role::Store, status: HandshakeStatus::Accepted, ..without_cluster }.encode());
    match AdminRequest::decode(&connection.next().await?.body)?.command {
        Command::Join(profile) => Ok(profile),
        _ => bail!("the command is no join"),
    }
}

/// Returns the first map, in which the `real` nodes host the meta group and the `hollow` ones all data.
pub fn first_map(
    dir: &Path,
    real: &[NodeProfile],
    hollow: &[NodeProfile],
    credential: Option<&Credential>,
) -> anyhow::Result<ClusterMap> {
    let founders = [real, hollow].concat();
    let admin_token = credential.map(|credential| Token::from_bytes(credential.token()).hash());
    let options = InitOptions { admin_token, ..InitOptions::default() };
    let mut map = ringkv_core::meta::found(ClusterId(rand::random()), &founders, &options)?;
    let default = map.keyspaces.first().context("the map has no keyspace")?.clone();
    for number in 0..LIMITED_KEYSPACES {
        let name = format!("tenant{number}");
        map.size_limits.bytes.insert(name.clone(), SIZE_LIMIT_BYTES);
        map.keyspaces.push(KeyspaceInfo { id: map.next_keyspace, name, ..default.clone() });
        map.next_keyspace.0 += 1;
    }
    if let Some(security) = &mut map.security {
        Trust::without_authority().found(Arc::make_mut(security), Some(&Bundle::read(&dir.join(TLS_DIR))?));
    }
    Ok(map)
}

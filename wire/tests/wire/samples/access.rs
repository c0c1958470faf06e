//! The samples of a secured cluster (PROTOCOL.md §12).

use super::{Sample, bytes, encoded, hex, series};
use ringkv_wire::access::{Grant, Right, Security, Token, TokenHash, TokenInfo, Trust};
use ringkv_wire::codec::Reader;
use ringkv_wire::hello::{ANY_STORE, Hello};
use ringkv_wire::ids::{ClientId, StoreId};
use ringkv_wire::ring::topology::ClusterMap;

pub fn secured_map() -> ClusterMap {
    let mut security = Security::founding(TokenHash([0x11; 32]));
    let hash = TokenHash([0x22; 32]);
    let grants = vec![Grant::keyspace(Right::Write, "p"), Grant::cluster(Right::Monitor)];
    security.tokens.push(TokenInfo {
        created_ms: 5,
        expires_ms: Some(6),
        ..TokenInfo::new("app".into(), hash, grants)
    });
    security.trust = Trust { revision: 7, outdated_before: 0, bytes: b"key".to_vec() };
    ClusterMap { security: Some(security.into()), ..super::map() }
}

pub fn client_hello() -> Hello {
    let token = Some(Token::generate(std::array::from_fn(|at| 0x40 + at as u8)).with_epoch(9));
    Hello { versions: (10, 12), token, ..Hello::client(ClientId(series(0xa0)), StoreId::new(0, ANY_STORE)) }
}

pub fn samples() -> [Sample; 2] {
    let mut topology = hex(bytes::MAP);
    topology.pop();
    [
        Sample {
            name: "hello",
            golden: hex(bytes::CLIENT_HELLO),
            encoded: client_hello().encode().to_vec(),
            round_trip: |b| Ok(Hello::decode(&Reader::new(b).layout()?)?.encode().to_vec()),
            checksummed: true,
        },
        Sample {
            name: "secured map",
            golden: [topology, hex(bytes::SECURITY)].concat(),
            encoded: encoded(|out| secured_map().encode(out)),
            round_trip: |b| ClusterMap::decode(b).map(|map| encoded(|out| map.encode(out))),
            checksummed: false,
        },
    ]
}

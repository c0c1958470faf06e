//! Serialization of the security section, which ends the cluster map (PROTOCOL.md §12.1).

use super::{Grant, Rotation, Security, TokenHash, TokenInfo, Trust};
use crate::codec::{Put, Reader, WireError, ensure};
use crate::entry::check_limit;
use crate::ids::NodeId;
use crate::limits::{GRANTS_MAX, TOKENS_MAX, TRUST_BYTES_MAX};
use crate::ring::encoding::{decode_list, decode_text, put_text};
use crate::transaction::{encode_bytes, encode_list};

const TOKEN_BYTES_MIN: usize = 53;
const GRANT_BYTES_MIN: usize = 2;
/// The first byte of the section: not secured, secured, or secured with optional fields at its end.
const UNSECURED: u8 = 0;
const BASIC: u8 = 1;
const EXTENDED: u8 = 2;

impl Security {
    /// Appends the section of a map to `out`. `None` stands for a cluster that is not secured.
    pub(crate) fn encode(security: Option<&Security>, out: &mut Vec<u8>) {
        let Some(security @ Security { tokens, trust, rotation }) = security else { return out.put_u8(UNSECURED) };
        out.put_u8(if security.is_extended() { EXTENDED } else { BASIC });
        encode_list(tokens, out, put_token);
        out.put_u64(trust.revision);
        encode_bytes(&trust.bytes, out);
        if security.is_extended() {
            out.put_u64(trust.outdated_before);
            out.put_u64(rotation.map_or(u64::MAX, |rotation| rotation.eviction_epoch));
            for token in tokens {
                out.put_u32(token.joins_left.unwrap_or(u32::MAX));
                out.put_u32(token.origin.map_or(0, |node| node.0));
                out.put_u64(token.pinned_revision);
            }
        }
    }

    fn is_extended(&self) -> bool {
        let is_extended = |it: &TokenInfo| it.joins_left.is_some() || it.origin.is_some() || it.pinned_revision > 0;
        self.trust.outdated_before > 0 || self.rotation.is_some() || self.tokens.iter().any(is_extended)
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Option<Security>, WireError> {
        let layout = r.u8()?;
        ensure(layout <= EXTENDED, "security flag", layout.into())?;
        if layout == UNSECURED {
            return Ok(None);
        }
        let tokens = decode_list(r, "tokens", TOKEN_BYTES_MIN, decode_token)?;
        check_limit("tokens", tokens.len(), TOKENS_MAX)?;
        ensure(tokens.is_sorted_by(|a, b| a.hash < b.hash), "order of tokens", 0)?;
        let revision = r.u64()?;
        let length = r.u32()? as usize;
        check_limit("trust bytes", length, TRUST_BYTES_MAX)?;
        let trust = Trust { revision, outdated_before: 0, bytes: r.take(length)?.to_vec() };
        let mut security = Security { tokens, trust, rotation: None };
        if layout == EXTENDED {
            security.trust.outdated_before = r.u64()?;
            security.rotation = Some(Rotation { eviction_epoch: r.u64()? }).filter(|it| it.eviction_epoch != u64::MAX);
            for token in &mut security.tokens {
                token.joins_left = Some(r.u32()?).filter(|&joins| joins != u32::MAX);
                token.origin = Some(NodeId(r.u32()?)).filter(|node| node.0 != 0);
                token.pinned_revision = r.u64()?;
            }
            ensure(security.is_extended(), "security flag", layout.into())?;
        }
        Ok(Some(security))
    }
}

fn put_token(token: &TokenInfo, out: &mut Vec<u8>) {
    out.put(&token.hash.0);
    out.put_u64(token.created_ms);
    out.put_u64(token.expires_ms.unwrap_or(u64::MAX));
    put_text(&token.name, out);
    encode_list(&token.grants, out, |grant, out| {
        out.put_u8(grant.right as u8);
        // No keyspace has the empty name, so that name can stand for the whole cluster.
        assert!(grant.keyspace.as_deref() != Some(""), "a grant names the empty keyspace");
        put_text(grant.keyspace.as_deref().unwrap_or_default(), out);
    });
}

fn decode_token(r: &mut Reader) -> Result<TokenInfo, WireError> {
    let token = TokenInfo {
        hash: TokenHash(r.layout()?),
        created_ms: r.u64()?,
        expires_ms: Some(r.u64()?).filter(|&ms| ms != u64::MAX),
        name: decode_text(r, "token name")?,
        grants: decode_list(r, "grants", GRANT_BYTES_MIN, decode_grant)?,
        joins_left: None,
        origin: None,
        pinned_revision: 0,
    };
    check_limit("grants", token.grants.len(), GRANTS_MAX)?;
    Ok(token)
}

fn decode_grant(r: &mut Reader) -> Result<Grant, WireError> {
    let right = r.variant("right")?;
    Ok(Grant { right, keyspace: Some(decode_text(r, "keyspace name")?).filter(|name| !name.is_empty()) })
}

/// Represents bytes in JSON as base64 text.
pub(super) mod base64_text {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map_err(|_| de::Error::custom("invalid base64"))
    }
}

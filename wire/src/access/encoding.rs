//! Serialization of the security section, which ends the cluster map (PROTOCOL.md §12.1).

use super::{Grant, Right, Security, TokenHash, TokenInfo, Trust};
use crate::codec::{Put, Reader, WireError};
use crate::entry::check_limit;
use crate::limits::{GRANTS_MAX, TOKENS_MAX, TRUST_BYTES_MAX};
use crate::ring::encoding::{decode_list, decode_text, decode_variant, ensure, put_list, put_text};

const TOKEN_BYTES_MIN: usize = 53;
const GRANT_BYTES_MIN: usize = 2;

impl Security {
    /// Appends the section of a map to `out`. `None` stands for a cluster that is not secured.
    pub(crate) fn encode(security: Option<&Security>, out: &mut Vec<u8>) {
        out.put_u8(security.is_some().into());
        let Some(Security { tokens, trust }) = security else { return };
        put_list(tokens, out, put_token);
        out.put_u64(trust.revision);
        out.put_u32(trust.bytes.len() as u32);
        out.put(&trust.bytes);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Option<Security>, WireError> {
        if !decode_variant(r, "security flag", [false, true], u8::from)? {
            return Ok(None);
        }
        let tokens = decode_list(r, "tokens", TOKEN_BYTES_MIN, decode_token)?;
        check_limit("tokens", tokens.len(), TOKENS_MAX)?;
        ensure(tokens.is_sorted_by(|a, b| a.hash < b.hash), "order of tokens", 0)?;
        let (revision, length) = (r.u64()?, r.u32()? as usize);
        check_limit("trust bytes", length, TRUST_BYTES_MAX)?;
        Ok(Some(Security { tokens, trust: Trust { revision, bytes: r.take(length)?.to_vec() } }))
    }
}

fn put_token(token: &TokenInfo, out: &mut Vec<u8>) {
    out.put(&token.hash.0);
    out.put_u64(token.created_ms);
    out.put_u64(token.expires_ms.unwrap_or(u64::MAX));
    put_text(&token.name, out);
    put_list(&token.grants, out, |grant, out| {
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
    };
    check_limit("grants", token.grants.len(), GRANTS_MAX)?;
    Ok(token)
}

fn decode_grant(r: &mut Reader) -> Result<Grant, WireError> {
    let right = decode_variant(r, "right", Right::ALL, |right| right as u8)?;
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

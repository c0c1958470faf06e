//! The secret with which a client authenticates, and its hash.

use crate::hex;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
#[cfg(feature = "authenticate")]
use sha2::{Digest, Sha256};
use std::fmt;
use std::str::FromStr;

/// Number of random bytes at the start of a token.
const SECRET_BYTES: usize = 28;

/// A bearer token: 224 random bits, and the epoch of a cluster map that lists the token. `Debug` hides it.
///
/// The epoch is only a hint, and is not hashed. A store with an older map asks the client to retry, so a new token
/// works at once, and yet a wrong token fails at once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Token([u8; 32]);

/// The SHA-256 hash of a token's secret. The secret is random, so the hash needs no salt and no key stretching.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct TokenHash(pub [u8; 32]);

/// The error for a text that is not a token. It does not repeat the text, which may be a mistyped secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is not a ringkv token; use the whole credential that `kvctl token create` has printed")]
pub struct InvalidToken;

impl Token {
    /// Creates a token without an epoch. `random` must come from a cryptographically secure generator.
    pub fn generate(random: [u8; 32]) -> Token {
        Token(random).with_epoch(0)
    }

    /// Returns the same token with the `epoch` from the reply that confirmed its creation.
    pub fn with_epoch(mut self, epoch: u64) -> Token {
        self.0[SECRET_BYTES..].copy_from_slice(&u32::try_from(epoch).unwrap_or(u32::MAX).to_le_bytes());
        self
    }

    #[cfg(feature = "authenticate")]
    pub(super) fn epoch(&self) -> u64 {
        let [.., a, b, c, d] = self.0;
        u32::from_le_bytes([a, b, c, d]).into()
    }

    /// Restores a token from the result of [`Token::to_bytes`].
    pub fn from_bytes(bytes: [u8; 32]) -> Token {
        Token(bytes)
    }

    /// Returns the secret and the epoch.
    pub fn to_bytes(self) -> [u8; 32] {
        self.0
    }

    /// Returns the hash under which the cluster stores the token.
    #[cfg(feature = "authenticate")]
    pub fn hash(&self) -> TokenHash {
        TokenHash(Sha256::digest(&self.0[..SECRET_BYTES]).into())
    }

    /// Returns the token as 43 characters of base64url (RFC 4648 §5). The text is the secret, and must not be logged.
    pub fn expose(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.0)
    }
}

/// Parses the text of [`Token::expose`], or a credential, which ends with a dot and that text.
impl FromStr for Token {
    type Err = InvalidToken;

    fn from_str(text: &str) -> Result<Token, InvalidToken> {
        let last = text.trim().rsplit('.').next().unwrap_or_default();
        URL_SAFE_NO_PAD.decode(last).ok().and_then(|bytes| bytes.try_into().ok()).map(Token).ok_or(InvalidToken)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(hidden)")
    }
}

/// Writes 64 hex digits.
impl fmt::Display for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl From<TokenHash> for String {
    fn from(hash: TokenHash) -> String {
        hash.to_string()
    }
}

impl TryFrom<String> for TokenHash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<TokenHash, &'static str> {
        let bytes = hex::decode(&text).and_then(|bytes| bytes.try_into().ok());
        bytes.map(TokenHash).ok_or("a token's hash must be 64 hex digits")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_is_sha_256_of_the_secret_without_the_epoch() {
        let token = Token::generate([b'a'; 32]);
        assert_eq!(token.hash().to_string(), "9c547cb8115a44883b9f70ba68f75117cd55359c92611875e386f8af98c172ab");
        assert_eq!((token.epoch(), token.with_epoch(9).epoch(), token.with_epoch(9).hash()), (0, 9, token.hash()));
        assert_eq!(TokenHash::try_from(token.hash().to_string()), Ok(token.hash()));
    }

    #[test]
    fn only_expose_shows_the_secret() {
        let token = Token::generate([7; 32]).with_epoch(3);
        assert_eq!(format!("{token:?}"), "Token(hidden)");
        for text in [token.expose(), format!("ringkv1.pins.{}\n", token.expose())] {
            assert_eq!(text.parse(), Ok(token));
        }
        for text in ["", ".", "hunter2", &token.expose()[1..]] {
            assert_eq!(text.parse::<Token>(), Err(InvalidToken));
        }
    }
}

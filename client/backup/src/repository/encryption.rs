//! Authenticated encryption of whole files: AES-256-GCM, with a key per file from HKDF-SHA256 (RFC 5869).

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce};
use ring::error::Unspecified;
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use ring::rand::SystemRandom;

use super::damaged;

/// The start of an encrypted file. Neither JSON nor a zstd frame starts so.
pub const MAGIC: &[u8] = b"RKVCRYP1";
const ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + ID_BYTES + SALT_BYTES;

/// The secret of an encrypted location.
#[derive(Clone)]
pub struct Key {
    secret: Prk,
    /// Each file starts with a part of it, which tells a wrong key from a changed file.
    id: [u8; 32],
}

impl Key {
    /// Reads a file with 32 random bytes in base64. No error shows the content.
    pub fn from_file(path: &Path) -> anyhow::Result<Key> {
        let mut text = Vec::new();
        let name = path.display();
        let read = File::open(path).and_then(|file| file.take(1024).read_to_end(&mut text));
        read.with_context(|| format!("cannot read the key file {name}"))?;
        let key = STANDARD.decode(text.trim_ascii()).ok().and_then(|bytes| Key::new(bytes.try_into().ok()?));
        key.with_context(|| format!("{name} is no key file; create one with `head -c 32 /dev/urandom | base64`"))
    }

    pub(crate) fn new(bytes: [u8; 32]) -> Option<Key> {
        let secret = Salt::new(HKDF_SHA256, b"ringkv backup").extract(&bytes);
        let mut id = [0; 32];
        secret.expand(&[b"key id"], HKDF_SHA256).and_then(|output| output.fill(&mut id)).ok()?;
        Some(Key { secret, id })
    }

    /// The header has a random salt, so each key encrypts one message, and the nonce can be constant.
    fn file_key(&self, header: &[u8]) -> Result<(LessSafeKey, Nonce), Unspecified> {
        let key = LessSafeKey::new(self.secret.expand(&[header], &AES_256_GCM)?.into());
        Ok((key, Nonce::assume_unique_for_key([0; NONCE_LEN])))
    }

    /// Returns the file for `body`. The tag covers `name`, so that no file can take the place of another.
    pub(super) fn encrypt(&self, name: &str, body: &[u8]) -> anyhow::Result<Vec<u8>> {
        let encrypt = || {
            let salt: [u8; SALT_BYTES] = ring::rand::generate(&SystemRandom::new())?.expose();
            let mut file = [MAGIC, &self.id[..ID_BYTES], &salt, body, &[0; MAX_TAG_LEN]].concat();
            let (key, nonce) = self.file_key(&file[..HEADER_BYTES])?;
            let (text, tag) = file[HEADER_BYTES..].split_at_mut(body.len());
            tag.copy_from_slice(key.seal_in_place_separate_tag(nonce, Aad::from(name), text)?.as_ref());
            Ok(file)
        };
        encrypt().map_err(|Unspecified| anyhow!("cannot encrypt {name}: the system provides no random numbers"))
    }

    pub(super) fn decrypt(&self, name: &str, file: Bytes) -> anyhow::Result<Bytes> {
        let changed = || damaged(name, "is truncated, corrupt or edited: it fails authentication");
        let mut file = Vec::from(file);
        let (header, text) = file.split_at_mut_checked(HEADER_BYTES).ok_or_else(changed)?;
        let plain = || damaged(name, "is not encrypted; an encrypted backup needs a location of its own");
        if !header.strip_prefix(MAGIC).ok_or_else(plain)?.starts_with(&self.id[..ID_BYTES]) {
            return Err(damaged(name, "is encrypted with another key; pass that one with --key-file"));
        }
        let opened = self.file_key(header).and_then(|(key, nonce)| key.open_in_place(nonce, Aad::from(name), text));
        let end = HEADER_BYTES + opened.map_err(|_| changed())?.len();
        Ok(Bytes::from(file).slice(HEADER_BYTES..end))
    }
}

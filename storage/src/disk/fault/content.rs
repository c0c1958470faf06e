//! Sparse, copy-on-write file content. A file's visible and durable content share the chunks that are equal.

use std::rc::Rc;

/// Unit of atomic writes: a sector is written entirely or not at all.
pub(super) const SECTOR_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 4096;

/// Sparse file content. Bytes that were never written read as zero.
#[derive(Clone, Default)]
pub(super) struct Content {
    /// Indexed by `offset / CHUNK_BYTES`, up to the last chunk written. `None` is a chunk of zeros.
    chunks: Vec<Option<Rc<[u8; CHUNK_BYTES]>>>,
    pub(super) size: u64,
}

impl Content {
    /// Copies bytes from `offset` into `out`. Returns the number copied, which is short at the end of the file.
    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> usize {
        let got = self.size.saturating_sub(offset).min(out.len() as u64) as usize;
        let mut done = 0;
        while done < got {
            let (key, within) = locate(offset + done as u64);
            let Some(rest) = self.chunks.get(key..).filter(|rest| !rest.is_empty()) else {
                out[done..got].fill(0);
                break;
            };
            let n = (CHUNK_BYTES - within).min(got - done);
            let to = &mut out[done..done + n];
            match &rest[0] {
                Some(chunk) => to.copy_from_slice(&chunk[within..within + n]),
                None => to.fill(0),
            }
            done += n;
        }
        got
    }

    /// Writes `bytes` at `offset`, extending the file if necessary.
    pub(super) fn write(&mut self, offset: u64, bytes: &[u8]) {
        let mut done = 0;
        while done < bytes.len() {
            let (key, within) = locate(offset + done as u64);
            let n = (CHUNK_BYTES - within).min(bytes.len() - done);
            let part = &bytes[done..done + n];
            if self.chunks.get(key).is_some_and(Option::is_some) || part.iter().any(|b| *b != 0) {
                self.put(key, within, part);
            }
            done += n;
        }
        self.size = self.size.max(offset + bytes.len() as u64);
    }

    /// Like [`Content::write`], but shares a chunk with `other` if that chunk already holds the same bytes.
    pub(super) fn write_shared(&mut self, other: &Content, offset: u64, bytes: &[u8]) {
        for (at, part) in (offset..).step_by(CHUNK_BYTES).zip(bytes.chunks(CHUNK_BYTES)) {
            let (key, _) = locate(at);
            match other.chunks.get(key) {
                Some(Some(chunk)) if offset.is_multiple_of(CHUNK_BYTES as u64) && chunk[..] == *part => {
                    self.ensure_chunk(key);
                    self.chunks[key] = Some(chunk.clone());
                    self.size = self.size.max(at + CHUNK_BYTES as u64);
                }
                _ => self.write(at, part),
            }
        }
    }

    /// Flips one bit. Returns false if `offset` is past the end.
    pub(super) fn flip(&mut self, offset: u64, bit: u8) -> bool {
        if offset >= self.size {
            return false;
        }
        let (key, within) = locate(offset);
        self.ensure_chunk(key);
        Rc::make_mut(self.chunks[key].get_or_insert_with(|| Rc::new([0; CHUNK_BYTES])))[within] ^= 1 << bit;
        true
    }

    fn ensure_chunk(&mut self, key: usize) {
        if self.chunks.len() <= key {
            self.chunks.resize(key + 1, None);
        }
    }

    fn put(&mut self, key: usize, within: usize, part: &[u8]) {
        self.ensure_chunk(key);
        let chunk = &mut self.chunks[key];
        if let Ok(whole) = <&[u8; CHUNK_BYTES]>::try_from(part) {
            match chunk.as_mut().and_then(Rc::get_mut) {
                Some(own) => *own = *whole,
                None => *chunk = Some(Rc::new(*whole)),
            }
            return;
        }
        let chunk = Rc::make_mut(chunk.get_or_insert_with(|| Rc::new([0; CHUNK_BYTES])));
        chunk[within..within + part.len()].copy_from_slice(part);
    }
}

/// Returns the index of the chunk that holds `offset`, and the offset within that chunk.
fn locate(offset: u64) -> (usize, usize) {
    ((offset / CHUNK_BYTES as u64) as usize, (offset % CHUNK_BYTES as u64) as usize)
}

//! The position of a watch, and its text form (PROTOCOL.md §6.12).

use crate::error::Error;
use ringkv_wire::ids::{ClusterId, KeyspaceId};
use std::fmt;
use std::ops::{Index, IndexMut};
use std::str::FromStr;
use std::sync::Arc;

/// The first field of the text form. It changes with the format.
const FORMAT: &str = "w2";
/// The number of positions that are copied together.
const CHUNK_POSITIONS: usize = 256;

/// The position from which a watch resumes. It is valid for one cluster, keyspace, key range and part.
///
/// `to_string` and `parse` convert it to and from ASCII text of about 70 bytes plus about 20 per shard. The text has a
/// checksum, which detects truncation and edits. It is not a secret and grants no access.
///
/// ```
/// assert!("no cursor".parse::<ringkv_session::watch::Cursor>().is_err());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor {
    pub(super) cluster: ClusterId,
    pub(super) keyspace: KeyspaceId,
    /// A hash of the key range and the part.
    pub(super) scope: u64,
    /// Identifies the change logs. It is 0 until a shard has replied.
    pub(super) since_epoch: u64,
    /// One position per shard, with the shard's range index. The shards may have split since.
    pub(super) positions: Positions,
}

/// The position in one shard's change log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    pub record: u64,
    /// The number of matching changes from `record` on that the application already has.
    pub delivered: u64,
}

/// A list in copy-on-write chunks, because each batch has its own cursor and changes few positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Positions(Vec<Arc<Vec<(u32, Position)>>>);

impl Positions {
    pub fn iter(&self) -> impl Iterator<Item = &(u32, Position)> {
        self.0.iter().flat_map(|chunk| chunk.iter())
    }

    pub fn push(&mut self, position: (u32, Position)) {
        match self.0.last_mut().filter(|chunk| chunk.len() < CHUNK_POSITIONS) {
            Some(chunk) => Arc::make_mut(chunk).push(position),
            None => self.0.push(Arc::new(vec![position])),
        }
    }
}

impl FromIterator<(u32, Position)> for Positions {
    fn from_iter<I: IntoIterator<Item = (u32, Position)>>(positions: I) -> Positions {
        Positions(Vec::from_iter(positions).chunks(CHUNK_POSITIONS).map(|chunk| Arc::new(chunk.to_vec())).collect())
    }
}

impl Index<usize> for Positions {
    type Output = (u32, Position);

    fn index(&self, at: usize) -> &(u32, Position) {
        &self.0[at / CHUNK_POSITIONS][at % CHUNK_POSITIONS]
    }
}

impl IndexMut<usize> for Positions {
    fn index_mut(&mut self, at: usize) -> &mut (u32, Position) {
        &mut Arc::make_mut(&mut self.0[at / CHUNK_POSITIONS])[at % CHUNK_POSITIONS]
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let position = |&(shard, position): &(u32, Position)| match position {
            Position { record, delivered: 0 } => format!("{shard:x}s{record:x}"),
            Position { record, delivered } => format!("{shard:x}s{record:x}_{delivered:x}"),
        };
        let positions = self.positions.iter().map(position).collect::<Vec<_>>().join("-");
        let Cursor { cluster, keyspace: KeyspaceId(keyspace), scope, since_epoch, .. } = self;
        let text = format!("{FORMAT}.{cluster}.{keyspace:x}.{scope:x}.{since_epoch:x}.{positions}");
        write!(f, "{text}.{:08x}", ringkv_wire::checksum(text.as_bytes()))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    /// Parses the text form. White space around it, such as the last newline of a file, is ignored.
    fn from_str(text: &str) -> Result<Cursor, Error> {
        // The comparison checks the format field and the checksum.
        let cursor = parse_fields(text.trim()).filter(|cursor| cursor.to_string() == text.trim());
        cursor.ok_or(Error::WatchCursor("it is truncated, edited, or not from a watch"))
    }
}

fn parse_fields(text: &str) -> Option<Cursor> {
    let number = |text: &str| u64::from_str_radix(text, 16).ok();
    let position = |text: &str| {
        let (shard, text) = text.split_once('s')?;
        let (record, delivered) = text.split_once('_').unwrap_or((text, "0"));
        let shard = number(shard).filter(|&index| index < 1 << 24)? as u32;
        Some((shard, Position { record: number(record)?, delivered: number(delivered)? }))
    };
    let mut fields = text.split('.').skip(1);
    Some(Cursor {
        cluster: ClusterId(u128::from_str_radix(fields.next()?, 16).ok()?.to_be_bytes()),
        keyspace: KeyspaceId(number(fields.next()?)?.try_into().ok()?),
        scope: number(fields.next()?)?,
        since_epoch: number(fields.next()?).filter(|&epoch| epoch != 0)?,
        positions: fields.next()?.split('-').map(position).collect::<Option<_>>()?,
    })
}

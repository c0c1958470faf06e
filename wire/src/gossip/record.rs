//! The gossip record: what the cluster knows about one node (PROTOCOL.md §9).

use crate::address::Address;
use crate::codec::{Put, Reader, WireError, ensure};
use crate::ids::NodeId;
use xxhash_rust::xxh3::xxh3_64;

/// Size of the node ID, the boot count, the version and the state.
const FIXED_BYTES: usize = 13;
const BITMAP_BYTES_MAX: usize = 32;

/// A set of store numbers from 0 to 255.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreSet {
    /// The last byte is never zero, so each set has one encoding.
    bitmap: Box<[u8]>,
}

impl StoreSet {
    /// Returns the set of `stores`.
    ///
    /// # Errors
    /// [`WireError::LimitExceeded`] if a store number is above 255.
    pub fn new(stores: impl IntoIterator<Item = u16>) -> Result<StoreSet, WireError> {
        let mut bitmap = Vec::new();
        for store in stores {
            let byte = usize::from(store / 8);
            if byte >= BITMAP_BYTES_MAX {
                let limit = BITMAP_BYTES_MAX as u64 * 8 - 1;
                return Err(WireError::LimitExceeded { what: "store number in gossip", got: store.into(), limit });
            }
            bitmap.resize(bitmap.len().max(byte + 1), 0);
            bitmap[byte] |= 1 << (store % 8);
        }
        Ok(StoreSet { bitmap: bitmap.into() })
    }

    /// Returns the store numbers in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> {
        (0..self.bitmap.len() as u16 * 8).filter(|store| self.bitmap[usize::from(store / 8)] >> (store % 8) & 1 == 1)
    }
}

/// What a node announces about itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Details {
    /// The address at which other nodes reach the node.
    pub address: Address,
    /// The address for clients, if it differs.
    pub client_address: Option<Address>,
    /// The node's stores that have stopped after a failure.
    pub failed_stores: StoreSet,
}

impl Details {
    /// Returns the details of a node with one address and no failed stores.
    pub fn new(address: Address) -> Details {
        Details { address, client_address: None, failed_stores: StoreSet::default() }
    }
}

/// The state of one node. Of two records for a node, the one with the greater [`Record::rank`] is newer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The node; never 0.
    pub node: NodeId,
    /// The number of times that the node has started. 0 means that the record's author has never heard of a start.
    pub boot: u32,
    /// A counter that only the node itself increments, to change its details or to refute a suspicion.
    pub version: u32,
    /// Whether a monitor suspects that the node has failed.
    pub suspect: bool,
    /// The node's addresses and failed stores.
    pub details: Details,
}

impl Record {
    pub(super) const BYTES_MAX: usize = FIXED_BYTES + 3 + 2 * Address::BYTES_MAX + BITMAP_BYTES_MAX;

    /// Returns the key that orders the records of one node. A suspicion overrides the version that it refers to.
    pub fn rank(&self) -> (u32, u32, bool) {
        (self.boot, self.version, self.suspect)
    }

    /// Returns the record's contribution to a [`Digest`](super::Digest). The rank determines the details, so the hash
    /// omits them.
    pub fn hash(&self) -> u64 {
        xxh3_64(&self.fixed_part())
    }

    /// Returns the size of the encoded record, in bytes.
    pub fn encoded_bytes(&self) -> usize {
        let Details { address, client_address, failed_stores } = &self.details;
        let addresses = address.text_bytes() + client_address.as_ref().map_or(0, Address::text_bytes);
        FIXED_BYTES + 3 + addresses + failed_stores.bitmap.len()
    }

    fn fixed_part(&self) -> [u8; FIXED_BYTES] {
        let mut bytes = [u8::from(self.suspect); FIXED_BYTES];
        bytes[..4].copy_from_slice(&self.node.0.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.boot.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.version.to_le_bytes());
        bytes
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put(&self.fixed_part());
        let address = self.details.address.to_string();
        let client_address = self.details.client_address.as_ref().map_or_else(String::new, Address::to_string);
        for field in [address.as_bytes(), client_address.as_bytes(), &self.details.failed_stores.bitmap] {
            out.put_u8(field.len() as u8);
            out.put(field);
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Record, WireError> {
        let node = reader.u32()?;
        let boot = reader.u32()?;
        let version = reader.u32()?;
        let state = reader.u8()?;
        ensure(node != 0, "node ID", node.into())?;
        ensure(state <= 1, "node state", state.into())?;
        let mut field = || reader.u8().and_then(|len| reader.take(len.into()));
        let address = field()?;
        let client_address = field()?;
        let bitmap = field()?;
        let is_canonical = bitmap.len() <= BITMAP_BYTES_MAX && bitmap.last() != Some(&0);
        ensure(is_canonical, "length of the failed-store bitmap", bitmap.len() as u64)?;
        let parse = |bytes: &[u8]| parse_canonical(bytes).ok_or(WireError::invalid("address of node", node));
        let details = Details {
            address: parse(&address)?,
            client_address: if client_address.is_empty() { None } else { Some(parse(&client_address)?) },
            failed_stores: StoreSet { bitmap: bitmap[..].into() },
        };
        Ok(Record { node: NodeId(node), boot, version, suspect: state == 1, details })
    }
}

/// Parses an address, and rejects other spellings than its own, such as `a:07`. Each record thus has one encoding.
fn parse_canonical(bytes: &[u8]) -> Option<Address> {
    let text = str::from_utf8(bytes).ok()?;
    text.parse().ok().filter(|address: &Address| address.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_addresses_are_decoded() {
        for text in ["a:7", "10.0.0.1:7", "[fd00::1]:7"] {
            assert!(parse_canonical(text.as_bytes()).is_some(), "{text}");
        }
        for text in ["a:07", "a:+7", "10.0.0.1:07", "[FD00::1]:7", "[fd00:0::1]:7", "[fd00::1%0]:7"] {
            assert!(text.parse::<Address>().is_ok() && parse_canonical(text.as_bytes()).is_none(), "{text}");
        }
    }
}

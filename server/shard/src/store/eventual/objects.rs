//! Fetches the objects that one step of a replica needs: from memory if possible, and otherwise from the disk.

use super::Token;
use super::input::STEP_BYTES;
use crate::host::StoreDisk;
use futures_util::future::join_all;
use ringkv_core::eventual::{Input, Local};
use ringkv_storage::tree::{DiskGet, Lookup, LookupKey, Tree};
use ringkv_wire::eventual::log::OBJECTS;
use ringkv_wire::packer::Packer;

/// Number of keys that are looked up together, in memory or on disk.
const LOOKUP_KEYS: usize = 16;

/// The objects of an input's first keys, up to the one that takes them to [`STEP_BYTES`].
pub(super) struct Objects {
    pub locals: Vec<Local>,
    bytes: usize,
    /// The places in `locals` that wait for the disk, each with the rest of its lookup.
    misses: Vec<(usize, DiskGet<StoreDisk>)>,
}

impl Objects {
    /// Looks up the keys of `input`, unless an earlier [`Objects::load`] has `loaded` them.
    ///
    /// A key that has changed since that load must still be in a memtable.
    pub fn of(tree: &Tree<StoreDisk>, input: &Input<Token>, loaded: Vec<Local>) -> Objects {
        let mut objects = Objects { locals: Vec::with_capacity(LOOKUP_KEYS), bytes: 0, misses: Vec::new() };
        if loaded.is_empty() {
            objects.look_up(tree, input);
        }
        for (local, key) in loaded.into_iter().zip((0..).map_while(|position| input.key(position))) {
            let key = LookupKey::new(OBJECTS, key.as_bytes());
            match tree.reader().reaches_tables(key) {
                true => objects.push(|| local),
                false => tree.reader().multi_get_cached([key], |found| {
                    objects.push(|| to_local(found, &mut Packer::new(1)));
                }),
            }
        }
        objects
    }

    pub fn is_complete(&self) -> bool {
        self.misses.is_empty()
    }

    /// Reads the missing objects and those of the next keys. Also returns the number of keys that needed the disk.
    pub async fn load(mut self, tree: &Tree<StoreDisk>, input: &Input<Token>) -> (Vec<Local>, u64) {
        let mut misses = 0;
        while !self.is_complete() {
            misses += self.misses.len() as u64;
            for (at, result) in join_all(self.misses.drain(..).map(async |(at, get)| (at, get.read().await))).await {
                self.locals[at] = match result {
                    Ok(Some(found)) => Local::Found(found.value, found.version),
                    Ok(None) => Local::Absent,
                    Err(_) => Local::Unreadable,
                };
                self.bytes += size(&self.locals[at]);
            }
            self.look_up(tree, input);
        }
        (self.locals, misses)
    }

    /// Adds the next keys, up to the end of the first batch that needs the disk.
    fn look_up(&mut self, tree: &Tree<StoreDisk>, input: &Input<Token>) {
        while self.bytes < STEP_BYTES && self.is_complete() && input.key(self.locals.len()).is_some() {
            let first = self.locals.len();
            let keys = (first..first + LOOKUP_KEYS).map_while(|position| input.key(position));
            let mut packer = Packer::new(keys.clone().count());
            let mut places = Vec::new();
            let gets = tree.reader().multi_get(keys.map(|key| LookupKey::new(OBJECTS, key.as_bytes())), |found| {
                if matches!(found, Lookup::NeedsIo) && self.bytes < STEP_BYTES {
                    places.push(self.locals.len());
                }
                self.push(|| to_local(found, &mut packer));
            });
            self.misses.extend(places.into_iter().zip(gets));
        }
    }

    /// Adds the object of the next key, unless the step is full.
    fn push(&mut self, local: impl FnOnce() -> Local) {
        if self.bytes < STEP_BYTES {
            let local = local();
            self.bytes += size(&local);
            self.locals.push(local);
        }
    }
}

fn to_local(found: Lookup<'_>, packer: &mut Packer) -> Local {
    match found {
        Lookup::Found { version, value, buffer: Some(buffer), .. } => Local::Found(buffer.slice_ref(value), version),
        Lookup::Found { version, value, .. } => Local::Found(packer.concat([value]), version),
        Lookup::Absent => Local::Absent,
        Lookup::NeedsIo => Local::Unreadable,
    }
}

pub(super) fn size(local: &Local) -> usize {
    if let Local::Found(object, _) = local { object.len() } else { 0 }
}

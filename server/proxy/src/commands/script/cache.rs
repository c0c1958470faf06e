//! The scripts of all tokens of a proxy.
//!
//! A script of `SCRIPT LOAD` is *loaded*: nothing evicts it, so a full cache refuses the command. A script of `EVAL` is
//! only *recent*: the token that has the most of those makes room, by the second-chance algorithm.

use super::{Owner, Script};
use ringkv_core::share::Shares;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

/// The limit for the loaded scripts of all tokens, and that for the recent ones.
const BYTES_MAX: usize = 16 << 20;
/// The least size that a script counts as. It covers the memory of the entry.
const ENTRY_BYTES_MIN: usize = 1 << 10;
const FULL: &str = "OOM the token has used up its share of the proxy's 16 MiB for SCRIPT LOAD; \
    use EVAL, or send SCRIPT FLUSH and pass varying data in ARGV";

/// The scripts of each token, by their digest.
#[derive(Default)]
pub struct Cache {
    tables: BTreeMap<Owner, Table>,
    loaded_bytes: Shares<Owner>,
    recent_bytes: Shares<Owner>,
}

#[derive(Default)]
struct Table {
    loaded: HashMap<String, Arc<Script>>,
    recent: HashMap<String, Recent>,
    /// The keys of `recent`, with the next candidate for eviction first.
    order: VecDeque<String>,
}

struct Recent {
    script: Arc<Script>,
    was_used: bool,
}

fn weight(script: &Script) -> usize {
    script.source.len().max(ENTRY_BYTES_MIN)
}

impl Cache {
    pub(super) fn find(&mut self, owner: Owner, digest: &str) -> Option<Arc<Script>> {
        let table = self.tables.get_mut(&owner)?;
        if let Some(script) = table.loaded.get(digest) {
            return Some(script.clone());
        }
        let recent = table.recent.get_mut(digest)?;
        recent.was_used = true;
        Some(recent.script.clone())
    }

    /// Adds `script` as loaded. Fails with the text of the reply if `owner` has no room.
    pub(super) fn load(&mut self, owner: Owner, script: &Arc<Script>) -> Result<(), &'static str> {
        if self.tables.get(&owner).is_some_and(|table| table.loaded.contains_key(&script.digest)) {
            return Ok(());
        }
        if !self.loaded_bytes.admits(owner, BYTES_MAX) {
            return Err(FULL);
        }
        self.loaded_bytes.add(owner, weight(script));
        self.tables.entry(owner).or_default().loaded.insert(script.digest.clone(), script.clone());
        Ok(())
    }

    /// Adds `script` as recent, unless `owner` has it.
    pub(super) fn remember(&mut self, owner: Owner, script: &Arc<Script>) {
        if self.find(owner, &script.digest).is_some() {
            return;
        }
        self.make_room(weight(script));
        self.recent_bytes.add(owner, weight(script));
        let table = self.tables.entry(owner).or_default();
        table.order.push_back(script.digest.clone());
        table.recent.insert(script.digest.clone(), Recent { script: script.clone(), was_used: false });
    }

    fn make_room(&mut self, bytes: usize) {
        while self.recent_bytes.total() + bytes > BYTES_MAX
            && let Some(owner) = self.recent_bytes.largest()
            && let Some(evicted) = self.tables.get_mut(&owner).and_then(Table::evict)
        {
            self.recent_bytes.remove(owner, weight(&evicted));
            self.drop_if_empty(owner);
        }
    }

    pub(super) fn remove(&mut self, owner: Owner, digest: &str) {
        let Some(table) = self.tables.get_mut(&owner) else { return };
        if let Some(script) = table.loaded.remove(digest) {
            self.loaded_bytes.remove(owner, weight(&script));
        }
        if let Some(recent) = table.recent.remove(digest)
            && let Some(at) = table.order.iter().rposition(|other| other == digest)
        {
            table.order.remove(at);
            self.recent_bytes.remove(owner, weight(&recent.script));
        }
        self.drop_if_empty(owner);
    }

    fn drop_if_empty(&mut self, owner: Owner) {
        if !self.has_loaded(owner) && self.recent_bytes.of(owner) == 0 {
            self.tables.remove(&owner);
        }
    }

    /// Returns whether `owner` has a script that only [`Cache::flush`] removes.
    pub fn has_loaded(&self, owner: Owner) -> bool {
        self.loaded_bytes.of(owner) > 0
    }

    /// Removes all scripts of `owner`.
    pub fn flush(&mut self, owner: Owner) {
        self.tables.remove(&owner);
        self.loaded_bytes.remove(owner, self.loaded_bytes.of(owner));
        self.recent_bytes.remove(owner, self.recent_bytes.of(owner));
    }
}

impl Table {
    /// Removes a recent script that was not used since it was last a candidate.
    fn evict(&mut self) -> Option<Arc<Script>> {
        loop {
            let digest = self.order.pop_front()?;
            if !std::mem::take(&mut self.recent.get_mut(&digest)?.was_used) {
                return self.recent.remove(&digest).map(|recent| recent.script);
            }
            self.order.push_back(digest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_bounded_and_evicts_only_its_own_recent_scripts() {
        for bytes in [10, 256 << 10] {
            let script = |number: usize| Arc::new(Script::new(&vec![b' '; bytes], number.to_string()).unwrap());
            let fitting = BYTES_MAX / weight(&script(0));
            let [hog, other] = [1, 2].map(|byte| Some([byte; 32]));
            let mut cache = Cache::default();
            cache.remember(other, &script(0));
            let loaded = (0..=fitting).filter(|number| cache.load(hog, &script(*number)).is_ok()).count();
            assert_eq!(loaded, fitting);
            cache.load(other, &script(1)).unwrap();
            (fitting..=2 * fitting).for_each(|number| cache.remember(hog, &script(number)));
            let kept = [0, fitting, 2 * fitting].map(|number| cache.find(hog, &number.to_string()).is_some());
            assert_eq!(kept, [true, false, true]);
            assert_eq!(cache.recent_bytes.total(), BYTES_MAX);
            cache.flush(hog);
            for digest in ["0", "1"] {
                assert!(cache.find(other, digest).is_some());
                cache.remove(other, digest);
            }
            assert!(cache.tables.is_empty());
        }
    }
}

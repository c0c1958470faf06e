//! Every case in which the simulator demands less than its usual guarantees, or withholds a fault.
//!
//! A failing seed is never fixed by adding one. Each has a counter, and a line in `docs/limitations.md`.

use super::Checker;

macro_rules! excuses {
    ($($(#[doc = $doc:literal])* $name:ident: $counter:literal, $limitation:literal;)*) => {
        /// A reason to demand less.
        #[derive(Clone, Copy, Debug)]
        pub enum Excuse {
            $($(#[doc = $doc])* $name,)*
        }

        /// The counter of each excuse, and words from its limitation.
        pub const EXCUSES: &[(&str, &str)] = &[$(($counter, $limitation),)*];
    };
}

excuses! {
    /// A directory with a silently corrupted WAL, manifest or map may lose its votes and acknowledged entries.
    CorruptDirectory: "excused_corrupt_directories", "corrupt WAL or manifest is rebuilt";
    /// The eventual replicas of a store with corrupt tables may lose writes and tombstones. Their audit may fail to
    /// read, and the final reads need only one owner. The store is not searched for stray tables.
    CorruptTables: "excused_corrupt_tables", "eventual write that only a lost or corrupt replica holds";
    /// The eventual writes that only a wiped or forcibly removed node holds may be lost.
    LostNode: "excused_lost_nodes", "eventual write that only a lost or corrupt replica holds";
    /// No further node is damaged while the damage could reach the majority of a shard.
    DamageWithheld: "excused_damage_withheld", "Repair needs one replica whose whole tree is intact";
    /// No node is damaged while a pool of the workload has fewer than 3 replicas.
    FragilePool: "excused_fragile_pools", "fewer than 3 replicas cannot repair itself";
    /// TTLs are no longer compared with real time, once a node has started with a wrong clock or has taken a step of 1
    /// s.
    WrongClocks: "excused_wrong_clocks", "cannot tell downtime from a wrong clock";
}

impl Checker {
    /// Counts one use of `excuse`.
    pub fn excuse(&self, excuse: Excuse) {
        self.count(EXCUSES[excuse as usize].0);
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_excuse_is_a_documented_limitation() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/limitations.md")).unwrap();
        super::EXCUSES.iter().for_each(|(counter, words)| assert!(page.contains(words), "{counter}"));
    }
}

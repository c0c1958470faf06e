//! A secondary index: one tree stores people by name and another by town. Atomic batches keep the two consistent.
//!
//! `cargo run -p ringkv-db --example index`

use bytes::Bytes;
use ringkv_db::{Db, Durability, Error, Snapshot, Tree};
use std::sync::{Mutex, PoisonError};

struct People {
    db: Db,
    /// Maps a name to a town.
    by_name: Tree,
    /// The index. Each key is a town, a zero byte and a name, and the values are empty.
    by_town: Tree,
    /// Serializes updates. A batch is atomic, but it does not protect the reads that it was built from.
    write_lock: Mutex<()>,
}

impl People {
    /// Sets the town of `name` and updates the index.
    fn move_to(&self, name: &str, town: &str) -> Result<(), Error> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut batch = self.db.batch();
        if let Some(before) = self.by_name.get(name.as_bytes())? {
            batch.delete(&self.by_town, &town_key(&before, name.as_bytes()));
        }
        batch.put(&self.by_name, name.as_bytes(), town.as_bytes());
        batch.put(&self.by_town, &town_key(town.as_bytes(), name.as_bytes()), b"");
        self.db.write(batch, Durability::Buffered)
    }

    /// Returns the sorted names of the people in `town`.
    fn living_in(&self, town: &str) -> Result<Vec<Bytes>, Error> {
        let start = town_key(town.as_bytes(), b"");
        self.by_town.prefix(&start).map(|item| Ok(item?.0.slice(start.len()..))).collect()
    }

    /// Checks that both trees agree in `snapshot`.
    fn check(&self, snapshot: &Snapshot) -> Result<(), Error> {
        for item in snapshot.range(&self.by_name, ..) {
            let (name, town) = item?;
            assert!(snapshot.get(&self.by_town, &town_key(&town, &name))?.is_some(), "missing index entry");
        }
        let [names, towns] = [&self.by_name, &self.by_town].map(|tree| snapshot.range(tree, ..).count());
        assert_eq!(names, towns, "the index has a stale entry");
        Ok(())
    }
}

fn town_key(town: &[u8], name: &[u8]) -> Vec<u8> {
    [town, &[0], name].concat()
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let db = Db::open(dir.path().join("people"))?;
    let by_name = db.tree("by name")?;
    let by_town = db.tree("by town")?;
    let write_lock = Mutex::default();
    let people = People { db, by_name, by_town, write_lock };
    [("ada", "London"), ("emmy", "Erlangen")].into_iter().try_for_each(|(name, town)| people.move_to(name, town))?;
    let before = people.db.snapshot();
    people.move_to("emmy", "London")?;
    println!("in London: {:?}", people.living_in("London")?);
    assert_eq!(people.living_in("London")?, ["ada", "emmy"]);
    assert_eq!(before.get(&people.by_name, b"emmy")?.as_deref(), Some(&b"Erlangen"[..]));

    // One thread keeps moving people while another checks that every snapshot is consistent.
    let mover = || (0..5000).try_for_each(|n| people.move_to(["ada", "emmy"][n % 2], ["Rome", "Oslo", "Bern"][n % 3]));
    std::thread::scope(|threads| {
        let moving = threads.spawn(mover);
        while !moving.is_finished() {
            people.check(&people.db.snapshot())?;
        }
        moving.join().expect("the mover thread does not panic")
    })?;
    println!("finally in Rome: {:?}", people.living_in("Rome")?);
    Ok(())
}

#[test]
fn example_runs() -> Result<(), Box<dyn std::error::Error>> {
    main()
}

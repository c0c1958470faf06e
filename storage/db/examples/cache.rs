//! A persistent cache: expensive results survive a restart and expire after a TTL.
//!
//! `cargo run -p ringkv-db --example cache`

use bytes::Bytes;
use ringkv_db::{Db, Error, Tree};
use std::time::Duration;

/// Caches rendered pages for `ttl`.
struct PageCache {
    tree: Tree,
    ttl: Duration,
    renders: u32,
}

impl PageCache {
    fn new(db: &Db, ttl: Duration) -> Result<PageCache, Error> {
        Ok(PageCache { tree: db.tree("pages")?, ttl, renders: 0 })
    }

    /// Returns the cached page called `name`, or renders and caches it.
    fn get(&mut self, name: &str) -> Result<Bytes, Error> {
        // An expired value is never returned, even if it still occupies disk space.
        if let Some(page) = self.tree.get(name.as_bytes())? {
            return Ok(page);
        }
        self.renders += 1;
        let page = Bytes::from(format!("<h1>{name}</h1>"));
        // A buffered write survives a process crash. A cache does not need to wait for a disk sync.
        self.tree.put_with_ttl(name.as_bytes(), &page, self.ttl)?;
        Ok(page)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("cache");

    let db = Db::open(&path)?;
    let mut pages = PageCache::new(&db, Duration::from_secs(3600))?;
    assert_eq!(pages.get("home")?, pages.get("home")?);
    println!("2 gets rendered the page {} time(s)", pages.renders);
    assert_eq!(pages.renders, 1);
    // The database closes when its last handle is dropped, and every tree is a handle.
    drop((pages, db));

    let db = Db::open(&path)?;
    let mut pages = PageCache::new(&db, Duration::from_millis(20))?;
    assert_eq!(pages.get("home")?, "<h1>home</h1>");
    println!("after reopening: rendered {} time(s)", pages.renders);
    assert_eq!(pages.renders, 0);

    // These pages expire after 20 ms.
    for n in 0..1000 {
        pages.get(&format!("page {n}"))?;
    }
    std::thread::sleep(Duration::from_millis(40));
    let left = pages.tree.range(..).count();
    println!("{left} of 1,001 pages left after expiry");
    assert_eq!(left, 1);
    pages.get("page 7")?;
    assert_eq!(pages.renders, 1001, "an expired page is rendered again");

    // Compaction reclaims the space of expired values. Force one instead of waiting for it.
    db.compact()?;
    println!("table size: {} bytes", db.stats().table_bytes);
    assert!(db.stats().table_bytes <= 8192);
    Ok(())
}

#[test]
fn example_runs() -> Result<(), Box<dyn std::error::Error>> {
    main()
}

//! The async API: many tasks share one executor thread, and no database call blocks it.
//!
//! `cargo run -p ringkv-db --example async`

use ringkv_db::{AsyncDb, Durability, Error};

/// Stores an order durably and returns its number. Concurrent calls share disk syncs.
async fn place_order(db: &AsyncDb, customer: u32) -> Result<i64, Error> {
    let orders = db.tree("orders").await?;
    let counts = db.tree("counts").await?;
    let number = counts.increment(b"orders", 1).await?;
    let mut batch = db.batch();
    batch.put(orders.blocking(), &number.to_be_bytes(), &customer.to_be_bytes());
    db.write(batch, Durability::Synced).await?;
    Ok(number)
}

// Any other executor works too: the database does not depend on tokio.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let db = AsyncDb::open(dir.path().join("orders")).await?;

    let tasks: Vec<_> = (0..100)
        .map(|customer| {
            let db = db.clone();
            tokio::spawn(async move { place_order(&db, customer).await })
        })
        .collect();
    let mut numbers = Vec::new();
    for task in tasks {
        numbers.push(task.await??);
    }
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=100).collect::<Vec<i64>>(), "order numbers are unique");

    let before = db.snapshot();
    place_order(&db, 7).await?;
    let orders = db.tree("orders").await?;
    let mut count = 0;
    let mut all = before.range(&orders, ..);
    while let Some(item) = all.next().await {
        let (number, _customer) = item?;
        count += 1;
        assert_eq!(number, i64::to_be_bytes(count)[..]);
    }
    println!("{count} orders in the snapshot");
    assert_eq!(count, 100);
    assert!(orders.get(&101i64.to_be_bytes()).await?.is_some());

    // Dropping the last handle blocks, so drop the others first and let `close` drop it on the thread pool.
    drop((before, orders, all));
    db.close().await;
    Ok(())
}

#[test]
fn example_runs() -> Result<(), Box<dyn std::error::Error>> {
    main()
}

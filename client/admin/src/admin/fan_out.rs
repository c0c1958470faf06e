//! Sends one request to each of many stores, with a bounded number of connections.
//!
//! A request to a node that drops packets holds its connection for a whole timeout, and a zone has thousands of stores.
//! A few stores of each node are therefore asked first. If many nodes stay silent, their other stores are not asked.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{FutureExt, StreamExt, stream};

use crate::{NodeId, StoreId};

/// The most stores that are asked at a time. It is well below the usual soft limit of 1,024 descriptors.
pub(crate) const CONNECTIONS_MAX: usize = 256;
/// The fewest stores that must fail before their node counts as silent.
const PROBES_MIN: usize = 2;

/// Returns the result of `ask` for each of `stores`. A store that is not asked gets the error of another on its node.
pub(crate) async fn ask_all<T, F: Future<Output = Result<T, String>>>(
    stores: Vec<StoreId>,
    ask: impl Fn(StoreId) -> F,
) -> BTreeMap<StoreId, Result<T, String>> {
    let Order { probes, mut others } = Order::new(stores);
    let mut results = run(probes, &ask).await;
    let silent = silent_nodes(&results);
    let doubtful = Vec::from_iter(others.iter().copied().filter(|store| silent.contains_key(&store.node)));
    // Fewer stores cost at most one more timeout.
    if doubtful.len() > CONNECTIONS_MAX {
        others.retain(|store| !silent.contains_key(&store.node));
        results.extend(doubtful.into_iter().map(|store| (store, Err(silent[&store.node].clone()))));
    }
    results.append(&mut run(others, &ask).await);
    results
}

/// The order of the requests. The nodes alternate, so that each has few requests at a time.
struct Order {
    probes: Vec<StoreId>,
    others: Vec<StoreId>,
}

impl Order {
    fn new(stores: Vec<StoreId>) -> Order {
        let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut ranked = Vec::new();
        for store in stores {
            let count = counts.entry(store.node).or_default();
            ranked.push((*count, store));
            *count += 1;
        }
        ranked.sort_unstable();
        let probe_count = ranked.partition_point(|&(rank, _)| rank < PROBES_MIN).max(CONNECTIONS_MAX).min(ranked.len());
        let mut probes = Vec::from_iter(ranked.into_iter().map(|(_, store)| store));
        let others = probes.split_off(probe_count);
        Order { probes, others }
    }
}

async fn run<F: Future>(stores: Vec<StoreId>, ask: &impl Fn(StoreId) -> F) -> BTreeMap<StoreId, F::Output> {
    let requests = stream::iter(stores).map(|store| ask(store).map(move |result| (store, result)));
    requests.buffer_unordered(CONNECTIONS_MAX).collect().await
}

/// Returns the nodes of which no store has answered, each with one of its errors.
fn silent_nodes<T>(results: &BTreeMap<StoreId, Result<T, String>>) -> BTreeMap<NodeId, String> {
    let answering = BTreeSet::from_iter(results.iter().filter(|(_, it)| it.is_ok()).map(|(store, _)| store.node));
    let silent = results.iter().filter(|(store, _)| !answering.contains(&store.node));
    silent.filter_map(|(store, result)| Some((store.node, result.as_ref().err()?.clone()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn connections_are_bounded_and_only_many_silent_nodes_are_skipped() {
        for (nodes, silent_nodes, expected_failures) in [(3, 1, 32), (282, 1, 32), (282, 94, 94 * PROBES_MIN)] {
            let stores = Vec::from_iter((1..=nodes).flat_map(|node| (0..32).map(move |at| StoreId::new(node, at))));
            let open = &Cell::new(0);
            let failures = &Cell::new(0);
            let ask = |store: StoreId| async move {
                open.set(open.get() + 1);
                assert!(open.get() <= CONNECTIONS_MAX);
                tokio::task::yield_now().await;
                open.set(open.get() - 1);
                let is_silent = store.node.0 <= silent_nodes;
                failures.set(failures.get() + usize::from(is_silent));
                if is_silent { Err("timed out".to_owned()) } else { Ok(()) }
            };
            let results = ask_all(stores.clone(), ask).await;
            assert!(stores.iter().all(|store| results[store].is_ok() == (store.node.0 > silent_nodes)));
            assert_eq!(failures.get(), expected_failures);
        }
    }
}

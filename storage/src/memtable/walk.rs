//! A memtable in the order of its keys. The order is made when somebody walks, in slices, and kept.

use super::Memtable;
use super::arena::Kind;
use super::fronts::Fronts;
use crate::gate::Pace;
use crate::iter::{Head, Span, Way};
use ringkv_wire::ids::KeyspaceId;
use std::cmp::Ordering;
use std::rc::Rc;

/// Records whose memory is asked for before they are walked.
const AHEAD: usize = 8;
/// Records sorted at once; the runs are merged after that.
const RUN: usize = 2048;

/// Walks a memtable that takes no more writes.
pub(crate) struct Walk {
    memtable: Rc<Memtable>,
    span: Span,
    way: Way,
    /// All places by key, and where among them the walk stands; none before the first step.
    order: Option<(Rc<[u32]>, Option<usize>)>,
}

/// A record's keyspace, what tells its key apart there, and its place.
#[derive(Clone, Copy)]
struct Mark {
    prefix: u64,
    keyspace: KeyspaceId,
    place: u32,
}

impl Walk {
    /// Before the first record of a span, seen in this direction; the walk does not end with the span.
    pub fn new(memtable: Rc<Memtable>, span: Span, way: Way) -> Walk {
        Walk { memtable, span, way, order: None }
    }

    /// Goes one record on; false at the end.
    pub async fn next(&mut self) -> bool {
        let (order, at) = match self.order.take() {
            Some((order, at)) => {
                let at = at.and_then(|at| self.step(at, order.len()));
                (order, at)
            }
            None => {
                let order = self.memtable.order().await;
                let at = self.first(&order);
                (order, at)
            }
        };
        // The order of keys is not that of memory: what comes soon is asked for now.
        if let Some(place) = at.and_then(|at| order.get(self.ahead(at))) {
            self.memtable.arena.prefetch(*place);
        }
        self.order = Some((order, at));
        at.is_some()
    }

    fn ahead(&self, at: usize) -> usize {
        match self.way {
            Way::Up => at + AHEAD,
            Way::Down => at.saturating_sub(AHEAD),
        }
    }

    fn step(&self, at: usize, count: usize) -> Option<usize> {
        match self.way {
            Way::Up => (at + 1 < count).then_some(at + 1),
            Way::Down => at.checked_sub(1),
        }
    }

    fn first(&self, order: &[u32]) -> Option<usize> {
        let key = |place: &u32| self.memtable.arena.at(*place).key();
        match self.way {
            Way::Up => Some(order.partition_point(|place| self.span.starts_behind(key(place)))),
            Way::Down => order.partition_point(|place| self.span.is_below_end(key(place))).checked_sub(1),
        }
        .filter(|at| *at < order.len())
    }

    /// The record it stands at; none before the first step and at the end.
    #[inline]
    pub fn head(&self) -> Option<Head<'_>> {
        let (order, at) = self.order.as_ref()?;
        let place = order[(*at)?];
        Some(Head { key: self.memtable.arena.at(place).key(), record: self.memtable.slot(place) })
    }
}

impl Memtable {
    /// The places of all records, by key. Made once: the memtable takes no more writes.
    async fn order(&self) -> Rc<[u32]> {
        if let Some(order) = self.sorted.get() {
            return order.clone();
        }
        let order: Rc<[u32]> = order(self).await.into();
        self.sorted.get_or_init(|| order).clone()
    }

    #[inline]
    fn compare(&self, a: Mark, b: Mark) -> Ordering {
        let order = (a.keyspace, a.prefix).cmp(&(b.keyspace, b.prefix));
        order.then_with(|| self.compare_keys(a.place, b.place))
    }

    #[inline(never)]
    fn compare_keys(&self, a: u32, b: u32) -> Ordering {
        self.arena.at(a).key().cmp(&self.arena.at(b).key())
    }
}

/// Places of all records, by key.
async fn order(memtable: &Memtable) -> Vec<u32> {
    let mut pace = Pace::default();
    let (mut fronts, mut at) = (Fronts::default(), None);
    while let Some(place) = memtable.arena.next(at) {
        fronts.add(memtable.arena.at(place).key());
        pace.step(0).await;
        at = Some(place);
    }
    let mut marks = Vec::with_capacity(memtable.entries());
    at = None;
    while let Some(place) = memtable.arena.next(at) {
        let stored = memtable.arena.at(place);
        if stored.head.kind() != Kind::Void {
            let key = stored.key();
            marks.push(Mark { keyspace: key.0, prefix: fronts.prefix(key), place });
        }
        pace.step(0).await;
        at = Some(place);
    }
    for run in marks.chunks_mut(RUN) {
        run.sort_unstable_by(|a, b| memtable.compare(*a, *b));
        pace.rest().await;
    }
    // Two lists by turns: fresh memory for each pass would cost a page fault for each 256 records.
    let (mut from, mut merged, mut run) = (marks, Vec::new(), RUN);
    while run < from.len() {
        merge_pairs(memtable, &from, run, &mut merged, &mut pace).await;
        std::mem::swap(&mut from, &mut merged);
        run *= 2;
    }
    from.into_iter().map(|mark| mark.place).collect()
}

/// Merges each two neighbouring sorted runs of this length.
async fn merge_pairs(memtable: &Memtable, from: &[Mark], run: usize, merged: &mut Vec<Mark>, pace: &mut Pace) {
    merged.clear();
    merged.reserve(from.len());
    for pair in from.chunks(2 * run) {
        let (mut left, mut right) = pair.split_at(run.min(pair.len()));
        while let (Some((a, after_a)), Some((b, after_b))) = (left.split_first(), right.split_first()) {
            if memtable.compare(*b, *a) == Ordering::Less {
                merged.push(*b);
                right = after_b;
            } else {
                merged.push(*a);
                left = after_a;
            }
            pace.step(0).await;
        }
        merged.extend_from_slice(left);
        merged.extend_from_slice(right);
    }
}

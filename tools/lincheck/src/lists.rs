//! A checker of strict serializability for transactions on lists, after Elle (Kingsbury and Alvaro 2020).
//!
//! A list only grows, and each of its values is unique. A read therefore shows the order of all appends before it, and
//! the checker needs no search: it derives the dependencies between the transactions, and looks for a cycle. The time
//! is near-linear in the size of the history.

mod graph;

use crate::check::Report;
use crate::finding::Finding;
use crate::history::Outcome;
use graph::Graph;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

/// The number of values that a finding prints from the end of a list.
const SHOWN_VALUES_MAX: usize = 6;

/// One step of a [`Transaction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase", deny_unknown_fields)]
pub enum Step {
    /// Adds a value to the end of a list.
    Append {
        /// The list's key.
        key: String,
        /// The value. No other append to this key may have it, not even one that has failed.
        value: u64,
    },
    /// Reads a whole list, with the earlier appends of the same transaction. An absent key is an empty list.
    Read {
        /// The list's key.
        key: String,
        /// The result. It is ignored unless the outcome is `ok`.
        #[serde(default)]
        list: Vec<u64>,
    },
}

/// Steps that take effect at one instant, or not at all. A plain get or append is a transaction with one step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// ID of the client that issued the transaction.
    pub client: u64,
    /// The steps, in order.
    pub steps: Vec<Step>,
    /// Invocation time.
    pub call: u64,
    /// Response time, if there was a response.
    #[serde(rename = "return", default, skip_serializing_if = "Option::is_none")]
    pub ret: Option<u64>,
    /// The outcome that the client observed. `Mismatch` counts as `Failed`.
    pub outcome: Outcome,
}

/// The reason that one transaction must precede another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dependency {
    /// The other appends to this key after it (ww).
    WriteWrite(String),
    /// The other reads its append to this key (wr).
    WriteRead(String),
    /// It reads this key without the other's append (rw).
    ReadWrite(String),
    /// It returned before the other was called.
    RealTime,
}

/// A violation of strict serializability. Each variant but the cycle names its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Anomaly {
    /// Each transaction must precede the next one, and the last one the first (G0, G1c, G2 or a stale read).
    Cycle(Vec<Dependency>),
    /// Of two reads, neither is a prefix of the other.
    IncompatibleOrder(String),
    /// A list has this value twice, or two appends have it.
    Duplicate(String, u64),
    /// A list has this value, which no transaction has appended.
    UnknownValue(String, u64),
    /// A list has this value of a failed transaction (G1a).
    AbortedRead(String, u64),
    /// A read has only some appends of another transaction, or has them in another order (G1b).
    IntermediateRead(String),
    /// A read lacks an earlier append of its own transaction, or has a later one.
    OwnAppends(String),
    /// A read lacks this value, although its append had returned before the read was called.
    LostAppend(String, u64),
}

/// The append of one value.
#[derive(Clone, Copy)]
struct Append {
    transaction: usize,
    /// The value that the same transaction has appended to the key before.
    previous: Option<u64>,
    is_last: bool,
}

/// The appends and the successful reads of one key.
#[derive(Default)]
struct List<'h> {
    appends: BTreeMap<u64, Append>,
    /// Each read with its transaction, and the length of the list before that transaction.
    reads: Vec<(usize, &'h [u64], usize)>,
}

/// An anomaly with the positions of its transactions in the history.
type Found = (Anomaly, Vec<usize>);

/// Checks that a history of transactions on lists is strictly serializable. The transactions may be in any order.
///
/// The report has at most one finding per key from the order of its list, and one short cycle.
///
/// ```
/// use lincheck::{Step, Transaction, check_lists};
/// let at = |call, step| Transaction { steps: vec![step], call, ret: Some(call + 1), ..Transaction::default() };
/// let append = at(0, Step::Append { key: "a".into(), value: 7 });
/// assert!(!check_lists(&[append, at(5, Step::Read { key: "a".into(), list: vec![] })]).is_ok());
/// ```
pub fn check_lists(history: &[Transaction]) -> Report {
    let mut lists = BTreeMap::new();
    let mut found = Vec::new();
    let mut orders = Vec::new();
    for (at, transaction) in history.iter().enumerate() {
        add_steps(at, transaction, &mut lists, &mut found);
    }
    for (key, list) in &lists {
        match list.order(key, history) {
            Ok(order) => orders.push((*key, list, order)),
            Err(anomaly) => found.push(anomaly),
        }
    }
    // A transaction with an unknown outcome has committed if a read has seen any of its appends.
    let mut is_committed = Vec::from_iter(history.iter().map(|it| it.outcome == Outcome::Ok));
    for (_, list, order) in &orders {
        order.iter().for_each(|value| is_committed[list.appends[value].transaction] = true);
    }
    let mut graph = Graph::new(history);
    orders.iter().for_each(|(key, list, order)| list.add_edges(key, order, &is_committed, &mut graph));
    found.extend(graph.short_cycle().map(|(transactions, dependencies)| (Anomaly::Cycle(dependencies), transactions)));
    let findings = found.into_iter().map(|(anomaly, positions)| Finding::Transactions {
        anomaly,
        transactions: positions.into_iter().map(|at| history[at].clone()).collect(),
    });
    Report { operations: history.len(), keys: lists.len(), findings: findings.collect() }
}

fn add_steps<'h>(at: usize, it: &'h Transaction, lists: &mut BTreeMap<&'h str, List<'h>>, found: &mut Vec<Found>) {
    let mut appended: HashMap<&str, Vec<u64>> = HashMap::new();
    for step in &it.steps {
        let (Step::Append { key, .. } | Step::Read { key, .. }) = step;
        let List { appends, reads } = lists.entry(key).or_default();
        let own = appended.entry(key).or_default();
        match step {
            Step::Append { value, .. } => {
                let previous = own.last().copied();
                previous.and_then(|value| appends.get_mut(&value)).into_iter().for_each(|it| it.is_last = false);
                let other = appends.insert(*value, Append { transaction: at, previous, is_last: true });
                found.extend(other.map(|it| (Anomaly::Duplicate(key.clone(), *value), vec![it.transaction, at])));
                own.push(*value);
            }
            Step::Read { .. } if it.outcome != Outcome::Ok => {}
            Step::Read { list, .. } if list.ends_with(own) => reads.push((at, list, list.len() - own.len())),
            Step::Read { .. } => found.push((Anomaly::OwnAppends(key.clone()), vec![at])),
        }
    }
}

impl<'h> List<'h> {
    /// Returns the longest read, which is the order of the appends, or the first anomaly that needs no other key.
    fn order(&self, key: &str, history: &[Transaction]) -> Result<&'h [u64], Found> {
        let Some(&(longest, order, _)) = self.reads.iter().max_by_key(|read| read.1.len()) else { return Ok(&[]) };
        let key = || key.to_owned();
        let mut positions = HashMap::new();
        for (position, &value) in order.iter().enumerate() {
            let append =
                self.appends.get(&value).ok_or_else(|| (Anomaly::UnknownValue(key(), value), vec![longest]))?;
            let anomaly = if positions.insert(value, position).is_some() {
                Anomaly::Duplicate(key(), value)
            } else if matches!(history[append.transaction].outcome, Outcome::Failed | Outcome::Mismatch) {
                Anomaly::AbortedRead(key(), value)
            } else if append.previous.is_some_and(|previous| !positions.contains_key(&previous)) {
                Anomaly::IntermediateRead(key())
            } else {
                continue;
            };
            return Err((anomaly, vec![append.transaction, longest]));
        }
        for &(reader, list, before) in &self.reads {
            if !order.starts_with(list) {
                return Err((Anomaly::IncompatibleOrder(key()), vec![reader, longest]));
            }
            match list[..before].last().map(|value| self.appends[value]) {
                Some(last) if last.transaction == reader => return Err((Anomaly::OwnAppends(key()), vec![reader])),
                Some(last) if !last.is_last => {
                    return Err((Anomaly::IntermediateRead(key()), vec![last.transaction, reader]));
                }
                _ => {}
            }
        }
        let last_reader = self.reads.iter().map(|read| read.0).max_by_key(|&at| history[at].call).unwrap_or(longest);
        let lost = self.appends.iter().filter(|(value, _)| !positions.contains_key(*value)).find(|(_, append)| {
            let Transaction { outcome, ret, .. } = history[append.transaction];
            outcome == Outcome::Ok && ret.is_some_and(|ret| ret < history[last_reader].call)
        });
        lost.map_or(Ok(order), |(&value, it)| {
            Err((Anomaly::LostAppend(key(), value), vec![it.transaction, last_reader]))
        })
    }

    fn add_edges(&self, key: &'h str, order: &[u64], is_committed: &[bool], graph: &mut Graph<'h>) {
        let writer = |position: usize| order.get(position).map(|value| self.appends[value].transaction);
        // These precede each append that no read has seen.
        let mut before_unread: Vec<(usize, graph::Label)> = Vec::new();
        let mut precedes = |graph: &mut Graph<'h>, from: usize, position: usize, label| match writer(position) {
            Some(to) => graph.add(from, to, label),
            None => before_unread.push((from, label)),
        };
        for (position, value) in order.iter().enumerate() {
            precedes(graph, self.appends[value].transaction, position + 1, (Dependency::WriteWrite, key));
        }
        for &(reader, _, before) in &self.reads {
            if let Some(from) = before.checked_sub(1).and_then(writer) {
                graph.add(from, reader, (Dependency::WriteRead, key));
            }
            precedes(graph, reader, before, (Dependency::ReadWrite, key));
        }
        let read = BTreeSet::from_iter(order);
        let unread = self.appends.iter().filter(|(value, it)| is_committed[it.transaction] && !read.contains(value));
        graph.add_all(&before_unread, &unread.map(|(_, append)| append.transaction).collect());
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Anomaly::Cycle(edges) => write!(f, "not strictly serializable: a cycle of {} transactions", edges.len()),
            Anomaly::IncompatibleOrder(key) => write!(f, "list {key}: two reads disagree on its order"),
            Anomaly::Duplicate(key, value) => write!(f, "list {key}: {value} was appended twice"),
            Anomaly::UnknownValue(key, value) => write!(f, "list {key}: no transaction has appended {value}"),
            Anomaly::AbortedRead(key, value) => write!(f, "list {key}: a read has {value} of a failed transaction"),
            Anomaly::IntermediateRead(key) => write!(f, "list {key}: a read has only a part of a transaction"),
            Anomaly::OwnAppends(key) => write!(f, "list {key}: a read contradicts the appends of its own transaction"),
            Anomaly::LostAppend(key, value) => write!(f, "list {key}: the acknowledged append of {value} is lost"),
        }
    }
}

impl fmt::Display for Dependency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Dependency::WriteWrite(key) => write!(f, "appends to {key} before the next one (ww)"),
            Dependency::WriteRead(key) => write!(f, "appends to {key} what the next one reads (wr)"),
            Dependency::ReadWrite(key) => write!(f, "reads {key} without the append of the next one (rw)"),
            Dependency::RealTime => write!(f, "returns before the next one is called"),
        }
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ret = self.ret.map_or("-".to_owned(), |ret| ret.to_string());
        write!(f, "client {} from {} to {ret}, {:?}:", self.client, self.call, self.outcome)?;
        self.steps.iter().try_for_each(|step| match step {
            Step::Append { key, value } => write!(f, " append {key} {value};"),
            Step::Read { key, list } => match list.len().saturating_sub(SHOWN_VALUES_MAX) {
                0 => write!(f, " read {key} {list:?};"),
                hidden => write!(f, " read {key} {hidden} values and {:?};", &list[hidden..]),
            },
        })
    }
}

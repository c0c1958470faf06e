use super::*;
use crate::budget::MemoryBudget;
use crate::commands::view::View;
use crate::commands::{Expiry, Update};
use crate::outbox::Outbox;

fn b(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn set(key: &str, value: &str) -> Op {
    Op::Set(vec![(b(key), b(value))])
}

fn get(key: &str) -> Op {
    Op::Read(b(key), View::Value)
}

fn jobs(ops: &[Op]) -> Vec<Queued> {
    let outbox = Outbox::new(1, 1, MemoryBudget::new(1), Default::default());
    ops.iter().map(|op| Queued::new(Job::Op(op.clone()), b"", outbox.reserve(0), 0)).collect()
}

/// Returns the first batch of `jobs`, and marks its jobs as answered. The number is theirs.
fn take(jobs: &[Queued], multi_key: MultiKey) -> (Batch<'_>, usize) {
    let (batch, leading) = next(jobs, Rules { is_memory_short: false, window_values: 4, may_pass: true, multi_key });
    let taken = leading.iter().filter(|job| job.stage.get() == Stage::Batched);
    (batch, taken.inspect(|job| job.stage.set(Stage::Answered)).count())
}

/// Like [`take`], for the jobs as they were at first.
fn first(jobs: &[Queued], multi_key: MultiKey) -> (Batch<'_>, usize) {
    jobs.iter().for_each(|job| job.stage.set(Stage::Waiting));
    take(jobs, multi_key)
}

/// Returns the number of commands in each batch of `ops`.
fn batch_sizes(ops: &[Op]) -> Vec<usize> {
    let jobs = jobs(ops);
    std::iter::repeat_with(|| take(&jobs, MultiKey::Atomic).1).take_while(|count| *count > 0).collect()
}

#[test]
fn interleaved_commands_need_as_many_batches_as_those_of_one_key() {
    let expire = |key: &str| Op::Update(b(key), Box::new(Update::Expire(Expiry::After(9), Default::default())));
    let keys = (0..500).map(|number| number.to_string());
    let ops = keys.flat_map(|key| [get(&key), set(&key, "1"), expire(&key), get(&key)]);
    assert_eq!(batch_sizes(&ops.collect::<Vec<_>>()), [500; 4]);
    // The write of `b` must not pass the read of `b`, which waits only because of `a`.
    assert_eq!(batch_sizes(&[set("a", "1"), Op::Mget(vec![b("a"), b("b")]), set("b", "1"), get("c")]), [2, 1, 1]);
}

#[test]
fn commands_on_different_keys_share_a_batch() {
    let ops: Vec<Op> =
        (0..64).map(|n| if n % 2 == 0 { get(&n.to_string()) } else { set(&n.to_string(), "x") }).collect();
    assert_eq!(batch_sizes(&ops), [64]);
    let jobs = jobs(&ops);
    let (batch, _) = first(&jobs, MultiKey::PerKey);
    assert_eq!((batch.reads.keys.len(), batch.sets.len()), (32, 32));
}

#[test]
fn conflicting_command_waits_for_a_later_batch() {
    let remove = |key: &str| Op::Remove(vec![b(key)]);
    assert_eq!(batch_sizes(&[set("a", "1"), get("a"), get("b"), set("a", "2")]), [2, 1, 1]);
    assert_eq!(
        batch_sizes(&[get("a"), Op::Mget(vec![b("b"), b("a")]), remove("a"), remove("a"), get("a")]),
        [2, 1, 1, 1]
    );
    assert_eq!(batch_sizes(&[set("a", "1"), Op::Exists(vec![b("b"), b("a")])]), [1, 1]);
    assert_eq!(batch_sizes(&[remove("a"), set("a", "1"), get("a")]), [1, 1, 1]);
}

#[test]
fn updates_of_one_key_share_a_round_trip_unless_they_return_values() {
    let increment = Op::Update(b("a"), Box::new(Update::Increment(1)));
    assert_eq!(batch_sizes(&vec![increment.clone(); 100]), [JOINED_MAX, 100 - JOINED_MAX]);
    let take = |key: &str| Op::Update(b(key), Box::new(Update::GetAndExpire(Ok(Expiry::After(0)))));
    assert_eq!(batch_sizes(&[increment.clone(), take("a"), increment, get("a")]), [1; 4]);
    let takes: Vec<Op> = (0..100).map(|key| take(&key.to_string())).collect();
    assert_eq!(batch_sizes(&takes), [BLOCK_VALUES_MAX, 100 - BLOCK_VALUES_MAX]);
}

#[test]
fn blocks_that_read_first_keep_to_the_window() {
    let update = |key: usize, update| Op::Update(b(&key.to_string()), Box::new(update));
    let ops = (0..10).flat_map(|key| [update(key, Update::Increment(1)), update(key, Update::IncrementFloat(b("1")))]);
    assert_eq!(batch_sizes(&ops.collect::<Vec<_>>()), [14, 4, 2]);
}

#[test]
fn repeated_sets_and_gets_of_a_key_are_coalesced() {
    let ops = [set("a", "1"), Op::Set(vec![(b("b"), b("1")), (b("b"), b("2"))]), set("a", "3"), get("c"), get("c")];
    let jobs = jobs(&ops);
    let (batch, count) = first(&jobs, MultiKey::PerKey);
    assert_eq!(count, 5);
    assert_eq!(batch.sets, [(b("a"), b("3")), (b("b"), b("2"))]);
    assert_eq!((batch.reads.keys, batch.reads.uses), (vec![&b("c")], vec![0, 0]));
}

#[test]
fn read_only_pipeline_fetches_each_key_once() {
    let jobs = jobs(&[get("a"), get("a"), Op::Mget(vec![b("b"), b("a")])]);
    let (batch, count) = first(&jobs, MultiKey::PerKey);
    assert_eq!((count, batch.reads.uses), (3, vec![0, 0, 1, 0]));
}

fn reply_text(done: &WriteResults<'_>, op: &Op) -> String {
    let mut out = Vec::new();
    done.write_reply(op, &mut out).unwrap_or_else(|text| write::error(&mut out, &text));
    String::from_utf8(out).unwrap()
}

fn closed<T>(outcome: Outcome) -> Result<T, Error> {
    Err(Detail::Closed { outcome }.into())
}

#[test]
fn write_errors_report_the_outcome() {
    let ops = [set("a", "1"), set("b", "1"), Op::Set(vec![(b("a"), b("1")), (b("b"), b("1"))])];
    let replies = |results: [Result<(), Error>; 2]| {
        let jobs = jobs(&ops);
        let accesses = first(&jobs, MultiKey::PerKey).0.accesses;
        let done = WriteResults { accesses, written: results.into(), ..Default::default() };
        ops.each_ref().map(|op| reply_text(&done, op).split(' ').next().unwrap().trim().to_owned())
    };
    let written = || Ok(());
    assert_eq!(replies([written(), written()]), ["+OK"; 3]);
    assert_eq!(replies([written(), closed(Outcome::NotApplied)]), ["+OK", "-NOTAPPLIED", "-UNKNOWN"]);
    assert_eq!(replies([closed(Outcome::NotApplied), closed(Outcome::NotApplied)]), ["-NOTAPPLIED"; 3]);
    assert_eq!(
        replies([closed(Outcome::NotApplied), closed(Outcome::Unknown)]),
        ["-NOTAPPLIED", "-UNKNOWN", "-UNKNOWN"]
    );
    assert_eq!(
        replies([closed(Outcome::Applied), written()]),
        ["+OK"; 3],
        "an applied write succeeds even if its result is lost"
    );
    let one_copy = || Err(Detail::Underreplicated { copies: 1, wanted: 2 }.into());
    assert_eq!(replies([written(), one_copy()]), ["+OK", "-UNDERREPLICATED", "-UNDERREPLICATED"]);
    assert_eq!(replies([one_copy(), closed(Outcome::NotApplied)]), ["-UNDERREPLICATED", "-NOTAPPLIED", "-UNKNOWN"]);
    assert_eq!(
        replies([Err(Detail::KeySize { bytes: 0 }.into()), written()])[0],
        "-ERR",
        "an invalid request is a plain ERR"
    );
}

#[test]
fn removed_keys_are_counted_once() {
    let op = Op::Remove(vec![b("a"), b("b"), b("a"), b("c")]);
    let jobs = jobs(std::slice::from_ref(&op));
    assert_eq!(first(&jobs, MultiKey::PerKey).0.removes, [b("a"), b("b"), b("c")]);
    let done =
        |removed| WriteResults { accesses: first(&jobs, MultiKey::PerKey).0.accesses, removed, ..Default::default() };
    assert_eq!(reply_text(&done(vec![Ok(Some(true)), Ok(Some(false)), Ok(Some(true))]), &op), ":2\r\n");
    assert!(
        reply_text(&done(vec![Ok(Some(true)), closed(Outcome::NotApplied), Ok(None)]), &op)
            .starts_with("-UNKNOWN 2 of 3")
    );
}

#[test]
fn commands_on_several_keys_are_atomic_within_the_limits() {
    let mset = |keys: usize, bytes| Op::Set(vec![(b("k"), Bytes::from(vec![0; bytes])); keys]);
    let del = |keys| Op::Remove(vec![b("k"); keys]);
    let largest = (ringkv_wire::limits::COMMAND_BYTES_MAX / 2) - 65;
    for op in [mset(2, largest + 1), del(20_001)] {
        assert!(MultiKey::Atomic.refuses(&op) && !MultiKey::PerKey.refuses(&op));
    }
    for (op, blocks) in [(mset(1, 1), 0), (mset(2, largest), 1), (del(1), 0), (del(20_000), 1)] {
        assert!(!MultiKey::Atomic.refuses(&op));
        let jobs = jobs(std::slice::from_ref(&op));
        assert_eq!(first(&jobs, MultiKey::Atomic).0.blocks.len(), blocks);
        assert!(first(&jobs, MultiKey::PerKey).0.blocks.is_empty());
        let steps = crate::commands::plan::plan(&[&op], &HashMap::new(), 0).unwrap().steps;
        let commands = vec![(Default::default(), ringkv_wire::command::Command { conditions: Vec::new(), steps })];
        let transaction = ringkv_wire::transaction::Transaction { commands, ranges: Vec::new() };
        assert!(blocks == 0 || transaction.validate().is_ok());
    }
    let jobs = jobs(&[get("a"), Op::Mget(vec![b("b"), b("a")]), Op::Mget(vec![b("c")]), Op::Exists(vec![b("a"); 2])]);
    assert_eq!(first(&jobs, MultiKey::Atomic).0.reads.atomic, [1..3, 4..6]);
}

#[test]
fn only_small_atomic_msets_of_the_same_keys_share_a_block() {
    let mset = |key: &str, value: &str| Op::Set(vec![(b("a"), b(value)), (b(key), b(value))]);
    let small = mset("b", "1");
    let large = mset("b", &"x".repeat(SMALL_BYTES));
    assert_eq!(batch_sizes(&[small.clone(), get("c"), small.clone(), mset("c", "2"), large, small]), [3, 1, 1, 1]);
    let jobs = jobs(&[mset("b", "1"), Op::Set(vec![(b("c"), b("1")), (b("d"), b("1"))])]);
    assert_eq!(first(&jobs, MultiKey::Atomic).0.blocks.len(), 2);
}

#[test]
fn ordered_batch_has_only_consecutive_reads_or_one_block() {
    let sizes = |ops: &[Op]| {
        let jobs = jobs(ops);
        let rules = Rules { is_memory_short: false, window_values: 4, may_pass: true, multi_key: MultiKey::Atomic };
        let mut rest = &jobs[..];
        let take = || {
            let count = if rest.is_empty() { 0 } else { next_in_order(rest, rules).1.len() };
            rest = &rest[count..];
            count
        };
        Vec::from_iter(std::iter::repeat_with(take).take_while(|count| *count > 0))
    };
    let add = |key: &str| Op::Update(b(key), Box::new(Update::Increment(1)));
    let add_float = |key: &str| Op::Update(b(key), Box::new(Update::IncrementFloat(b("1"))));
    assert_eq!(sizes(&[get("a"), get("b"), set("c", "1"), add("d"), set("c", "2"), get("e"), add("f")]), [2, 3, 1, 1]);
    assert_eq!(sizes(&[add("a"), add_float("a"), add_float("b"), set("c", "1")]), [2, 1, 1]);
    assert_eq!(sizes(&vec![add("a"); 100]), [JOINED_MAX, 100 - JOINED_MAX]);
    assert_eq!(sizes(&vec![set("a", "1"); 1030]), [1024, 6]);
    assert_eq!(sizes(&[set("a", &"x".repeat(256 << 10)), set("b", "1")]), [1, 1]);
}

//! The limits of updates, and the use of `seen` after a purge.

use bytes::Bytes;
use ringkv_core::eventual::{apply, merge};
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::clock::{Actor, Dot, VersionVector};
use ringkv_wire::eventual::context::Context;
use ringkv_wire::eventual::object::Object;
use ringkv_wire::eventual::request::Update;
use ringkv_wire::ids::{ClusterId, KeyspaceId};
use ringkv_wire::limits::{OBJECT_BYTES_MAX, SIBLINGS_MAX};
use ringkv_wire::status::Status;

const NONE: &VersionVector = &VersionVector::EMPTY;

fn dot(actor: u64, counter: u64) -> Dot {
    Dot { actor: Actor(actor), counter }
}

fn context(clock: impl IntoIterator<Item = Dot>) -> Context {
    Context::new(ClusterId([1; 16]), KeyspaceId(1), b"key", clock.into_iter().collect())
}

fn write(object: &Object, update: Update, dot: Dot) -> Result<Object, Status> {
    apply(object, (&update, &Default::default()), dot, Default::default(), NONE)
}

fn blind_put(value: impl Into<Bytes>) -> Update {
    Update::Replace(Some(value.into()), Context::none())
}

fn siblings(actor: u64) -> Object {
    let add = |object, counter| write(&object, blind_put("value"), dot(actor, counter)).expect("room for a sibling");
    (1..=SIBLINGS_MAX as u64).fold(Object::new(Resolve::Siblings), add)
}

#[test]
fn sibling_limit_refuses_only_writes_that_add_one() {
    assert_eq!(write(&siblings(1), blind_put("more"), dot(1, 100)), Err(Status::ObjectFull));
    let merged = merge(Some(&siblings(1)), &siblings(2), NONE).0.unwrap();
    assert_eq!(merged.items.len(), 2 * SIBLINGS_MAX, "a merge drops nothing");
    let replace = |clock| write(&merged, Update::Replace(Some("new".into()), context(clock)), dot(1, 100)).unwrap();
    assert_eq!(replace(vec![dot(1, 1)]).items.len(), 2 * SIBLINGS_MAX);
    assert_eq!(replace(merged.clock.dots().to_vec()).values(), ["new"]);
}

#[test]
fn size_limit_allows_one_full_value_and_any_removal() {
    let full = |actor| {
        write(&Object::new(Resolve::Set), Update::Add(vec![actor; OBJECT_BYTES_MAX].into()), dot(actor.into(), 1))
    };
    let a = full(1).unwrap();
    let b = full(2).unwrap();
    assert_eq!(write(&a, Update::Add("".into()), dot(1, 2)), Err(Status::ObjectFull));
    let merged = merge(Some(&a), &b, NONE).0.unwrap();
    let remove = Update::Remove(b.values().remove(0), context([dot(2, 1)]));
    assert_eq!(write(&merged, remove, dot(1, 2)).unwrap().values(), a.values());
}

#[test]
fn removal_needs_the_additions_that_its_context_covers() {
    let set = Object::new(Resolve::Set);
    let remove = Update::Remove("x".into(), context([dot(2, 5)]));
    assert_eq!(write(&set, remove.clone(), dot(1, 1)), Err(Status::ContextAhead));
    let removed =
        apply(&set, (&remove, &Default::default()), dot(1, 1), Default::default(), &[dot(2, 5)].into_iter().collect())
            .unwrap();
    assert_eq!(removed.clock.dots(), [dot(1, 1)], "the context would remove the other elements");
}

#[test]
fn counter_refuses_overflow_but_can_return_from_it() {
    let full = |actor| write(&Object::new(Resolve::Counter), Update::Increment(i64::MAX), dot(actor, 1)).unwrap();
    assert_eq!(write(&full(1), Update::Increment(1), dot(2, 1)), Err(Status::Overflow));
    let merged = merge(Some(&full(1)), &full(2), NONE).0.unwrap();
    assert_eq!(write(&merged, Update::Increment(-1), dot(1, 2)).unwrap().sum(), 2 * i128::from(i64::MAX) - 1);
}

#[test]
fn invented_contexts_are_refused() {
    let put = |context| write(&Object::new(Resolve::Siblings), Update::Replace(None, context), dot(1, 10));
    assert_eq!(put(context([dot(1, 10)])), Err(Status::ContextAhead));
    assert_eq!(put(context((2..1000).map(|actor| dot(actor, 1)))), Err(Status::ContextAhead));
}

#[test]
fn seen_rejects_an_old_value_after_its_tombstone_is_purged() {
    let old = write(&Object::new(Resolve::Siblings), blind_put("old"), dot(1, 1)).unwrap();
    let seen = [dot(1, 2)].into_iter().collect();
    assert_eq!(merge(None, &old, &seen), (None, 1));
    let again = write(&Object::new(Resolve::Siblings), blind_put("new"), dot(2, 1)).unwrap();
    assert_eq!(merge(Some(&again), &old, &seen).0.unwrap().values(), ["new"]);
}

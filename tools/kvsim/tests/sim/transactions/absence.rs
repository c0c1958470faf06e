//! The condition that a key has stayed absent, across the events that make a leader forget removals.

use super::{OTHER, Script, increments, two_groups};
use crate::harness::Setup;
use kvsim::model::VIOLATION;
use kvsim::world::cluster::KEYSPACE;
use kvsim::world::flaw::{Flaw, NoFlaw};
use ringkv_session::{Check, Command, Condition, Error};
use ringkv_wire::ids::StoreId;
use ringkv_wire::transaction::peer::{Body, Message};
use std::rc::Rc;

/// Checks only that the key is absent now.
struct IgnoresHistory;

impl Flaw for IgnoresHistory {
    fn on_transaction(&self, _: StoreId, message: &mut Message) -> bool {
        if let Body::Prepare { part, .. } = &mut message.body {
            for condition in part.commands.iter_mut().flat_map(|it| &mut it.command.conditions) {
                condition.check = Check::Absent;
            }
        }
        true
    }
}

/// Returns whether a transaction commits that requires the key of [`OTHER`] to have been absent during `meanwhile`.
fn commits_after(bug: Rc<dyn Flaw>, meanwhile: impl Fn(&Script)) -> bool {
    // The model knows only the present state of a key, so it would take a right failure for a wrong one.
    let script = Script::with_bug(Setup { ignored_violations: &[VIOLATION], ..two_groups() }, bug);
    let index = script.leader_view(OTHER).applied;
    meanwhile(&script);
    let mut transaction = increments([&script.a]);
    let conditions = [(&script.a, Check::Absent), (&script.b, Check::AbsentSince(index))];
    transaction.commands[0]
        .1
        .conditions
        .extend(conditions.map(|(key, check)| Condition { key: key.clone().into(), check }));
    let result = script.commit(transaction);
    std::assert_matches!(result, Ok(_) | Err(Error::Aborted(_)));
    script.cluster.clear();
    result.is_ok()
}

fn set_and_delete(script: &Script) {
    script.write(&script.b, "brief", None);
    script.call(Command::Delete { keyspace: KEYSPACE, key: script.b.clone().into() });
}

#[test]
fn key_that_came_and_went_fails_the_condition_whatever_follows() {
    assert!(commits_after(Rc::new(NoFlaw), |script| script.write(&script.key(OTHER, "other"), "v", None)));
    let events: [fn(&Script); 4] = [
        |_| {},
        |script| script.replace_leader(OTHER),
        |script| (0..6).for_each(|n| script.restart(n, true)),
        |script| script.split(OTHER),
    ];
    for event in events {
        assert!(!commits_after(Rc::new(NoFlaw), |script| {
            set_and_delete(script);
            event(script);
        }));
    }
    assert!(!commits_after(Rc::new(NoFlaw), |script| {
        script.write(&script.b, "brief", Some(100));
        script.sleep(1_000);
    }));
}

#[test]
fn canary_leader_that_ignores_the_history_commits() {
    assert!(commits_after(Rc::new(IgnoresHistory), set_and_delete));
}

//! Tests of the rules that keep membership changes safe and live. The commands are those of `driver.rs`.

use crate::raft::driver;

/// Runs `commands`, which are separated by semicolons, and returns the output of the last one.
fn last_output(commands: &str) -> String {
    let script: String = commands.split(';').map(|command| format!("> {}\n", command.trim())).collect();
    let output = driver::run(&script);
    output.rsplit_once("\n> ").expect("at least 2 commands").1.to_owned()
}

/// Returns whether the leader of 3 voters and 1 learner appends the configuration that `commands` propose last.
fn is_accepted(commands: &str) -> bool {
    let output = last_output(&format!("boot 3 learner 1; timeout 1; stabilize; {commands}"));
    assert_ne!(output.contains("persist"), output.contains("busy"), "{output}");
    output.contains("persist")
}

#[test]
fn learner_that_missed_its_promotion_votes() {
    let status = last_output(
        "boot 2 learner 1; timeout 1; stabilize; partition 3; configure 1 voters 1,2,3 outgoing 1,2; stabilize;
         configure 1 voters 1,2,3; stabilize; crash 1; heal; advance 2000ms; status",
    );
    assert!(status.contains("2 leader"), "{status}");
}

#[test]
fn voter_that_missed_the_promotion_of_the_candidate_votes() {
    let status = last_output(
        "boot 3 learner 1; timeout 1; stabilize; partition 2; configure 1 voters 1,2,4 outgoing 1,2,3; stabilize;
         configure 1 voters 1,2,4; stabilize; crash 1; crash 3; heal; advance 2000ms; status",
    );
    assert!(status.contains("4 leader"), "{status}");
}

/// It would otherwise redirect clients to that store for good, because it never campaigns.
#[test]
fn learner_forgets_a_silent_leader() {
    let status = last_output("boot 2 learner 1; timeout 1; stabilize; partition 3; advance 2000ms; status");
    assert!(status.contains("3 follower t1 of -"), "{status}");
}

#[test]
fn voters_change_only_through_a_joint_configuration() {
    assert!(!is_accepted("configure 1 voters 1"));
    assert!(!is_accepted("configure 1 voters 1,2,3,4"));
    assert!(!is_accepted("configure 1 voters 1,4 outgoing 1,2"), "the outgoing voters must be the current ones");
    let joint = "configure 1 voters 1,4 outgoing 3,2,1";
    assert!(is_accepted(joint));
    assert!(!is_accepted(&format!("{joint}; configure 1 voters 1,4")), "the joint configuration is uncommitted");
    assert!(!is_accepted(&format!("{joint}; stabilize; configure 1 voters 1,2")));
    assert!(!is_accepted(&format!("{joint}; stabilize; configure 1 voters 1 outgoing 1,4")));
    assert!(is_accepted(&format!("{joint}; stabilize; configure 1 voters 1,4")));
}

#[test]
fn new_leader_commits_an_entry_before_it_changes_the_configuration() {
    let elected = "boot 3; timeout 1; deliver; deliver; persist 1; deliver; persist 2; deliver";
    assert!(last_output(elected).contains("-> leader"));
    let output = last_output(&format!("{elected}; configure 1 voters 1,2 outgoing 1,2,3"));
    assert!(output.contains("busy"), "{output}");
}

#[test]
fn leader_cannot_remove_itself() {
    let joint = "configure 1 voters 2,3,4 outgoing 1,2,3; stabilize";
    assert!(!is_accepted(&format!("{joint}; configure 1 voters 2,3,4")));
    assert!(is_accepted(&format!("{joint}; advance 200ms; transfer 1 2; stabilize; configure 2 voters 2,3,4")));
}

/// If only the demoted voter stored the entry, it would not campaign, and would refuse to vote for the shorter logs.
#[test]
fn outgoing_voter_cannot_become_a_learner_in_the_same_change() {
    assert!(!is_accepted("configure 1 voters 1,2 outgoing 1,2,3; stabilize; configure 1 voters 1,2 learners 3"));
}

#[test]
fn member_listed_twice_is_rejected() {
    assert!(!is_accepted("configure 1 voters 1,1,4 outgoing 1,2,3"));
    assert!(!is_accepted("configure 1 voters 1,2,3 learners 3"));
    assert!(is_accepted("configure 1 voters 1,2,3 learners 4"));
}

/// Commands with which the leader removes replica 3 while its messages are held.
const REMOVE_3: &str =
    "partition 3; configure 1 voters 1,2 outgoing 1,2,3; stabilize; configure 1 voters 1,2; stabilize";

/// Asserts that the last output contains `symptom` if `ID` in `commands` is the old replica ID, but not if it is new.
fn assert_only_a_reused_id_shows(symptom: &str, commands: &str) {
    let [reused, new] = ["1", "2"].map(|id| last_output(&commands.replace("ID", id)));
    assert!(reused.contains(symptom), "the scenario does not reach the symptom: {reused}");
    assert!(!new.contains(symptom), "{new}");
}

#[test]
fn new_replica_does_not_inherit_a_delayed_acknowledgment() {
    let commands = format!(
        "boot 3; timeout 1; stabilize; propose 1 a; deliver; persist 3; hold 3->1; {REMOVE_3}; recreate 3 id ID;
         configure 1 voters 1,2 learners 3; stabilize; heal; release; deliver 3->1; status"
    );
    assert_only_a_reused_id_shows("3: Replicate matched 2", &commands);
}

#[test]
fn new_replica_ignores_delayed_messages_for_its_predecessor() {
    let commands = format!(
        "boot 3; timeout 1; stabilize; timeout 1; propose 1 a; hold 1->3; {REMOVE_3}; recreate 3 id ID;
         configure 1 voters 1,2 learners 3; stabilize; heal; release; deliver 1->3"
    );
    assert_only_a_reused_id_shows("3->1", &commands);
}

/// Replicas 1 and 3 commit an entry. With the vote of an empty replica 3, replica 2 would lead without that entry.
#[test]
fn new_replica_does_not_vote_in_place_of_its_predecessor() {
    let commands = "boot 3; timeout 1; stabilize; partition 2; propose 1 a; stabilize;
         configure 1 voters 1 outgoing 1,2,3; stabilize; configure 1 voters 1; stabilize; recreate 3 id ID;
         configure 1 voters 1 learners 3; drop 1->3; crash 1; heal; advance 2000ms; status";
    assert_only_a_reused_id_shows("2 leader", commands);
}

#[test]
fn new_replica_on_the_same_store_catches_up_and_is_promoted() {
    let status = last_output(
        "boot 3; timeout 1; stabilize; configure 1 voters 1,2 outgoing 1,2,3; stabilize; configure 1 voters 1,2;
         stabilize; recreate 3 id 2; configure 1 voters 1,2 learners 3; advance 200ms;
         configure 1 voters 1,2,3 outgoing 1,2; stabilize; configure 1 voters 1,2,3; stabilize; crash 1;
         advance 2000ms; status",
    );
    assert!(status.contains("leader") && status.matches("commit 7").count() == 2, "{status}");
}

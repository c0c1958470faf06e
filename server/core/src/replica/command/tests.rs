use super::*;
use ringkv_wire::command::Condition;

const NOW_MS: u64 = 1_000;
const VERSION: u64 = 2_048;

fn step(action: Action, ttl: TtlChange) -> Step {
    Step { key: "k".into(), action, ttl }
}

/// Evaluates a command on the key `k`, of which it provides only as much as [`reads`] asks for.
fn run_on(value: Option<(&[u8], u64)>, checks: Vec<Check>, steps: Vec<Step>) -> Result<Evaluation, Abort> {
    let conditions = checks.into_iter().map(|check| Condition { key: "k".into(), check }).collect();
    let command = Command { conditions, steps };
    let wanted_bytes = reads(&command).map(|(_, bytes)| bytes).max();
    let stored = value.zip(wanted_bytes).map(|((value, expiry_ms), bytes)| Stored::copy(7, expiry_ms, value, bytes));
    evaluate(&command, |_| stored.as_ref(), VERSION, NOW_MS)
}

#[test]
fn conditions_treat_an_expired_key_as_absent() {
    let checks = || [Check::Version(7), Check::Value("v".into()), Check::Present, Check::Absent];
    let held = |value| checks().map(|check| run_on(value, vec![check], vec![]).is_ok());
    assert_eq!(held(Some((b"v", NOW_MS + 1))), [true, true, true, false]);
    assert_eq!(held(Some((b"vv", NEVER_MS))), [true, false, true, false]);
    assert_eq!(held(Some((b"v", NOW_MS))), [false, false, false, true]);
    assert_eq!(held(None), [false, false, false, true]);
}

#[test]
fn increment_accepts_only_canonical_numbers_and_never_wraps() {
    let add = |text: &str, delta| {
        let steps = vec![step(Action::Increment(delta), TtlChange::Keep)];
        run_on(Some((text.as_bytes(), NEVER_MS)), vec![], steps).map(|it| it.results).map_err(|abort| abort.reason)
    };
    for text in ["", "+1", "01", "-0", "-", " 1", "1 ", "1.0", "x", "9223372036854775808", &"1".repeat(21)] {
        assert_eq!(add(text, 1), Err(AbortReason::NotANumber), "{text:?}");
    }
    assert_eq!(add("9223372036854775807", 1), Err(AbortReason::Overflow));
    assert_eq!(add("-1", i64::MIN), Err(AbortReason::Overflow));
    assert_eq!(add("-9223372036854775808", i64::MAX), Ok(vec![StepResult::Number(-1)]));
    assert_eq!(add("0", i64::MIN), Ok(vec![StepResult::Number(i64::MIN)]));
}

#[test]
fn steps_see_earlier_steps_and_only_the_last_write_is_kept() {
    let steps = vec![
        step(Action::Delete, TtlChange::Keep),
        step(Action::Increment(4), TtlChange::SetIfNone(50)),
        step(Action::Append("2".into()), TtlChange::SetIfNone(60)),
        step(Action::Get, TtlChange::Keep),
    ];
    let Evaluation { writes, results } = run_on(Some((b"old", 9_000)), vec![], steps).expect("no step fails");
    let value = Value { value: "42".into(), version: VERSION, ttl: ttl_left(50, 0) };
    let expected =
        [StepResult::Changed(true), StepResult::Number(4), StepResult::Number(2), StepResult::Value(Some(value))];
    assert_eq!(results, expected);
    assert_eq!(writes, [("k".into(), Some(Stored::new(VERSION, NOW_MS + 50, "42".into())))].into());
}

#[test]
fn failed_step_names_itself_and_the_version_before_the_command() {
    let steps = vec![step(Action::Put("x".into()), TtlChange::Clear), step(Action::Increment(1), TtlChange::Keep)];
    let expected = Abort { reason: AbortReason::NotANumber, at: 1, current_version: Some(7), version: VERSION };
    assert_eq!(run_on(Some((b"1", NEVER_MS)), vec![], steps), Err(expected));
}

#[test]
fn only_steps_that_copy_the_value_are_limited_to_64_kib() {
    let large = vec![0; READ_VALUE_BYTES_MAX + 1];
    let reason = |value: &[u8], step| run_on(Some((value, 9_000)), vec![], vec![step]).err().map(|abort| abort.reason);
    for action in [Action::Get, Action::Append("x".into()), Action::Touch] {
        assert_eq!(reason(&large[1..], step(action.clone(), TtlChange::Clear)), None);
        assert_eq!(reason(&large, step(action, TtlChange::Clear)), Some(AbortReason::ValueTooLarge));
    }
    for action in [Action::Delete, Action::Put("x".into()), Action::Touch] {
        assert_eq!(reason(&large, step(action, TtlChange::Keep)), None);
    }
    let suffix = Action::Append(vec![0; VALUE_BYTES_MAX].into());
    assert_eq!(reason(b"x", step(suffix, TtlChange::Keep)), Some(AbortReason::ValueTooLarge));
}

#[test]
fn numbers_are_formatted_in_canonical_form() {
    for number in [0, 7, -7, 10, -100, i64::MAX, i64::MIN] {
        assert_eq!(super::format_number(number), number.to_string());
    }
}

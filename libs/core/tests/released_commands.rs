//! Replays commands and states that released versions wrote, and checks that the current code handles them identically.
//!
//! Each corpus is named after the Git commit of its release, and has one JSON test case per line. `released/README.md`
//! describes the corpora. A feature level is the protocol version that all agents of a cluster understand.

use agent_core::cluster::{ClusterState, Command};
use serde_json::Value;
use std::collections::BTreeSet;

fn corpus(commit: &str) -> Vec<Value> {
    let path = format!("{}/tests/released/{commit}.jsonl", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(path).expect("the corpus is readable");
    text.lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect()
}

#[test]
fn released_commands_round_trip_and_have_the_same_outcome() {
    for case in corpus("869b924") {
        let command: Command = serde_json::from_str(&case["command"].to_string()).unwrap();
        let mut state: ClusterState = serde_json::from_str(&case["state"].to_string()).unwrap();
        assert_eq!(serde_json::to_value(&command).unwrap(), case["command"]);
        assert_eq!(serde_json::to_value(&state).unwrap(), case["state"]);
        // Agents of both versions apply the same log during a rolling upgrade.
        let outcome = state.apply(&command);
        assert_eq!(case["accepted"], outcome.is_ok(), "{command:?}: {outcome:?}");
    }
}

/// Applies `changes` to the top-level fields of `state`: `set` has the new values, and `unset` the names to remove.
fn patch(state: &mut Value, changes: &Value) {
    let fields = state.as_object_mut().expect("an object");
    fields.extend(changes["set"].as_object().cloned().expect("an object"));
    for name in changes["unset"].as_array().expect("an array") {
        fields.remove(name.as_str().expect("a name"));
    }
}

/// Blanks the human-readable messages, which each version may word differently. They are the only strings that contain
/// spaces.
fn without_messages(mut value: Value) -> Value {
    match &mut value {
        Value::String(text) if text.contains(' ') => *text = "(message)".to_owned(),
        Value::Array(items) => items.iter_mut().for_each(|it| *it = without_messages(it.take())),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|it| *it = without_messages(it.take())),
        _ => {}
    }
    value
}

#[test]
fn commands_at_feature_level_3_have_the_released_effect() {
    check_effects("48344fd7");
}

#[test]
fn commands_at_feature_level_4_have_the_released_effect() {
    check_effects("c126b319");
}

#[test]
fn commands_at_feature_level_5_have_the_released_effect() {
    check_effects("a3a83a81");
}

/// Agents of two versions apply the same log at the feature level of `commit`, so any difference would make their states
/// diverge.
fn check_effects(commit: &str) {
    // Each case stores only differences: `before` from the previous case's `before`, and `after` from its own.
    let mut before = serde_json::json!({});
    for (line, case) in (1..).zip(corpus(commit)) {
        patch(&mut before, &case["before"]);
        let mut after = before.clone();
        patch(&mut after, &case["after"]);
        let command: Command = serde_json::from_str(&case["command"].to_string()).expect("a valid corpus");
        let mut state: ClusterState = serde_json::from_str(&before.to_string()).expect("a valid corpus");
        let context = format!("line {line}: a change to {command:?} or its state needs a new feature level");
        assert_eq!(
            serde_json::to_value(&command).expect("a valid corpus"),
            case["command"],
            "{context}"
        );
        assert_eq!(
            serde_json::to_value(&state).expect("a valid corpus"),
            before,
            "{context}"
        );
        let outcome = serde_json::to_value(state.apply(&command)).expect("a valid corpus");
        assert_eq!(
            without_messages(outcome),
            without_messages(case["outcome"].clone()),
            "{context}"
        );
        let state = serde_json::to_value(&state).expect("a valid corpus");
        assert_eq!(without_messages(state), without_messages(after), "{context}");
    }
}

#[test]
fn each_corpus_has_every_released_command() {
    check_commands("869b924", include_str!("released/869b924.txt"));
    check_commands("48344fd7", include_str!("released/48344fd7.txt"));
    check_commands("c126b319", include_str!("released/c126b319.txt"));
    check_commands("a3a83a81", include_str!("released/a3a83a81.txt"));
}

/// Asserts that the corpus of `commit` covers exactly the `Command` variants listed in `names`. In JSON, the key `do`
/// holds the variant's name.
fn check_commands(commit: &str, names: &str) {
    let variants = names
        .lines()
        .filter_map(|name| name.strip_prefix("Command::"))
        .filter(|name| !name.contains('.'));
    let released: BTreeSet<String> = variants.map(str::to_lowercase).collect();
    let tag = |case: &Value| {
        case["command"]["do"]
            .as_str()
            .expect("a command tag")
            .replace('-', "")
    };
    assert_eq!(corpus(commit).iter().map(tag).collect::<BTreeSet<_>>(), released);
}

//! Commands and states written by commit 869b924. `released/README.md` describes the corpus.

use agent_core::cluster::{ClusterState, Command};
use serde_json::Value;
use std::collections::BTreeSet;

fn corpus() -> Vec<Value> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released/869b924.jsonl");
    let text = std::fs::read_to_string(path).expect("the corpus is readable");
    text.lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect()
}

#[test]
fn released_commands_round_trip_and_have_the_same_outcome() {
    for case in corpus() {
        let command: Command = serde_json::from_str(&case["command"].to_string()).unwrap();
        let mut state: ClusterState = serde_json::from_str(&case["state"].to_string()).unwrap();
        assert_eq!(serde_json::to_value(&command).unwrap(), case["command"]);
        assert_eq!(serde_json::to_value(&state).unwrap(), case["state"]);
        // Agents of both versions apply the same log during a rolling upgrade.
        let outcome = state.apply(&command);
        assert_eq!(case["accepted"], outcome.is_ok(), "{command:?}: {outcome:?}");
    }
}

#[test]
fn the_corpus_has_every_released_command() {
    let names = include_str!("released/869b924.txt").lines();
    let variants = names
        .filter_map(|name| name.strip_prefix("Command::"))
        .filter(|name| !name.contains('.'));
    let released: BTreeSet<String> = variants.map(str::to_lowercase).collect();
    let tag = |case: &Value| case["command"]["do"].as_str().unwrap().replace('-', "");
    assert_eq!(corpus().iter().map(tag).collect::<BTreeSet<_>>(), released);
}

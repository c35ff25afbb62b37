//! Formats cluster events for people.

use crate::wall_time::utc;
use agent_core::cluster::EVENT_LABELS;
use proto::control::Event;
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Returns the words for an event's kind, as `/ui` shows them.
fn label(kind: &str) -> String {
    static LABELS: LazyLock<BTreeMap<&str, &str>> =
        LazyLock::new(|| serde_json::from_str(EVENT_LABELS).unwrap_or_default());
    match LABELS.get(kind) {
        Some(label) => (*label).to_owned(),
        None => kind.replacen("duty-", "scheduled job ", 1).replace('-', " "),
    }
}

/// Returns the event's time, padded as a label, and its description.
pub(super) fn describe(event: &Event) -> (String, String) {
    (
        format!("{}  ", utc(event.at_unix_ms)),
        match event.text.as_str() {
            "" => label(&event.kind),
            text => format!("{}: {text}", label(&event.kind)),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::label;

    #[test]
    fn every_kind_has_words() {
        assert_eq!(label("pgbouncer-goes-on"), "PgBouncer resumed");
        assert_eq!(label("kind-of-a-later-version"), "kind of a later version");
    }
}

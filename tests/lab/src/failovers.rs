//! Finds automatic failovers in a node's Raft files. Unlike `pgctl history`, this works when the node is powered off.

use std::fs;
use std::path::Path;

/// The text that marks a failover. Raft commands and snapshots are JSON inside binary frames, and this field and its
/// value are part of the released format.
const FAILOVER: &str = r#""cause":"failover""#;

/// Returns an excerpt of the first failover record in the state directory, including its reason.
pub(crate) fn first_in(state_dir: &Path) -> Option<String> {
    ["raft.snapshot", "raft.log"].into_iter().find_map(|name| {
        let bytes = fs::read(state_dir.join(name)).ok()?;
        let text = String::from_utf8_lossy(&bytes);
        let mut records = text
            .match_indices(FAILOVER)
            .map(|(at, _)| text[at..].chars().take(200).collect::<String>());
        // Ignore the failover with which an aborted restore resumes service. It follows a shutdown that the test
        // requested.
        records.find(|record| !record.contains("was shut down cleanly"))
    })
}

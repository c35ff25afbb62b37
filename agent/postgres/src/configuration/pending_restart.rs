//! Caches what takes effect only after a restart: changed settings, and updated binaries and libraries. The agent polls
//! its server frequently, and finding these is too expensive for every poll.
//!
//! A result holds only for the postmaster that it was found for. Its age is reported, so that a command can wait for a
//! result that is newer than its request.

use crate::Observer;
use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The query is repeated at this interval even if nothing has invalidated the cache.
const MAX_AGE: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(crate) struct PendingRestart(Mutex<Cached>);

#[derive(Default)]
struct Cached {
    /// The parameters for which `pg_settings` shows `pending_restart`.
    settings: Option<Finding>,
    /// The binaries and libraries that were replaced on disk.
    updates: Option<Finding>,
    /// The parameters that were edited in `node.toml` after the agent read it. Whether they need a restart is unknown.
    node_file_edits: Vec<String>,
    /// When a new query was last requested.
    invalidated: Option<Instant>,
}

/// The result of one query or inspection.
struct Finding {
    /// The process ID of the server that the result applies to.
    postmaster: i32,
    begun: Instant,
    names: Vec<String>,
}

impl Cached {
    fn findings_for(&self, postmaster: i32) -> impl Iterator<Item = &Finding> {
        let findings = self.settings.iter().chain(&self.updates);
        findings.filter(move |finding| finding.postmaster == postmaster)
    }

    /// Returns whether a new query was requested after `finding` began.
    fn is_invalidated(&self, finding: &Finding) -> bool {
        self.invalidated.is_some_and(|at| finding.begun <= at)
    }

    /// Returns the age of the older finding. `None` unless both are valid for `postmaster`, and `node.toml` is
    /// unchanged.
    fn complete_age(&self, postmaster: i32) -> Option<Duration> {
        let (settings, updates) = (self.settings.as_ref()?, self.updates.as_ref()?);
        let is_same_server = settings.postmaster == postmaster && updates.postmaster == postmaster;
        let is_current = !self.is_invalidated(settings) && self.node_file_edits.is_empty();
        (is_same_server && is_current).then(|| settings.begun.min(updates.begun).elapsed())
    }
}

impl PendingRestart {
    /// Requests a new query. The result of a query that is already running does not satisfy the request.
    pub(crate) fn invalidate(&self) {
        self.0.lock().invalidated = Some(Instant::now());
    }

    /// Whether to run the query now: it has never run, its result is too old, or it began before the last invalidation.
    pub(crate) fn is_due(&self) -> bool {
        let cached = self.0.lock();
        cached
            .settings
            .as_ref()
            .is_none_or(|finding| cached.is_invalidated(finding) || finding.begun.elapsed() >= MAX_AGE)
    }

    /// Stores the settings that a query found.
    pub(crate) fn store_settings(&self, postmaster: i32, begun: Instant, names: Vec<String>) {
        self.0.lock().settings = Some(Finding {
            postmaster,
            begun,
            names,
        });
    }

    /// Stores the updated files that an inspection found.
    pub(crate) fn store_updates(&self, postmaster: i32, begun: Instant, names: Vec<String>) {
        self.0.lock().updates = Some(Finding {
            postmaster,
            begun,
            names,
        });
    }

    pub(crate) fn store_node_file_edits(&self, names: Vec<String>) {
        self.0.lock().node_file_edits = names;
    }

    /// Appends the edits of `node.toml` to `ineffective`, the descriptions of settings that have no effect.
    pub(crate) fn with_node_file_edits(&self, mut ineffective: Vec<String>) -> Vec<String> {
        let describe = |name| format!("{name}: node.toml was edited after the agent started");
        ineffective.extend(self.0.lock().node_file_edits.iter().map(describe));
        ineffective
    }

    /// Returns what is known to wait for a restart of `postmaster`, and the age of that list. The age is `None` if the
    /// list is incomplete.
    pub(crate) fn get(&self, postmaster: i32) -> (Vec<String>, Option<Duration>) {
        let cached = self.0.lock();
        let age = cached.complete_age(postmaster);
        let names: Vec<String> = cached
            .findings_for(postmaster)
            .flat_map(|finding| finding.names.clone())
            .collect();
        (names, age)
    }
}

impl Observer<'_> {
    /// Returns everything that waits for a restart of the running server, and the age of that list in milliseconds. It
    /// includes a primary's `lowered` parameters, and the settings that are withheld since a failed start.
    pub(crate) fn pending_restart(self, lowered: &[String]) -> (Vec<String>, Option<u64>) {
        let Some(postmaster) = self.instance.process().pid() else {
            return (Vec::new(), None);
        };
        let (mut names, age) = self.memory.pending.get(postmaster);
        for name in lowered
            .iter()
            .cloned()
            .chain(self.instance.user_settings().withheld_names())
        {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        (names, age.and_then(|age| age.as_millis().try_into().ok()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_an_age_only_while_complete_and_current() {
        let pending = PendingRestart::default();
        pending.store_settings(7, Instant::now(), vec!["shared_buffers".to_owned()]);
        assert_eq!(pending.get(7), (vec!["shared_buffers".to_owned()], None));
        pending.store_updates(7, Instant::now(), Vec::new());
        assert!(pending.get(7).1.is_some());
        assert_eq!(pending.get(8), (Vec::new(), None), "another postmaster");
        pending.invalidate();
        assert_eq!(pending.get(7).1, None);
    }
}

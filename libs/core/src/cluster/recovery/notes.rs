//! Describes the loss and the side effects of a recovery from a lost majority, for the operator who must confirm it.
//!
//! The *survivors* are the members that still respond, and the *source* is the one whose data is used.

use super::Plan;
use super::plan::{repositories, unreadable_repositories};
use crate::cluster::{ClusterState, SyncMode, WalEnd};
use std::collections::BTreeMap;
use units::Size;

impl Plan {
    /// States the possible loss. It has no upper bound, because the majority may have continued alone.
    #[must_use]
    pub fn loss(&self) -> String {
        let ends = self.survivors.iter().filter_map(|(node, survey)| {
            let (position, data) = (*survey.position.as_ref().ok()?, survey.data);
            Some((*node, WalEnd { position, data }))
        });
        let evidence = if self.known_end > self.trusted {
            let bytes = self.state.missing_bytes(self.trusted, self.known_end);
            let size = bytes.map(|bytes| format!(", {} further", Size(bytes)));
            format!(
                "the cluster had reached at least {}{}",
                self.known_end,
                size.unwrap_or_default()
            )
        } else if !self.state.sync.is_empty() && self.state.have_every_commit(ends) {
            "none was acknowledged, unless the lost nodes continued without the survivors".to_owned()
        } else {
            "their number is unknown".to_owned()
        };
        format!("all commits after {}; {evidence}", self.trusted)
    }

    /// Returns when a repository last received WAL, in Unix milliseconds.
    #[must_use]
    pub fn archived_ms(&self) -> Option<i64> {
        repositories(&self.survivors)
            .filter_map(|(_, it)| it.archived_ms)
            .max()
    }

    /// Lists what else changes or needs attention if the cluster continues as `successor`.
    #[must_use]
    pub fn notes(&self, successor: &ClusterState) -> Vec<String> {
        let mut notes = self.configuration_notes();
        notes.extend(self.data_notes());
        notes.extend(self.promotion_notes(successor));
        for procedure in self.state.procedures.unfinished() {
            if successor.procedures.find(&procedure.key).is_none() {
                let (id, kind) = (procedure.id, procedure.key.kind.name());
                notes.push(format!("procedure {id} ({kind}) is aborted"));
            }
        }
        let unreadable: BTreeMap<_, _> = unreadable_repositories(&self.survivors).collect();
        for (name, error) in unreadable {
            notes.push(format!("repository \"{name}\" is ignored: {error}"));
        }
        notes
    }

    fn configuration_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        if self.record.is_some() {
            notes.push("settings, tags and revocations are updated from the repository".to_owned());
        }
        let any_repository_has_record =
            repositories(&self.survivors).any(|(_, repository)| repository.record.is_some());
        if !any_repository_has_record {
            let note = "settings and revocations that no survivor received are lost; check \"pgctl config show\" and \
                        \"pgctl access list\"";
            notes.push(note.to_owned());
        }
        notes
    }

    fn data_notes(&self) -> Vec<String> {
        let (state, source) = (&self.state, self.state.name_of(self.source));
        let mut notes = Vec::new();
        if state.lacks_returned_commits(self.position.timeline) {
            notes.push(format!(
                "node \"{source}\" keeps the WAL of a timeline that the cluster had abandoned"
            ));
        } else if self.trusted != self.position {
            notes.push(format!(
                "node \"{source}\" keeps the WAL that was written after a manual promotion"
            ));
        }
        if !state.logical_slots.is_empty() && state.following.is_none() {
            let slots = Vec::from_iter(state.logical_slots.keys().map(String::as_str)).join(", ");
            notes.push(format!(
                "the logical replication slots are dropped, because their consumers may have later commits: \
                 {slots}"
            ));
        }
        notes
    }

    /// Lists what affects the promotion of the source, and its first commits.
    fn promotion_notes(&self, successor: &ClusterState) -> Vec<String> {
        let (state, source) = (&self.state, self.state.name_of(self.source));
        let mut notes = Vec::new();
        if state.pause.is_some() {
            notes.push("the pause of automatic failover ends".to_owned());
        }
        if state.fenced.contains_key(&self.source) {
            notes.push(format!("node \"{source}\" is unfenced"));
        }
        if !state.restores.position_counts(self.source, self.position) {
            notes.push("the surviving data is from before the last in-place restore".to_owned());
        }
        if state.following.is_some() {
            notes.push("the cluster remains a standby cluster, and no node is promoted".to_owned());
        }
        if successor.lacks_strict_standbys() {
            notes.push(
                "commits wait until enough standbys have joined, because \"sync_mode\" is strict".to_owned(),
            );
        }
        if let Some(why) = successor.no_failover_reason(self.source) {
            notes.push(format!("node \"{source}\" is used although it {why}"));
        }
        notes
    }
}

impl ClusterState {
    /// Returns whether strict mode blocks commits until more members are added.
    #[must_use]
    pub fn lacks_strict_standbys(&self) -> bool {
        let primary = self.manual_failover.as_ref().map(|it| it.to).or(self.holder);
        let standbys = self
            .data_members()
            .filter(|(node, _)| primary != Some(*node) && self.may_be_synchronous(*node));
        self.settings.sync_mode == SyncMode::Strict && standbys.count() < self.required_standbys() as usize
    }
}

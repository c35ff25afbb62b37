//! Raises the feature level, the protocol version that the cluster uses, once every member's agent supports a higher
//! one. Also enables the features that need a migration.
//!
//! `FEATURE_LEVEL` is the highest level that this agent supports, and `state.level` is the cluster's current one.

use super::failover::{holder_is_healthy, regrant_to_holder};
use super::{ClusterAction, CoordinatorView};
use crate::Decision;
use agent_core::cluster::{Command, FEATURE_LEVEL, SyncRule};
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;

/// Proposes a higher feature level if all members support it. That includes members that are down, because they must be
/// able to read the log when they return.
///
/// All members must also have supported it at the same time. During a rolling upgrade, one agent may be downgraded
/// before the last one is upgraded, while its earlier report is still recent.
pub(super) fn raise(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    if view.state.level >= FEATURE_LEVEL {
        return None;
    }
    let mut level = FEATURE_LEVEL;
    // The time from which all members have supported a higher level. Each must have reported since then.
    let mut supported_by_all_since = MonoTime(0);
    for node in view.state.members.keys() {
        level = level.min(view.fresh_report(*node)?.level);
        supported_by_all_since = supported_by_all_since.max(*view.memory.higher_level_since.get(node)?);
    }
    let latest_reports = view
        .state
        .members
        .keys()
        .map(|node| view.reports.reports.get(node));
    let all_confirmed = latest_reports
        .flatten()
        .all(|(at, _)| *at >= supported_by_all_since);
    (all_confirmed && level > view.state.level).then(|| {
        let command = Command::RaiseLevel {
            level,
            at: view.wall,
            // A cluster that was bootstrapped with `sync_standbys = auto` may have had to wait until all agents support
            // that. Do not switch to `auto` if an operator has changed the settings since bootstrap (version 0).
            auto_standbys: view.state.auto_standbys && view.state.settings.version == 0,
        };
        Decision::execute("raise-feature-level", ClusterAction::Propose(command))
    })
}

/// Replaces a synchronous rule (the standbys that must confirm a commit) that identifies its standbys by name with one
/// that identifies their data directories. This needs a new epoch, a numbered term of the primary `holder`, because a
/// standby's `application_name` is fixed for an epoch.
pub(super) fn add_data_ids_to_rule(
    view: &CoordinatorView<'_>,
    holder: NodeId,
) -> Option<Decision<ClusterAction>> {
    let name_based_rule = view.state.sync_rule().filter(|rule| !rule.has_data_ids())?;
    // The rule is not being changed, the primary's promotion is complete (`promotion` is set), and it is healthy.
    let is_stable = !view.state.has_multiple_sync_rules()
        && view.state.promotion.is_some()
        && holder_is_healthy(view, holder);
    let all_ids_known = name_based_rule
        .members
        .iter()
        .chain([&holder])
        .all(|node| view.data_id_of(*node).is_some());
    // Data directory IDs in a rule need at least feature level 1.
    if view.state.level == 0 || !is_stable || !all_ids_known {
        return None;
    }
    let why = "synchronous rules now identify the data directory of each standby".to_owned();
    regrant_to_holder(view, holder, "name-the-data", why, |rule: &SyncRule| {
        rule.clone().with_data_ids(|node| view.data_id_of(node))
    })
}

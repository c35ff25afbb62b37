//! Raises the feature level once every member's agent supports a higher one, and enables the features that need a
//! migration.

use super::failover::{go_on_in_the_next, holder_is_well};
use super::{ClusterAction, CoordinatorView};
use crate::cluster::{Command, FEATURE_LEVEL, SyncRule};
use crate::decide::Decision;
use crate::ids::NodeId;
use crate::time::MonoTime;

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
    let mut all_since = MonoTime(0);
    for node in view.state.members.keys() {
        level = level.min(view.fresh(*node)?.level);
        all_since = all_since.max(*view.memory.understands.get(node)?);
    }
    let last_words = view
        .state
        .members
        .keys()
        .map(|node| view.reports.reports.get(node));
    let all_at_once = last_words.flatten().all(|(at, _)| *at >= all_since);
    (all_at_once && level > view.state.level).then(|| {
        let command = Command::RaiseLevel {
            level,
            at: view.wall,
            // Keep a number that an operator has set meanwhile.
            auto_standbys: view.state.auto_standbys && view.state.settings.version == 0,
        };
        Decision::act("raise-feature-level", ClusterAction::Propose(command))
    })
}

/// Replaces a rule that identifies nodes by name with one that identifies data directories. This needs a new epoch,
/// because a standby's `application_name` is fixed for an epoch.
pub(super) fn name_the_data(view: &CoordinatorView<'_>, holder: NodeId) -> Option<Decision<ClusterAction>> {
    let by_name = view.state.sync_rule().filter(|rule| !rule.names_data())?;
    let calm = !view.state.sync_unsettled() && view.state.promotion.is_some() && holder_is_well(view, holder);
    let known = by_name
        .members
        .iter()
        .chain([&holder])
        .all(|node| view.data_of(*node).is_some());
    if view.state.level == 0 || !calm || !known {
        return None;
    }
    let why = "synchronous rules now identify the data directory of each standby".to_owned();
    go_on_in_the_next(view, holder, "name-the-data", why, |rule: &SyncRule| {
        rule.clone().naming(|node| view.data_of(node))
    })
}

//! Raises the feature level once every member's agent understands a higher one, and puts it to use.

use super::failover::{go_on_in_the_next, holder_is_well};
use super::{ClusterAction, CoordinatorView};
use crate::cluster::{Command, FEATURE_LEVEL, SyncRule};
use crate::decide::Decision;
use crate::ids::NodeId;
use crate::time::MonoTime;

/// Every member is asked, also those that are away: one that comes back must be able to read what was committed meanwhile. And
/// there must have been a moment at which all of them understood it: while agents are upgraded one by one, one of them may go back
/// before the last has come, and its report from before that is still there.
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
            // Whoever set a number meanwhile keeps it.
            auto_standbys: view.state.auto_standbys && view.state.settings.version == 0,
        };
        Decision::act("raise-feature-level", ClusterAction::Propose(command))
    })
}

/// A rule that goes by names is replaced by one that names data directories, in an epoch of its own, since standbys carry
/// their names for the length of one.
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

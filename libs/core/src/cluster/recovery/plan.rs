//! Decides whether a recovery from the loss of a majority may proceed, and with which state and data.
//!
//! The *survivors* are the members that still respond, and a `Survey` describes what each has. A *grant* is the log
//! entry that names a primary and reserves a timeline for it. WAL on any other timeline comes from a manual promotion.
//! A *mark* in a timeline's history file identifies the grant that started it.

use super::{Refusal, RepositorySurvey, Survey, Surveys};
use crate::cluster::{ClusterRecord, ClusterState};
use crate::ids::{Epoch, NodeId};
use crate::timeline_mark::{TimelineMark, TimelineMarks};
use pg_formats::{Position, TimelineId};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// How much of the archived WAL a recovery uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RepositoryWal {
    /// All of it; otherwise the recovery is refused.
    #[default]
    All,
    /// As much as continues the surviving data.
    Reachable,
    None,
}

/// The operator's choices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Options {
    pub repository_wal: RepositoryWal,
    pub ignore_unreadable_repositories: bool,
}

/// The result of [`plan`].
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// The newest state that a survivor has, and its Raft index.
    pub state: ClusterState,
    pub applied: u64,
    /// A repository's record, if it is newer than `state`.
    pub record: Option<ClusterRecord>,
    pub survivors: Surveys,
    /// The lost voter that is recorded as the last lease holder.
    pub lost_holder: NodeId,
    /// The node whose data is used.
    pub source: NodeId,
    /// The repository from which that node first fetches WAL.
    pub fetch_from: Option<String>,
    /// The end of its WAL afterward.
    pub position: Position,
    /// The mark of that position's timeline.
    pub mark: Option<TimelineMark>,
    /// The end of the part of that WAL which is known to be in the cluster's history.
    pub trusted: Position,
    /// The furthest position that the old cluster is known to have reached.
    pub known_end: Position,
    /// The highest epoch and timeline that are known to have been used.
    pub epoch: Epoch,
    pub timeline: TimelineId,
}

/// Returns the survey with the newest state. Applied entries are committed, so that state includes all the others.
#[must_use]
pub fn newest_state(surveys: &Surveys) -> Option<&Survey> {
    surveys.values().max_by_key(|survey| survey.applied)
}

/// Plans a recovery from the surveys of all agents of one cluster that respond.
///
/// # Errors
/// Returns the reason why the cluster must not, or cannot, be recovered with these options.
pub fn plan(mut survivors: Surveys, options: Options) -> Result<Plan, Refusal> {
    let newest = newest_state(&survivors).ok_or(Refusal::NotBootstrapped)?;
    let (state, applied) = (newest.state.clone(), newest.applied);
    survivors.retain(|node, _| state.members.contains_key(node));
    let lost_holder = check_majority_is_lost(&state, &survivors)?;
    check_state_is_recoverable(&state)?;
    let marks = granted_marks(&state, &survivors);
    let granted = granted_timelines(&state, &survivors, &marks);
    exclude_ambiguous_data(&mut survivors, &granted, &marks);
    let Choice {
        source,
        position,
        trusted,
        fetch_from,
    } = choose_data(&state, &survivors, &granted, options)?;
    check_repositories(&state, &survivors, trusted, options)?;
    let record = newer_record(&state, &survivors).cloned();
    let known_end = known_positions(&state, &survivors)
        .map(|position| state.position_in_history(position))
        .fold(trusted, Position::max);
    Ok(Plan {
        record,
        epoch: survivors
            .values()
            .map(|it| it.pledge)
            .fold(state.epoch, Epoch::max),
        timeline: known_timelines(&survivors).fold(
            state.timeline.max(known_end.max(position).timeline),
            TimelineId::max,
        ),
        state,
        applied,
        survivors,
        lost_holder,
        source,
        fetch_from,
        position,
        mark: marks.get(&position.timeline).copied().flatten(),
        known_end,
        trusted,
    })
}

fn check_state_is_recoverable(state: &ClusterState) -> Result<(), Refusal> {
    // A bootstrapped cluster has a lease holder (its primary), or is a standby cluster (`following`).
    if state.system_id.is_none() || (state.holder.is_none() && state.following.is_none()) {
        return Err(Refusal::NotBootstrapped);
    }
    if state.upgrade.is_some() {
        return Err(Refusal::Upgrade);
    }
    if state.departure.is_some() {
        return Err(Refusal::Departed);
    }
    Ok(())
}

/// Returns the latest copy of the cluster's configuration in a repository, if it is newer than `state`. Its `sequence`
/// is the number of the cluster's next event at that time.
fn newer_record<'a>(state: &ClusterState, survivors: &'a Surveys) -> Option<&'a ClusterRecord> {
    repositories(survivors)
        .filter_map(|(_, it)| it.record.as_ref())
        .filter(|record| record.cluster_id == state.cluster_id && record.sequence > state.next_event)
        .max_by_key(|record| record.sequence)
}

/// Checks that no majority of the voters is running. Returns a lost voter, preferably the lease holder.
fn check_majority_is_lost(state: &ClusterState, survivors: &Surveys) -> Result<NodeId, Refusal> {
    if state.voters.is_majority(&survivors.keys().copied().collect()) {
        let names: Vec<String> = survivors.keys().map(|node| state.name_of(*node)).collect();
        return Err(Refusal::MajorityResponds(names.join(", ")));
    }
    if let Some((node, _)) = survivors.iter().find(|(_, survey)| survey.sees_majority) {
        return Err(Refusal::MajorityIsActive(state.name_of(*node)));
    }
    let mut nodes = state.holder.into_iter().chain(state.voters.all());
    nodes
        .find(|node| !survivors.contains_key(node))
        .ok_or(Refusal::NotBootstrapped)
}

/// The fields of [`Plan`] that describe its data.
struct Choice {
    source: NodeId,
    position: Position,
    trusted: Position,
    fetch_from: Option<String>,
}

/// Chooses the node that gets furthest on the `granted` timelines.
fn choose_data(
    state: &ClusterState,
    survivors: &Surveys,
    granted: &BTreeSet<TimelineId>,
    options: Options,
) -> Result<Choice, Refusal> {
    let choices = survivors.iter().filter_map(|(&node, survey)| {
        let own_end = *survey.position.as_ref().ok()?;
        Some((
            own_end,
            choice_for(node, survey, own_end, state, granted, options),
        ))
    });
    let best = choices.max_by_key(|(own_end, choice)| {
        let is_fully_trusted = choice.trusted == choice.position;
        // Without reports, the rank reflects only the state, such as tags and maintenance.
        let fitness = crate::cluster::Candidates::new(state, []).assess(choice.source);
        (
            choice.trusted,
            is_fully_trusted,
            fitness.rank,
            *own_end,
            Reverse(choice.source),
        )
    });
    match best {
        Some((_, choice)) => Ok(choice),
        None => Err(Refusal::NoData(describe_unusable_data(state, survivors))),
    }
}

/// Determines how far `node`, whose WAL ends at `own_end`, would get with the archived WAL that it may fetch.
fn choice_for(
    node: NodeId,
    survey: &Survey,
    own_end: Position,
    state: &ClusterState,
    granted: &BTreeSet<TimelineId>,
    options: Options,
) -> Choice {
    let may_fetch = options.repository_wal != RepositoryWal::None;
    let furthest_repository = survey
        .readable_repositories()
        .filter_map(|(name, repository)| Some((repository.reachable?, name)))
        .filter(|(end, _)| may_fetch && *end > own_end)
        .max();
    let position = furthest_repository.map_or(own_end, |(end, _)| end);

    let trusted = trusted_end(survey, position, state, granted);
    Choice {
        source: node,
        position,
        trusted,
        fetch_from: furthest_repository.map(|(_, name)| name.clone()),
    }
}

/// Returns how far a node's WAL, which ends at `position`, is known to be in the cluster's history.
fn trusted_end(
    survey: &Survey,
    position: Position,
    state: &ClusterState,
    granted: &BTreeSet<TimelineId>,
) -> Position {
    let mut trusted = None;
    // Follow the node's timelines, oldest first.
    for end in survey.ends().chain([position]) {
        if granted.contains(&end.timeline) {
            trusted = trusted.max(Some(state.position_in_history(end)));
        } else if end.timeline > state.timeline {
            // No grant continues a manual promotion's timeline, whatever the next number.
            break;
        }
    }
    trusted.unwrap_or_default()
}

fn describe_unusable_data(state: &ClusterState, survivors: &Surveys) -> String {
    let reasons = survivors.iter().filter_map(|(node, survey)| {
        let why = survey.position.as_ref().err()?;
        Some(format!("node \"{}\": {why}", state.name_of(*node)))
    });
    reasons.collect::<Vec<_>>().join("; ")
}

/// Returns the marks of the granted timelines. History files supply those of the grants that `state` lacks.
fn granted_marks(state: &ClusterState, survivors: &Surveys) -> TimelineMarks {
    let own = survivors.values().flat_map(|survey| &survey.marks);
    let archived = repositories(survivors).flat_map(|(_, it)| &it.marks);
    let found = own.chain(archived).map(|(timeline, mark)| (*timeline, *mark));
    let known = state
        .history
        .iter()
        .map(|it| (it.timeline, state.mark_of(it.timeline)));
    found
        .filter(|(timeline, _)| *timeline > state.timeline)
        .chain(known)
        .filter(|(_, mark)| mark.is_some())
        .collect()
}

/// Returns the timelines that a grant has reserved, among those of the survivors and the repositories.
fn granted_timelines(
    state: &ClusterState,
    survivors: &Surveys,
    marks: &TimelineMarks,
) -> BTreeSet<TimelineId> {
    let own = survivors.values().flat_map(Survey::ends).map(|end| end.timeline);
    let archived = repositories(survivors).flat_map(|(_, it)| it.timelines.iter().copied());
    state.granted_among(own.chain(archived).collect(), marks)
}

/// Discards the positions of servers that wrote on a granted timeline without a grant. Unlike after a manual promotion,
/// nothing shows where their WAL leaves the cluster's.
fn exclude_ambiguous_data(survivors: &mut Surveys, granted: &BTreeSet<TimelineId>, marks: &TimelineMarks) {
    for survey in survivors.values_mut() {
        let is_foreign = |end: Position| {
            let granted_and_found = marks.get(&end.timeline).zip(survey.marks.get(&end.timeline));
            granted_and_found.is_some_and(|(granted, found)| granted != found)
        };
        let is_on_granted = survey
            .position
            .as_ref()
            .is_ok_and(|end| granted.contains(&end.timeline));
        if (survey.diverged && is_on_granted) || survey.ends().any(is_foreign) {
            survey.position =
                Err("the server was made writable outside pgctl, on a timeline of the cluster".to_owned());
        }
    }
}

/// Checks that no repository is unreadable or has WAL beyond `reachable`, unless `options` accept that.
fn check_repositories(
    state: &ClusterState,
    survivors: &Surveys,
    reachable: Position,
    options: Options,
) -> Result<(), Refusal> {
    if let Some((name, error)) = unreadable_repositories(survivors).next()
        && !options.ignore_unreadable_repositories
    {
        let (name, error) = (name.clone(), error.clone());
        return Err(Refusal::RepositoryUnreadable { name, error });
    }
    match repositories(survivors)
        .filter_map(|(name, it)| Some((state.position_in_history(it.end?), name)))
        .max()
    {
        Some((end, name)) if end > reachable && options.repository_wal == RepositoryWal::All => {
            Err(Refusal::RepositoryAhead {
                name: name.clone(),
                end,
                reachable,
            })
        }
        _ => Ok(()),
    }
}

pub(super) fn repositories(survivors: &Surveys) -> impl Iterator<Item = (&String, &RepositorySurvey)> {
    survivors.values().flat_map(Survey::readable_repositories)
}

/// Returns the name and error of the repositories that no survivor can read.
pub(super) fn unreadable_repositories(survivors: &Surveys) -> impl Iterator<Item = (&String, &String)> {
    let all = survivors.values().flat_map(|survey| &survey.repositories);
    all.filter_map(|(name, survey)| Some((name, survey.as_ref().err()?)))
        .filter(|(name, _)| !repositories(survivors).any(|(readable, _)| readable == *name))
}

/// Returns every position that the old cluster is known to have reached.
fn known_positions(state: &ClusterState, survivors: &Surveys) -> impl Iterator<Item = Position> {
    let promotion = state.promotion.map(|it| Position {
        timeline: it.timeline,
        lsn: it.lsn,
    });
    let reported = survivors.values().map(|it| it.primary_position);
    let archived = repositories(survivors).map(|(_, it)| it.end);
    reported
        .chain(archived)
        .chain([promotion, state.granted_at])
        .flatten()
}

/// Returns the timelines that are in use on a survivor or in a repository, granted or not.
fn known_timelines(survivors: &Surveys) -> impl Iterator<Item = TimelineId> {
    let archived = repositories(survivors).flat_map(|(_, it)| {
        let recorded = it.record.as_ref().map(|record| record.timeline);
        it.timelines.iter().copied().chain(recorded)
    });
    survivors
        .values()
        .filter_map(|it| it.newest_timeline)
        .chain(archived)
}

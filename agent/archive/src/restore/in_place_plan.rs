//! Plans an in-place restore (point-in-time recovery of the running cluster).
//!
//! `plan_in_place` gets a plan from each repository (`repository_plan`), keeps those with the latest history, and
//! chooses one. It then adds this node's tablespace locations. The result is an `InPlacePlan`.
//!
//! A restore is planned once before the cluster stops, and again afterward (`Stage`). An `incarnation` is the part of a
//! repository that belongs to one cluster name and system identifier.

mod repository_plan;
mod target;

pub(crate) use target::{Requested, describe_target};

use super::error::{RestoreError, SpaceError};
use crate::Archive;
use agent_core::cluster::RestoreTarget;
use agent_ports::PlannedRestore;
use pg_formats::SystemId;
use repository::{IncarnationKey, Repository, Tablespace, TablespaceMapping, required_space};
use repository_plan::{RepositoryPlan, plan_from_repository};
use std::path::{Path, PathBuf};
use units::Size;

/// The space reserved for replayed WAL, in addition to the backup's files.
const WAL_RESERVE_BYTES: u64 = 256 << 20;

impl Archive {
    /// Plans the restore in every repository, and chooses the one with the latest history. If `major` is set, the
    /// backup must be of that PostgreSQL major version. `aside_wal` has the node's WAL if its data directory was set
    /// aside.
    pub(crate) async fn plan_in_place(
        &self,
        system_id: SystemId,
        major: Option<u32>,
        target: &Requested,
        aside_wal: Option<PathBuf>,
        stage: Stage,
    ) -> Result<InPlacePlan, RestoreError> {
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let wal_dir = aside_wal.filter(|dir| dir.exists());
        let wal_dir = wal_dir.unwrap_or_else(|| self.config.data_dir.join("pg_wal"));
        let (usable, last_error) = self.repository_set.usable_for_job(&incarnation).await;
        let mut errors = Vec::from_iter(last_error.map(RestoreError::Repository));
        let mut plans = Vec::new();
        for opened in usable {
            let repository = &opened.plain;
            match Box::pin(plan_from_repository(
                repository,
                &incarnation,
                major,
                target,
                &wal_dir,
            ))
            .await
            {
                Ok(found) => plans.push(found),
                // A repository that is behind may not know that the target has two meanings.
                Err(error) if is_ambiguous(&error) => return Err(in_repository(repository, error)),
                Err(error) => errors.push(in_repository(repository, error)),
            }
        }
        keep_latest_history(&mut plans);
        let chosen = self.choose_plan(plans, stage, &mut errors).await;
        let Some(mut found) = chosen else {
            return Err(errors.pop().unwrap_or(RestoreError::NoRepository));
        };
        let unused = errors
            .iter()
            .map(|error| format!("WARNING   a repository is not used: {error}"));
        found.planned.description.extend(unused);
        Ok(InPlacePlan {
            mappings: found
                .tablespaces
                .iter()
                .map(|it| self.map_tablespace(it))
                .collect(),
            planned: found.planned,
            target: found.target,
        })
    }

    /// Chooses among `plans`, which are in order of preference. The WAL is checked only while the cluster still serves
    /// clients. Afterward, the plans that have failed that check come last.
    async fn choose_plan(
        &self,
        mut plans: Vec<RepositoryPlan>,
        stage: Stage,
        errors: &mut Vec<RestoreError>,
    ) -> Option<RepositoryPlan> {
        match stage {
            Stage::Serving => self.first_replayable(plans, errors).await,
            Stage::Stopped => {
                plans.sort_by_key(|plan| self.replay_check.has_failed(&plan.replay));
                plans.into_iter().next()
            }
        }
    }

    /// Returns the first plan whose WAL is intact, and adds the errors of those before it to `errors`.
    async fn first_replayable(
        &self,
        plans: Vec<RepositoryPlan>,
        errors: &mut Vec<RestoreError>,
    ) -> Option<RepositoryPlan> {
        for plan in plans {
            match Box::pin(self.replay_check.run(&plan.replay)).await {
                Ok(()) => return Some(plan),
                Err(error) => errors.push(in_repository(&plan.replay.repository, error.into())),
            }
        }
        None
    }

    /// Maps a tablespace to its location on this node.
    fn map_tablespace(&self, tablespace: &Tablespace) -> TablespaceMapping {
        // Normalize the path, for example by dropping a trailing slash, before the lookup.
        let location: PathBuf = tablespace.location.components().collect();
        let local_location = self.config.tablespace_map.get(&location);
        TablespaceMapping {
            oid: tablespace.oid,
            from: tablespace.location.clone(),
            to: local_location.cloned().unwrap_or(location),
            bytes: tablespace.bytes,
        }
    }

    /// Checks the free space. The old data is kept alongside the restored data.
    pub(super) fn check_free_space(&self, plan: &InPlacePlan) -> Result<(), SpaceError> {
        let location = self.config.data_dir.parent().unwrap_or(Path::new("/"));
        for dir in plan
            .mappings
            .iter()
            .map(|it| &it.to)
            .chain([&self.config.data_dir])
        {
            mounts::require_mounted(dir)?;
        }
        let needed = with_headroom(plan.planned.bytes).saturating_add(WAL_RESERVE_BYTES);
        let mut mappings = plan.mappings.clone();
        for mapping in &mut mappings {
            mapping.bytes = with_headroom(mapping.bytes);
        }
        for space in required_space(location, needed, &mappings)? {
            if space.free_bytes < space.needed_bytes {
                return Err(SpaceError::Insufficient {
                    dirs: space.places,
                    needed: Size(space.needed_bytes),
                    free: Size(space.free_bytes),
                });
            }
        }
        Ok(())
    }
}

fn is_ambiguous(error: &RestoreError) -> bool {
    matches!(error, RestoreError::Plan(it) if it.is_ambiguous())
}

fn in_repository(repository: &Repository, error: RestoreError) -> RestoreError {
    RestoreError::InRepository {
        repository: repository.name().to_owned(),
        source: Box::new(error),
    }
}

/// Sorts the plans, latest history first. A repository that is behind can replace one with damaged WAL only if it stops
/// at the same record, so the other plans are removed.
fn keep_latest_history(plans: &mut Vec<RepositoryPlan>) {
    plans.sort_by_key(|it| std::cmp::Reverse(it.recency));
    let stop_of = |plan: &RepositoryPlan| (plan.replay.plan.timeline, plan.replay.plan.stop);
    let best = plans.first().map(stop_of);
    plans.retain(|plan| Some(stop_of(plan)) == best);
}

/// Whether a restore has stopped the cluster yet. Before that, it also checks its WAL and the free space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    Serving,
    Stopped,
}

/// A plan for reaching the target, with the tablespace locations on this node.
pub(crate) struct InPlacePlan {
    pub planned: PlannedRestore,
    pub target: RestoreTarget,
    pub mappings: Vec<TablespaceMapping>,
}

impl InPlacePlan {
    /// Returns the description for the operator, with one more line for each tablespace.
    pub(super) fn lines(&self) -> Vec<String> {
        let tablespace_lines = self.mappings.iter().map(|mapping| {
            format!(
                "tablespace {} at {}, {}",
                mapping.oid,
                mapping.to.display(),
                Size(mapping.bytes)
            )
        });
        self.planned
            .description
            .iter()
            .cloned()
            .chain(tablespace_lines)
            .collect()
    }
}

/// Adds a margin of 20%.
fn with_headroom(bytes: u64) -> u64 {
    bytes.saturating_add(bytes / 5)
}

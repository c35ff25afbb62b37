//! Finds the cluster to rebuild in a repository, and checks that it is no longer running.
//!
//! An *incarnation* is the archive of one cluster name and system identifier. A major upgrade begins a new one, whose
//! *predecessors* are those of the earlier versions. Its *cluster record* is the copy of the cluster's configuration
//! and members that the agents store there. The record also has the highest timeline that the cluster has *reserved*
//! for a promotion.

use super::super::{InitArgs, repositories, setup_error};
use crate::failure::Failure;
use crate::local_node;
use crate::repositories::{OpenedRepository, repository_failure};
use agent_core::cluster::ClusterRecord;
use pg_formats::TimelineId;
use repository::{
    IncarnationKey, LatestRecord, Repository, RepositoryConfig, latest_record, predecessor_at, predecessors,
};
use std::path::Path;
use std::time::Duration;
use toml::Value;

/// The name, in messages, of a repository that was given by its location.
pub(super) const UNNAMED: &str = "source";
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The archive of the source cluster.
pub(super) struct Source {
    pub opened: OpenedRepository,
    /// The repository's entry for `node.toml`, with the location and key that the operator has given.
    pub entry: Value,
    pub latest: LatestRecord,
    /// The ID of the cluster that owns the archive.
    pub owner: Option<String>,
    /// The timeline and number of the last archived segment.
    pub last_segment: Option<(TimelineId, u64)>,
    /// The highest timeline that is archived or reserved.
    pub highest_timeline: TimelineId,
}

impl Source {
    /// Opens the repository for reading only.
    pub(super) async fn open(args: &InitArgs, location: &str) -> Result<Source, Failure> {
        let entry = repository_entry(location, args.options.node.repository_key_file.as_deref())?;
        let config: RepositoryConfig = entry
            .clone()
            .try_into()
            .map_err(|error| local_node::unparsable(Path::new(location), &error))?;
        config
            .check()
            .map_err(|error| Failure::usage(error.to_string()))?;
        let repository = Repository::open(&config).await.map_err(repository_failure)?;
        let incarnation_key = choose_incarnation(&repository, args).await?;
        if let Err(error @ repository::Error::KeyRejected { .. }) =
            repository.check_key(&incarnation_key).await
        {
            return Err(setup_error(
                error.to_string(),
                "Specify the current key with --repository-key-file.",
            ));
        }
        let opened = OpenedRepository {
            repository,
            incarnation_key,
            config,
        };
        Source::read(opened, entry).await.map_err(repository_failure)
    }

    async fn read(opened: OpenedRepository, entry: Value) -> Result<Source, repository::Error> {
        let (repository, incarnation) = (&opened.repository, &opened.incarnation_key);
        let mut latest = latest_record(repository, incarnation).await?;
        // Merge the records of the incarnations that have succeeded this one.
        for other in repository.all_incarnations().await? {
            if let Some(record) = &mut latest.record
                && predecessors(repository, &other).await?.contains(incarnation)
            {
                let newer = latest_record(repository, &other).await?.record;
                merge_successor(record, newer.unwrap_or_default());
            }
        }
        let archived = repository::inventory(repository, incarnation).await?;
        let reserved = latest.record.iter().map(|record| &record.timeline);
        let timelines = archived
            .histories
            .keys()
            .chain(archived.segments.keys())
            .chain(reserved);
        Ok(Source {
            highest_timeline: timelines.max().copied().unwrap_or_default(),
            last_segment: archived.written_ms.keys().max().copied(),
            owner: repository::owner(repository, incarnation)
                .await?
                .map(|(_, owner)| owner.cluster_id),
            opened,
            entry,
            latest,
        })
    }

    pub(super) fn record(&self) -> Option<&ClusterRecord> {
        self.latest.record.as_ref()
    }

    /// Fails for a timeline above those that the cluster has reserved. A manually promoted standby archives one, which
    /// lacks the primary's later commits. A standby cluster has reserved none.
    pub(super) fn check_was_reserved(&self, timeline: TimelineId) -> Result<(), Failure> {
        match self.record().map(|record| record.timeline) {
            Some(reserved) if reserved != TimelineId::default() && reserved < timeline => Err(setup_error(
                format!(
                    "the archive ends on timeline {timeline}, but the cluster's last recorded timeline is {reserved}"
                ),
                "A server may have been promoted manually. Choose one with --timeline.",
            )),
            _ => Ok(()),
        }
    }

    /// Fails if an agent or a server accepts connections at the address of a former member.
    pub(super) async fn check_no_node_responds(&self) -> Result<(), Failure> {
        let mut probes = tokio::task::JoinSet::new();
        for member in self.record().iter().flat_map(|record| &record.members) {
            for address in [member.peer.clone(), member.postgres.clone()] {
                let name = member.name.clone();
                probes.spawn(async move {
                    let connected =
                        tokio::time::timeout(PROBE_TIMEOUT, tokio::net::TcpStream::connect(&address)).await;
                    matches!(connected, Ok(Ok(_)))
                        .then(|| format!("node \"{name}\" accepts connections at {address}"))
                });
            }
        }
        match probes.join_all().await.into_iter().flatten().min() {
            Some(evidence) => Err(still_running(
                &evidence,
                " If other programs use the old addresses, use --ignore-old-addresses.",
            )),
            None => Ok(()),
        }
    }

    /// Fails if WAL was archived, or the archive was taken over, since it was opened.
    pub(super) async fn check_archive_is_unchanged(&self) -> Result<(), Failure> {
        let (repository, incarnation) = (&self.opened.repository, &self.opened.incarnation_key);
        let archived = repository::inventory(repository, incarnation)
            .await
            .map_err(repository_failure)?;
        let owner = repository::owner(repository, incarnation)
            .await
            .map_err(repository_failure)?;
        let has_new_wal = archived.written_ms.keys().max().copied() != self.last_segment;
        let has_new_owner = owner.map(|(_, owner)| owner.cluster_id) != self.owner;
        if has_new_wal || has_new_owner {
            return Err(still_running(
                "it has written to the repository during the restore",
                "",
            ));
        }
        Ok(())
    }
}

/// After a major upgrade, later revocations and the current members are in the new version's record.
fn merge_successor(record: &mut ClusterRecord, newer: ClusterRecord) {
    record.state.credentials.merge(&newer.state.credentials);
    if record.secret != newer.secret {
        record.secret = None;
    }
    record.members.extend(newer.members);
}

fn still_running(evidence: &str, further_hint: &str) -> Failure {
    Failure::Refused {
        id: "source-is-running".to_owned(),
        message: format!("cannot replace a cluster that may still be running: {evidence}"),
        hint: format!(
            "For a copy, use --clone. If a node has survived, \"pgctl recover\" there loses less data. Otherwise stop \
             all old nodes permanently.{further_hint}"
        ),
    }
}

/// Converts `--from-repository`, which is a location or a file with `[[archive.repositories]]`, into one entry.
fn repository_entry(location: &str, key_file: Option<&Path>) -> Result<Value, Failure> {
    let mut entries = Vec::new();
    let is_file = Path::new(location).is_file();
    if is_file {
        let file = local_node::read(Path::new(location))?;
        entries.extend(
            file.get("archive.repositories")
                .and_then(|list| list.get(0))
                .cloned(),
        );
    } else {
        entries.push(toml::toml! { name = UNNAMED }.into());
    }
    repositories::apply(&mut entries, (!is_file).then_some(location), key_file)?;
    entries
        .pop()
        .ok_or_else(|| Failure::usage(format!("file \"{location}\" has no [[archive.repositories]]")))
}

/// Returns the only incarnation that matches the options and had not been replaced by a major upgrade at the target time.
async fn choose_incarnation(repository: &Repository, args: &InitArgs) -> Result<IncarnationKey, Failure> {
    let all = repository.all_incarnations().await.map_err(repository_failure)?;
    let mut candidates = matching_options(&all, args);
    let target_us = args.rebuild.target.time()?;
    // An incarnation that was created after the target cannot contain it.
    if candidates.len() > 1
        && let Some(target_us) = target_us
    {
        candidates.retain(|it| creation_second(it) <= Some(target_us / 1_000_000));
    }
    // Of each chain of major upgrades, keep only the newest version.
    for candidate in candidates.clone() {
        let replaced = predecessors(repository, &candidate)
            .await
            .map_err(repository_failure)?;
        candidates.retain(|it| !replaced.contains(it));
    }
    let [only] = candidates.as_slice() else {
        return Err(no_unique_match(candidates.len(), &all));
    };
    // Go back to an earlier version if that one served the clients at the target time.
    if args.rebuild.incarnation.is_none()
        && let Some(target_us) = target_us
    {
        let predecessor = predecessor_at(repository, only, target_us / 1_000).await;
        if let Some(predecessor) = predecessor.map_err(repository_failure)? {
            return Ok(predecessor);
        }
    }
    Ok(only.clone())
}

/// Applies `--from-cluster` and `--incarnation`. Except for a clone, the former defaults to `--cluster-name` if the
/// repository has such a cluster.
fn matching_options(all: &[IncarnationKey], args: &InitArgs) -> Vec<IncarnationKey> {
    let rebuild = &args.rebuild;
    let is_archived = |name: &str| all.iter().any(|it| it.cluster() == name);
    let default_cluster = args
        .cluster_name
        .as_deref()
        .filter(|name| !rebuild.clone && is_archived(name));
    let cluster = rebuild.from_cluster.as_deref().or(default_cluster);
    let incarnation = rebuild.incarnation.as_deref();
    all.iter()
        .filter(|it| cluster.is_none_or(|name| it.cluster() == name))
        .filter(|it| incarnation.is_none_or(|id| it.incarnation() == id))
        .cloned()
        .collect()
}

/// The upper half of a system identifier is the second in which it was created.
fn creation_second(key: &IncarnationKey) -> Option<i64> {
    let system_id: u64 = key.incarnation().parse().ok()?;
    Some((system_id >> 32).cast_signed())
}

fn no_unique_match(matches: usize, all: &[IncarnationKey]) -> Failure {
    let listed: Vec<String> = all.iter().map(IncarnationKey::to_string).collect();
    setup_error(
        format!(
            "{matches} archives match the options; the repository has these (CLUSTER/INCARNATION): {}",
            crate::output::text_or_dash(&listed.join(", "))
        ),
        "Choose one with --from-cluster and --incarnation.",
    )
}

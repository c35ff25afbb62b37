//! Chooses the source from which a node without data gets its copy. In order of increasing load on the primary: a
//! backup from a repository with archived WAL, another standby, or the primary.
//!
//! `holder` is the lease holder: the node that may be primary in the current epoch, a numbered period. `view.holder` is
//! its latest status report.

use super::{Decision, NodeAction, NodeView, RestorableBackup};
use agent_core::catalog::check;
use agent_core::cluster::{SourceSite, SyncRule};
use agent_core::ids::NodeId;
use agent_core::view::{NodeReport, Server, Upstream};
use pg_formats::Lsn;
use units::Size;

/// The rule of the decision that waits until the repositories have been searched for a backup.
pub const FIND_BACKUP_RULE: &str = "look-for-a-backup";
/// This many bytes of WAL may always be replayed after a restore, however small the backup. Their cost is below the
/// fixed cost of a copy.
const MIN_REPLAY_BUDGET: u64 = 256 << 20;

/// A source of a copy other than the last resort, the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopySource {
    Repository,
    Standby,
}

/// The reason why no backup is restored.
#[derive(Debug, thiserror::Error)]
enum NoBackup {
    #[error("the last restore from a backup failed")]
    LastRestoreFailed,
    #[error("a node differs from the primary, so no backup is trusted")]
    NodeDiffers,
    #[error("a synchronous rule identifies this node only by name")]
    CountsByName,
    #[error("no backup is available")]
    NotFound,
    #[error("no backup can be chosen without the primary's WAL position")]
    PrimaryPositionUnknown,
    #[error("backup \"{id}\" may differ from the primary in whether it has data checksums")]
    ChecksumsDiffer { id: String },
    #[error("backup \"{id}\" is not in the primary's timeline history")]
    NotInHistory { id: String },
    #[error("backup \"{id}\" needs {} of WAL replay, more than the size of a copy", Size(*.replay_bytes))]
    TooMuchReplay { id: String, replay_bytes: u64 },
}

/// The reason why no standby is copied.
#[derive(Debug, Clone, Copy, thiserror::Error)]
enum NoStandby {
    #[error("the last copy from a standby failed")]
    LastCopyFailed,
    #[error("a standby may lack commits that this node has confirmed")]
    CountsByName,
    #[error("no eligible standby is streaming")]
    NoneStreaming,
    #[error("the address of the standby is unknown")]
    AddressUnknown,
}

/// The sources that a node would try if it had no data, in that order. Each server comes with its description.
#[derive(Debug, Clone, PartialEq)]
pub struct CopySources {
    pub backup: Option<RestorableBackup>,
    pub standby: Option<(String, Upstream)>,
    /// The primary or, in a standby cluster, the server that this node follows.
    pub upstream: (String, Upstream),
    /// The other servers of a source cluster, which a standby leader tries in turn.
    pub other_upstreams: Vec<(String, Upstream)>,
}

/// Returns the sources of a new copy, or `None` if there is no server to follow.
#[must_use]
pub fn copy_sources(view: &NodeView<'_>) -> Option<CopySources> {
    if let Some(following) = &view.state.following {
        return standby_cluster_sources(view, &following.site);
    }
    let holder = view.state.holder?;
    let standby = from_standby(view, holder).ok();
    Some(CopySources {
        backup: from_repository(view).ok().flatten().cloned(),
        standby: standby.and_then(|node| describe_member(view, "standby", node)),
        upstream: describe_member(view, "primary", holder)?,
        other_upstreams: Vec::new(),
    })
}

/// In a standby cluster, the standby leader copies a server of the source cluster `site`, and the other nodes copy the
/// standby leader.
fn standby_cluster_sources(view: &NodeView<'_>, site: &SourceSite) -> Option<CopySources> {
    let leader = view.state.creator?;
    if leader != view.me {
        return Some(CopySources {
            backup: None,
            standby: None,
            upstream: describe_member(view, "standby leader", leader)?,
            other_upstreams: Vec::new(),
        });
    }
    let first = super::site::choose_source_server(view, site);
    let all = site.servers.iter().map(|(host, port)| Upstream {
        host: host.clone(),
        port: *port,
        ..first.clone()
    });
    let other_upstreams = all
        .filter(|server| *server != first)
        .map(describe_source_server)
        .collect();
    Some(CopySources {
        backup: None,
        standby: None,
        upstream: describe_source_server(first),
        other_upstreams,
    })
}

fn describe_member(view: &NodeView<'_>, role: &str, node: NodeId) -> Option<(String, Upstream)> {
    let description = format!("{role} \"{}\"", view.state.name_of(node));
    Some((description, view.upstream(node)?))
}

fn describe_source_server(server: Upstream) -> (String, Upstream) {
    let description = format!("server {}:{} of the source cluster", server.host, server.port);
    (description, server)
}

/// Decides for a node that has no data directory.
pub(super) fn decide(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    // After a failed copy, back off until the time `at`.
    if let Err(at) = view.may_copy() {
        return Decision::idle("copy-failed").recheck_at(at, "try to copy again");
    }
    let epoch = view.state.epoch;
    // Every source requires a running primary. `upstream` returns the parameters for connecting to a node.
    let Some(primary) = view.upstream(holder).filter(|_| holder_serves(view)) else {
        return wait_for_source(view, holder);
    };
    // First choice: restore a backup. If that is impossible, keep the reason for the message of the other choices.
    let backup = match from_repository(view) {
        Ok(Some(backup)) => {
            let detail = format!(
                "restoring the data directory from backup \"{}\" ({}), with archived WAL from {}",
                backup.id,
                Size(backup.bytes),
                backup.start
            );
            let backup = backup.id.clone();
            return Decision::execute("restore-a-backup", NodeAction::Restore { backup, epoch })
                .with_reason(check::COPY_SPARES_THE_PRIMARY.passed(detail));
        }
        Ok(None) => return Decision::idle(FIND_BACKUP_RULE),
        Err(why) => why,
    };
    // Second choice: copy a standby. The primary is the last resort.
    match from_standby(view, holder) {
        Ok(standby) => {
            let name = view.state.name_of(standby);
            match view.upstream(standby) {
                Some(from) => Decision::execute("copy-from-standby", NodeAction::Copy { from, epoch })
                    .with_reason(check::COPY_SPARES_THE_PRIMARY.passed(format!(
                        "copying the data directory from standby \"{name}\": {backup}"
                    ))),
                None => from_primary(view, holder, primary, &backup, NoStandby::AddressUnknown),
            }
        }
        Err(why) => from_primary(view, holder, primary, &backup, why),
    }
}

/// Copies from the primary as the last resort. `no_backup` and `no_standby` explain why the other sources are unusable.
fn from_primary(
    view: &NodeView<'_>,
    holder: NodeId,
    from: Upstream,
    no_backup: &NoBackup,
    no_standby: NoStandby,
) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    Decision::execute("copy-from-primary", NodeAction::Copy { from, epoch }).with_reason(
        check::COPY_SPARES_THE_PRIMARY.waiting(
            format!(
                "copying the data directory from primary \"{}\": {no_backup}, and {no_standby}",
                view.state.name_of(holder)
            ),
            "No action is needed. To keep future copies off the primary, create a backup with \"pgctl \
         backup create\".",
        ),
    )
}

/// Returns the backup to restore; `Ok(None)` until the repositories have been searched. The error explains why none is
/// usable.
fn from_repository<'a>(view: &'a NodeView<'_>) -> Result<Option<&'a RestorableBackup>, NoBackup> {
    if view.memory.failed_copy_sources.contains(&CopySource::Repository) {
        return Err(NoBackup::LastRestoreFailed);
    }
    // The marks on its backups may not have reached every repository yet.
    if view.state.differing_nodes().next().is_some() {
        return Err(NoBackup::NodeDiffers);
    }
    if counts_by_name(view) {
        return Err(NoBackup::CountsByName);
    }
    let Some(search_result) = &view.backup else {
        return Ok(None);
    };
    let backup = search_result.as_ref().ok_or(NoBackup::NotFound)?;
    let primary = view
        .holder
        .as_ref()
        .and_then(|report| report.pg.as_ref())
        .and_then(|pg| match &pg.server {
            Server::Primary(primary) => Some(primary),
            _ => None,
        })
        .ok_or(NoBackup::PrimaryPositionUnknown)?;
    // The backup must be on the primary's timeline, or have ended on an ancestor before the history left that.
    let in_history = backup.timeline == primary.position.timeline
        || primary
            .history
            .end_of(backup.timeline)
            .is_some_and(|end| backup.stop <= end);
    if !in_history {
        return Err(NoBackup::NotInHistory {
            id: backup.id.clone(),
        });
    }
    if backup.checksums != view.holder.as_deref().and_then(has_checksums) {
        return Err(NoBackup::ChecksumsDiffer {
            id: backup.id.clone(),
        });
    }
    // Restoring is not worthwhile if the WAL to replay is larger than the backup.
    let replay = primary.position.lsn.bytes_since(backup.start);
    if replay > backup.bytes.max(MIN_REPLAY_BUDGET) {
        return Err(NoBackup::TooMuchReplay {
            id: backup.id.clone(),
            replay_bytes: replay,
        });
    }
    Ok(Some(backup))
}

/// Returns whether a failover would expect the commits of this node's former data directory in its new one. Only a copy
/// of the primary is sure to have them.
fn counts_by_name(view: &NodeView<'_>) -> bool {
    let names_this_node = |rule: &SyncRule| rule.primary == view.me || rule.members.contains(&view.me);
    let mut rules = view.state.sync.iter();
    rules.any(|rule| !rule.has_data_ids() && names_this_node(rule))
}

fn has_checksums(report: &NodeReport) -> Option<bool> {
    Some(report.pg.as_ref()?.control?.checksums)
}

/// Returns the most advanced standby that streams in this epoch.
fn from_standby(view: &NodeView<'_>, holder: NodeId) -> Result<NodeId, NoStandby> {
    if view.memory.failed_copy_sources.contains(&CopySource::Standby) {
        return Err(NoStandby::LastCopyFailed);
    }
    if counts_by_name(view) {
        return Err(NoStandby::CountsByName);
    }
    let eligible = view.peers.iter().filter_map(|report| {
        let position = streaming_position(view, report).filter(|_| may_be_copied(view, holder, report))?;
        Some((position, report.node))
    });
    eligible
        .max_by_key(|(position, node)| (*position, std::cmp::Reverse(*node)))
        .map(|(_, node)| node)
        .ok_or(NoStandby::NoneStreaming)
}

/// Returns whether the node of `report` is another standby that is in service, and whose data can be trusted.
fn may_be_copied(view: &NodeView<'_>, holder: NodeId, report: &NodeReport) -> bool {
    let (state, node) = (&view.state, report.node);
    if node == holder || node == view.me {
        return false;
    }
    let is_out_of_service = state.maintenance.contains(&node) || state.fenced.contains_key(&node);
    let differs_from_primary = has_checksums(report) != view.holder.as_deref().and_then(has_checksums)
        || state.differing_nodes().any(|differing| differing == node);
    let archive = view.holder.as_ref().and_then(|primary| primary.archive.as_ref());
    let is_damaged = archive.is_some_and(|archive| archive.damaged_nodes.contains_key(&state.name_of(node)));
    !is_out_of_service && !differs_from_primary && !is_damaged
}

/// Returns a standby's end of WAL if it is healthy and streams in the current epoch.
pub(super) fn streaming_position(view: &NodeView<'_>, report: &NodeReport) -> Option<Lsn> {
    let pg = report.pg.as_ref()?;
    let Server::Standby(standby) = &pg.server else {
        return None;
    };
    let name = view
        .state
        .application_name(report.node, view.state.epoch, pg.data);
    // The standby's `application_name` includes the epoch, so it shows that the standby is configured for this one.
    let follows = standby
        .upstream
        .as_ref()
        .is_some_and(|upstream| upstream.application_name == name);
    let streaming = standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming);
    let is_healthy = pg
        .probes
        .is_fit_for_primary(view.state.settings.disk_reserve_bytes);
    let on_timeline = standby.position.timeline == view.state.timeline;
    (follows && streaming && is_healthy && on_timeline).then_some(standby.position.lsn)
}

/// Returns whether the lease holder's server is writable on the epoch's timeline, and so can be copied.
///
/// The copy normally waits for the epoch's first commit, which sets `state.promotion`. It cannot wait if that commit
/// itself needs a standby (`rule.k > 0`): in `strict` mode, no standby exists before the first copy.
pub(super) fn holder_serves(view: &NodeView<'_>) -> bool {
    let first_commit_needs_standby = view.state.sync_rule().is_some_and(|rule| rule.k > 0);
    let promoted = view
        .holder
        .as_ref()
        .and_then(|report| report.pg.as_ref())
        .is_some_and(|pg| match &pg.server {
            Server::Primary(primary) => primary.position.timeline >= view.state.timeline,
            _ => false,
        });
    promoted && (view.state.promotion.is_some() || first_commit_needs_standby)
}

pub(super) fn wait_for_source(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "wait-for-a-source",
        check::PRIMARY_SERVES.waiting(
            format!(
                "cannot copy the data directory: node \"{}\" is not running as primary yet",
                view.state.name_of(holder)
            ),
            "Wait for a primary. Run \"pgctl explain\" to see what blocks it.",
        ),
    )
}

//! Node decisions in a standby cluster: a read-only cluster that replicates from a source cluster. One node, the
//! standby leader, streams from the source, the other nodes stream from it, and no node is promoted.
//!
//! `state.following` is set in a standby cluster, and its `site` describes the source cluster. `state.creator` is the
//! standby leader, and `state.holder` is this cluster's own primary until it has stopped.
//!
//! The labels of decisions and checks are part of the public API. In them, `other-site` means the source cluster,
//! `line` means timeline history and `came-off` means succeeded.

use super::not_streaming::{self, Remedy, SOURCE_NEEDS_PRIMARY};
use super::{Conf, Decision, NodeAction, NodeView};
use crate::Poll;
use agent_core::catalog::check;
use agent_core::cluster::{Command, SitePhase, SourceSite};
use agent_core::ids::NodeId;
use agent_core::streaming_diagnosis::{UpstreamAnswer, waits_for_wal};
use agent_core::time::WallTime;
use agent_core::view::{Server, ServerPhase, StandbyView, Upstream};
use pg_formats::Lsn;
use std::time::Duration;

/// How long to wait for one server of the source cluster before trying the next.
const SOURCE_SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a server must stay diverged before it is rewound. The source cluster may change its primary again
/// meanwhile.
const REWIND_DELAY: Duration = Duration::from_secs(10);
/// How long a streaming problem must last before the server is restarted or reinitialized.
const REMEDY_DELAY: Duration = Duration::from_secs(60);

/// Returns this node's decision in a standby cluster; `None` if the ordinary rules apply.
pub(super) fn decide(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let following = view.state.following.as_ref()?;
    // The cluster is still becoming a standby cluster. Its primary has stopped (`tenure`), and waits.
    if following.phase == SitePhase::Stopping {
        let reason = check::NO_OTHER_SITE_IS_FOLLOWED.waiting(
            "the cluster is stopped to become a standby cluster",
            "The servers restart as standbys after a majority of the voters confirms the stop.",
        );
        return (view.state.holder == Some(view.me)).then(|| Decision::wait("site-stopping", reason));
    }
    let Some(leader) = view.state.creator else {
        let reason = check::NO_OTHER_SITE_IS_FOLLOWED.blocked(
            format!("this cluster is a standby cluster of {}", following.site),
            "Start the agents on the data nodes, so that one can be chosen to stream from the source \
             cluster.",
        );
        return Some(Decision::wait("no-leader-of-the-site", reason));
    };
    let is_promoting = following.phase == SitePhase::TakingOver;
    // The leader streams from the source cluster, until this cluster is being promoted. The other nodes stream from the
    // leader.
    let source_upstream = choose_source_server(view, &following.site);
    let conf = match (leader == view.me, is_promoting) {
        (true, true) => Some(view.without_upstream()),
        (true, false) => {
            let missed_wal_end = missed_wal_end(view, &source_upstream);
            Some(Conf {
                upstream: Some(source_upstream.clone()),
                // A standby of the source cluster may have no usable copy of the slot.
                slot: following.site.slot.clone().filter(|_| missed_wal_end.is_none()),
                missed_wal_end,
                ..view.without_upstream()
            })
        }
        (false, _) => view.standby_conf(leader),
    };
    let Some(conf) = conf else {
        let reason = check::HOLDER_ADDRESS_KNOWN.waiting(
            format!(
                "the PostgreSQL address of node \"{}\" is unknown",
                view.state.name_of(leader)
            ),
            "Wait for the agent on that node to announce its \"postgres.advertise\" address.",
        );
        return Some(Decision::wait("holder-has-no-address", reason));
    };
    // A stream from another standby cluster ends at `missed_wal_end`, so it must not look like healthy replication.
    let fetches_wal = |conf: &Conf| conf.missed_wal_end.is_some();
    let is_fetching = fetches_wal(&conf) || view.conf.as_ref().is_some_and(fetches_wal);
    let decision = decide_for_server(view, leader, &following.site, &source_upstream, conf);
    if is_fetching && decision.reasons.is_empty() {
        return Some(decision.with_reason(check::STANDBY_STREAMS.waiting(
            "the source is a standby cluster too, so its WAL is fetched only at intervals",
            SOURCE_NEEDS_PRIMARY,
        )));
    }
    Some(decision)
}

/// Chooses the action from the server's state. `conf` is the configuration that it should have, and `source_upstream`
/// is a server of the source cluster, against which any node may be rewound.
fn decide_for_server(
    view: &NodeView<'_>,
    leader: NodeId,
    site: &SourceSite,
    source_upstream: &Upstream,
    conf: Conf,
) -> Decision<NodeAction> {
    // An operator has requested a reinitialization, and it can begin.
    if view.can_reinitialize() {
        return set_data_aside(source_upstream, super::REINIT_REQUESTED.to_owned());
    }
    let diagnosis = view.pg.not_streaming.as_ref();
    match &view.pg.server {
        Server::NoData => copy_data_directory(view, leader, site, source_upstream),
        Server::Down => start_or_repair(view, source_upstream, conf),
        Server::Standby(_) if view.conf.as_ref() != Some(&conf) => Decision::execute(
            "follow-the-other-site",
            NodeAction::Configure { conf, lineage: None },
        ),
        Server::Standby(_) if has_stranded_slots(view) => {
            Decision::execute("restart-to-drop-slots", NodeAction::Stop)
        }
        // Settings that are lower than on the primary pause replay, also of local WAL, until the server restarts.
        Server::Standby(_) | Server::Starting { .. }
            if let Some(remedy) = diagnosis.and_then(not_streaming::insufficient_settings) =>
        {
            Decision::execute("start-with-the-primarys-settings", NodeAction::Stop)
                .with_reason(remedy.reason())
        }
        Server::Standby(standby) => decide_for_running_standby(view, leader, source_upstream, standby),
        // The server was promoted manually. Its writes are detected later, by comparison with the source cluster.
        Server::Primary(_) => Decision::execute("writable-without-the-epoch", NodeAction::Stop),
        Server::Starting { .. } => decide_for_starting_server(view, source_upstream, &conf),
        Server::Unresponsive { why } => Decision::wait(
            "server-unresponsive",
            check::SERVER_ANSWERS.waiting(
                why.clone(),
                "Wait for PostgreSQL to respond. If this persists, check the server log.",
            ),
        ),
        Server::Unusable { .. } | Server::Busy { .. } => {
            Decision::idle("server-not-free").polling(Poll::Fast)
        }
    }
}

/// Returns whether the other cluster has taken over, and this standby still has copies of the former primary's slots.
/// SQL cannot drop a synchronized one, so they are removed at a start.
fn has_stranded_slots(view: &NodeView<'_>) -> bool {
    view.memory.removed_slots_of != Some(view.state.epoch)
        && view
            .state
            .stranded_slots(&view.pg)
            .any(|name| view.pg.consumer_slots.contains_key(name))
}

/// Decides for a server that is still starting. Until it is consistent, it can change its upstream only by a restart.
fn decide_for_starting_server(
    view: &NodeView<'_>,
    source_upstream: &Upstream,
    wanted: &Conf,
) -> Decision<NodeAction> {
    let Some(diagnosis) = &view.pg.not_streaming else {
        return Decision::idle("server-starting").polling(Poll::Fast);
    };
    let reason = check::SERVER_HAS_REPLAYED.waiting(
        "recovery has not reached a consistent state",
        "Wait for replay to finish. It may need WAL from the primary of the source cluster.",
    );
    let is_outdated = view
        .conf
        .as_ref()
        .is_some_and(|conf| conf.upstream != wanted.upstream);
    // Restart only to switch to another upstream, and only once a test connection to the current one has a result
    // (`answer`).
    // A server that is replaying while it serves reads is left alone, and reconfigured afterward.
    let serves_reads = view.pg.server.phase() == Some(ServerPhase::Replaying);
    if is_outdated && !serves_reads && wanted.upstream.is_some() && diagnosis.answer.is_some() {
        return Decision::execute("restart-to-stream", NodeAction::Stop).with_reason(reason);
    }
    let stalled_for = Duration::from_millis(diagnosis.replays.map_or(0, |replay| replay.stalled_ms));
    let is_stuck = view.pg.server.phase() == Some(ServerPhase::WaitingForWal) && stalled_for > REMEDY_DELAY;
    let upstream_name = wanted
        .upstream
        .as_ref()
        .map(|it| format!("{}:{}", it.host, it.port));
    match upstream_name.and_then(|name| not_streaming::remedy_for_upstream(view, &name, None)) {
        Some(Remedy::Reinitialize(lost_wal)) if is_stuck => {
            set_data_aside(source_upstream, lost_wal.found.clone()).with_reason(lost_wal)
        }
        _ => Decision::wait("server-replays", reason),
    }
}

/// Chooses the server of the source cluster to connect to.
pub(super) fn choose_source_server(view: &NodeView<'_>, site: &SourceSite) -> Upstream {
    let index = source_server_index(view, site);
    let (host, port) = site.servers.get(index).cloned().unwrap_or_default();
    Upstream {
        host,
        port,
        application_name: view.state.name.clone(),
        // The server is outside this cluster, so it has no certificate from this cluster's CA.
        certified: false,
        outside: true,
    }
}

/// Returns the end of WAL of `source`, if that server's cluster has become a standby cluster and this standby lacks
/// some of that WAL.
///
/// The stream can break before the source's primary has sent its shutdown checkpoint. No primary is left to send the
/// rest, so a standby must. That stream ends at the returned position: the source cluster now follows this one, and a
/// stream from it prevents a promotion.
fn missed_wal_end(view: &NodeView<'_>, source: &Upstream) -> Option<Lsn> {
    let (Server::Standby(standby), Some(conf)) = (&view.pg.server, &view.conf) else {
        return None;
    };
    // The diagnosis and the configuration apply only to the server that they were made for.
    let is_source = |upstream: &Upstream| upstream.host == source.host && upstream.port == source.port;
    if !standby.upstream.as_ref().is_some_and(is_source) || !conf.upstream.as_ref().is_some_and(is_source) {
        return None;
    }
    let end = match &view.pg.not_streaming {
        Some(diagnosis) if diagnosis.answer.is_some() => {
            let can_stream = diagnosis.answer == Some(UpstreamAnswer::Streams);
            diagnosis.demoted_source_end.filter(|_| can_stream)
        }
        // A standby that streams is not diagnosed.
        _ => conf.missed_wal_end,
    };
    end.filter(|end| standby.position.lsn < *end)
}

/// Keeps the current server while it streams or has missed WAL to send, and otherwise tries each in turn.
fn source_server_index(view: &NodeView<'_>, site: &SourceSite) -> usize {
    // The time between two copies varies, so counting it could skip the primary in every round.
    if view.pg.server == Server::NoData && view.memory.job_failed_at.is_some() {
        return usize::try_from(view.memory.jobs_failed).unwrap_or(0) % site.servers.len().max(1);
    }
    let waited = view.without_stream_for();
    if let Some(current) = view.conf.as_ref().and_then(|conf| conf.upstream.as_ref())
        && (waited < SOURCE_SERVER_TIMEOUT || missed_wal_end(view, current).is_some())
        && let Some(index) = site
            .servers
            .iter()
            .position(|(host, port)| *host == current.host && *port == current.port)
    {
        return index;
    }
    // Move on by one server for each elapsed timeout and each failed job.
    let attempts = waited.as_secs() / SOURCE_SERVER_TIMEOUT.as_secs() + u64::from(view.memory.jobs_failed);
    usize::try_from(attempts).unwrap_or(0) % site.servers.len().max(1)
}

/// Copies a data directory: the standby leader copies from the source cluster, and the other nodes from the leader.
fn copy_data_directory(
    view: &NodeView<'_>,
    leader: NodeId,
    site: &SourceSite,
    source_upstream: &Upstream,
) -> Decision<NodeAction> {
    // Only the source's primary can be copied, and it can be any of the servers.
    let servers = if leader == view.me { site.servers.len() } else { 1 };
    if let Err(at) = view.may_copy_from_one_of(u32::try_from(servers).unwrap_or(u32::MAX)) {
        return view.wait_after_failed_job().recheck_at(at, "try to copy again");
    }
    let epoch = view.state.epoch;
    if leader == view.me {
        let from = source_upstream.clone();
        return Decision::execute("copy-from-the-other-site", NodeAction::Copy { from, epoch });
    }
    let leader_report = view.peers.iter().find(|report| report.node == leader);
    let leader_is_running = leader_report
        .and_then(|report| report.pg.as_ref())
        .is_some_and(|pg| matches!(pg.server, Server::Standby(_)));
    match view.upstream(leader).filter(|_| leader_is_running) {
        Some(from) => Decision::execute("copy-from-standby", NodeAction::Copy { from, epoch }),
        None => Decision::wait(
            "wait-for-a-source",
            check::PRIMARY_SERVES.waiting(
                format!(
                    "node \"{}\" has not copied the source cluster yet",
                    view.state.name_of(leader)
                ),
                "Wait for the copy to finish. Run \"pgctl explain\" to see its state.",
            ),
        ),
    }
}

/// Returns the decision that moves the data directory out of the way, so that a new copy can be made.
fn set_data_aside(source_upstream: &Upstream, why: String) -> Decision<NodeAction> {
    let source = source_upstream.clone();
    Decision::execute("set-data-aside", NodeAction::SetDataAside { why, source })
}

/// Decides for a stopped server: replaces its data after a failed or incomplete rewind, rewinds it if it has diverged,
/// and otherwise starts it.
fn start_or_repair(view: &NodeView<'_>, source_upstream: &Upstream, conf: Conf) -> Decision<NodeAction> {
    if let Err(at) = view.may_retry() {
        return view.wait_after_failed_job().recheck_at(at, "try again");
    }
    if view.wal_reset().is_some() {
        return set_data_aside(source_upstream, super::failed_start::WAL_RESET.to_owned());
    }
    let epoch = view.state.epoch;
    if view.memory.rewind_incomplete || view.memory.rewind_failed == Some(epoch) {
        let error = view
            .pg
            .last_error
            .clone()
            .unwrap_or_else(|| "see the agent's log".to_owned());
        return set_data_aside(
            source_upstream,
            format!("could not rewind the data directory to the source cluster: {error}"),
        );
    }
    if view.memory.diverged == Some(epoch) {
        let from = source_upstream.clone();
        return Decision::execute("rewind", NodeAction::Rewind { from, epoch });
    }
    Decision::execute("start-and-follow", NodeAction::Start { conf })
}

/// Decides for a running standby whose configuration is current. If it does not stream, chooses the remedy.
fn decide_for_running_standby(
    view: &NodeView<'_>,
    leader: NodeId,
    source_upstream: &Upstream,
    standby: &StandbyView,
) -> Decision<NodeAction> {
    let is_leader = leader == view.me;
    // The leader records the system identifier if the cluster has none yet. The caller sets the command's time.
    if is_leader
        && view.state.system_id.is_none()
        && let Some(system_id) = view.pg.system_id()
    {
        let command = Command::AdoptSystem {
            node: view.me,
            system_id,
            at: WallTime(0),
        };
        return Decision::execute("tell-the-system-id", NodeAction::Propose(command));
    }
    let is_streaming = standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming);
    if is_streaming || standby.upstream.is_none() {
        return Decision::idle("streaming");
    }

    if !is_leader && should_wait_for_leader(view, leader, standby) {
        let reason = check::STANDBY_STREAMS.waiting(
            format!(
                "standby leader \"{}\" has not reached this standby's timeline {}",
                view.state.name_of(leader),
                standby.position.timeline
            ),
            "Wait for the standby leader to catch up with the source cluster, or to be rewound.",
        );
        return Decision::wait("not-streaming", reason);
    }
    let upstream_name = match is_leader {
        true => format!("{}:{}", source_upstream.host, source_upstream.port),
        false => view.state.name_of(leader),
    };
    restore_streaming(view, standby, source_upstream, &upstream_name)
}

/// Returns whether the leader lacks this standby's timeline because it may be the one that is behind or diverged.
fn should_wait_for_leader(view: &NodeView<'_>, leader: NodeId, standby: &StandbyView) -> bool {
    let answer = view.pg.not_streaming.as_ref().and_then(|it| it.answer.as_ref());
    if answer != Some(&UpstreamAnswer::Diverged { at: Lsn(0) }) {
        return false;
    }
    let report = view.peers.iter().find(|report| report.node == leader);
    let Some(Server::Standby(leader)) = report.and_then(|report| Some(&report.pg.as_ref()?.server)) else {
        return true;
    };
    // The source may have returned to an earlier timeline. A diverged leader streams too, but only for moments, and
    // is rewound before this delay ends.
    let is_streaming = leader.receiver.as_ref().is_some_and(|it| it.streaming);
    let follows_source = is_streaming && view.without_stream_for() > REMEDY_DELAY;
    leader.position.timeline <= standby.position.timeline && !follows_source
}

/// Decides for a standby that does not stream from `upstream_name`: rewinds it after a delay if it has diverged, and
/// otherwise chooses the remedy for the cause.
fn restore_streaming(
    view: &NodeView<'_>,
    standby: &StandbyView,
    source_upstream: &Upstream,
    upstream_name: &str,
) -> Decision<NodeAction> {
    let waited = view.without_stream_for();
    // `answer` is the result of the agent's test connection to the upstream.
    let diagnosis = view.pg.not_streaming.as_ref();
    let answer = diagnosis.and_then(|found| found.answer.as_ref());

    if let Some(UpstreamAnswer::Diverged { at }) = answer {
        // Neither cluster has a primary, so only an operator can choose the history that survives.
        if diagnosis.is_some_and(|found| found.demoted_source_end.is_some()) {
            let reason = check::STANDBY_STREAMS.blocked(
                format!(
                    "upstream \"{upstream_name}\" belongs to a standby cluster, and its timeline history has \
                     diverged from this cluster's"
                ),
                "Run \"pgctl site promote\" on the cluster whose commits you want to keep, with --force if it is \
                 behind the other. The other cluster is then rewound.",
            );
            return Decision::wait("not-streaming", reason);
        }
        let epoch = view.state.epoch;
        let reason = check::STANDBY_IS_ON_THE_LINE.waiting(format!(
                "this standby's WAL ends at {}, but upstream \"{upstream_name}\" forked off that timeline at {at}",
                standby.position
            ), format!(
                "The standby is rewound if this persists for {} s.",
                REWIND_DELAY.as_secs()
            ));
        let source = source_upstream.clone();
        return match waited > REWIND_DELAY {
            true => Decision::execute("stop-to-rewind", NodeAction::StopDiverged { epoch, source }),
            false => Decision::wait("not-streaming", reason),
        };
    }
    if is_stuck_on_later_timeline(view, standby) && waited > REWIND_DELAY && view.state.pause.is_none() {
        return Decision::execute("forget-later-timelines", NodeAction::ForgetLaterTimelines);
    }
    apply_remedy(view, source_upstream, upstream_name).polling(view.poll_for_stream())
}

/// Returns whether the standby could stream, but aims at a timeline that the source may have abandoned since. It then
/// streams no other.
fn is_stuck_on_later_timeline(view: &NodeView<'_>, standby: &StandbyView) -> bool {
    let Some(diagnosis) = &view.pg.not_streaming else {
        return false;
    };
    let could_stream = diagnosis.answer == Some(UpstreamAnswer::Streams)
        && waits_for_wal(diagnosis.replay_wait_event.as_deref())
        && !standby.replay_paused;
    let mut timelines = view.pg.timeline_marks.iter().flat_map(|marks| marks.keys());
    could_stream && timelines.any(|timeline| *timeline > standby.position.timeline)
}

/// Applies the remedy for the diagnosed cause once the problem has persisted, and waits until then.
fn apply_remedy(
    view: &NodeView<'_>,
    source_upstream: &Upstream,
    upstream_name: &str,
) -> Decision<NodeAction> {
    let waited = view.without_stream_for();
    // The upstream's version is unknown, so it is not compared.
    let upstream_version = None;
    match not_streaming::remedy_for_upstream(view, upstream_name, upstream_version) {
        Some(Remedy::Restart(reason)) if waited > REMEDY_DELAY => {
            Decision::execute("restart-to-stream", NodeAction::Stop).with_reason(reason)
        }
        Some(Remedy::Reinitialize(reason)) if waited > REMEDY_DELAY => {
            set_data_aside(source_upstream, reason.found.clone()).with_reason(reason)
        }
        Some(remedy) => Decision::wait("not-streaming", remedy.reason()),
        None => Decision::wait(
            "not-streaming",
            check::STANDBY_STREAMS.waiting(
                format!(
                    "not streaming from upstream \"{upstream_name}\" for {} s",
                    waited.as_secs()
                ),
                SOURCE_NEEDS_PRIMARY,
            ),
        ),
    }
}

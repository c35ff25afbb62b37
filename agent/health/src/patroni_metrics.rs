//! `/metrics?compat=patroni`: series with Patroni's names, so that existing dashboards and alerts keep working.

use super::checks::RequestContext;
use super::prometheus::{MetricsPage, count, from_bool};
use super::{HealthSnapshot, RequestTime};
use agent_core::view::Server;

/// Renders the series. Unknown values are omitted instead of being reported as 0.
pub(super) fn text(snapshot: &HealthSnapshot, now: RequestTime) -> String {
    let context = RequestContext { snapshot, now };
    let mut page = MetricsPage::new(&snapshot.state.name, &snapshot.name);
    let server_state = context.fresh_server().ok();
    let state = &snapshot.state;
    let holds_lease = context.lease_remaining().is_some_and(|left| !left.is_zero());
    let (primary, standby) = match server_state {
        Some(Server::Primary(view)) => (Some(view), None),
        Some(Server::Standby(view)) => (None, Some(view)),
        _ => (None, None),
    };
    let mut gauge = |name: &str, help: &str, value: Option<f64>| {
        if let Some(value) = value {
            page.gauge(name, help, value);
        }
    };
    let flag = |value: bool| Some(from_bool(value));
    gauge(
        "patroni_version",
        "The Patroni version whose API the agent follows, without periods.",
        Some(super::patroni_bodies::VERSION_NUMBER),
    );
    gauge(
        "patroni_postgres_running",
        "1 if PostgreSQL is responding.",
        flag(primary.is_some() || standby.is_some()),
    );
    gauge(
        "patroni_primary",
        "1 if this node holds the lease.",
        flag(holds_lease),
    );
    gauge(
        "patroni_xlog_location",
        "End of the primary's WAL; 0 on a standby.",
        Some(primary.map_or(0.0, |view| count(view.position.lsn.0))),
    );
    gauge(
        "patroni_standby_leader",
        "1 on the leader of a standby cluster.",
        flag(context.standby_leader().is_ok()),
    );
    gauge("patroni_replica", "1 on a standby.", flag(standby.is_some()));
    gauge(
        "patroni_sync_standby",
        "1 if this node is in the synchronous set.",
        flag(context.in_synchronous_set()),
    );
    gauge(
        "patroni_quorum_standby",
        "1 if this node is in the synchronous set.",
        flag(context.in_synchronous_set()),
    );
    gauge(
        "patroni_xlog_received_location",
        "End of the WAL that a standby has received; 0 on a primary.",
        Some(standby.map_or(0.0, |view| count(view.position.lsn.0))),
    );
    gauge(
        "patroni_xlog_replayed_location",
        "End of the WAL that a standby has replayed; 0 on a primary.",
        Some(standby.map_or(0.0, |view| count(view.replay.0))),
    );
    gauge(
        "patroni_xlog_paused",
        "1 if replay is paused.",
        flag(standby.is_some_and(|view| view.replay_paused)),
    );
    let streams = standby.map(|view| view.receiver.as_ref().is_some_and(|receiver| receiver.streaming));
    gauge(
        "patroni_postgres_streaming",
        "1 if the standby is streaming.",
        flag(streams == Some(true)),
    );
    gauge(
        "patroni_postgres_in_archive_recovery",
        "1 if the standby is not streaming.",
        flag(streams == Some(false)),
    );
    gauge(
        "patroni_postgres_server_version",
        "server_version_num.",
        snapshot
            .probe
            .as_ref()
            .map(|probe| f64::from(probe.pg.version_num)),
    );
    gauge(
        "patroni_cluster_unlocked",
        "1 if the cluster has no lease holder.",
        flag(state.holder.is_none()),
    );
    let timeline = primary
        .map(|view| view.position)
        .or(standby.map(|view| view.position));
    gauge(
        "patroni_postgres_timeline",
        "The current timeline.",
        timeline.map(|position| f64::from(position.timeline.0)),
    );
    gauge(
        "patroni_pending_restart",
        "1 if a setting is pending a restart.",
        snapshot
            .probe
            .as_ref()
            .map(|probe| from_bool(!probe.pg.pending_restart.is_empty())),
    );
    gauge(
        "patroni_is_paused",
        "1 while automatic failover is paused.",
        flag(state.pause.is_some()),
    );
    let seconds = |ms: u64| count(ms) / 1000.0;
    let unix_time_of_age = |age_ms: u64| seconds(snapshot.taken.0.saturating_sub(age_ms));
    let millis = |age: std::time::Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    gauge(
        "patroni_postmaster_start_time",
        "When the postmaster started, in seconds since 1970.",
        snapshot.server_started.map(|at| seconds(at.0)),
    );
    gauge(
        "patroni_xlog_replayed_timestamp",
        "Commit time of the last replayed transaction; 0 on a primary.",
        standby.map_or(Some(0.0), |view| view.replay_age_ms.map(unix_time_of_age)),
    );
    let leader = snapshot
        .raft_leader
        .and_then(|leader| snapshot.view.reports.get(&leader));
    gauge(
        "patroni_dcs_last_seen",
        "When the Raft leader last reported, in seconds since 1970.",
        leader.map(|(at, _)| unix_time_of_age(millis(now.mono.since(*at)))),
    );
    gauge(
        "patroni_failsafe_mode_is_active",
        "Always 0: there is no failsafe mode.",
        flag(false),
    );
    gauge(
        "patroni_postgres_state",
        "0 initdb, 4 creating replica, 5 running, 6 starting, 8 start failed, 12 stopped, 14 crashed.",
        server_state.map(|server| match server {
            Server::Busy { job } if job == "initdb" => 0.0,
            Server::Busy { .. } => 4.0,
            Server::Primary(_) | Server::Standby(_) => 5.0,
            Server::Starting { .. } => 6.0,
            Server::Unusable { .. } => 8.0,
            Server::NoData | Server::Down => 12.0,
            Server::Unresponsive { .. } => 14.0,
        }),
    );
    page.into_text()
}

//! `/metrics?compat=patroni`: series with Patroni's names, so that existing dashboards and alerts keep working.

use super::prometheus::{MetricsPage, count, from_bool};
use super::request_context::RequestContext;
use super::{HealthSnapshot, RequestTime};
use agent_core::view::{PrimaryView, Server, StandbyView};

/// Renders the series. Unknown values are omitted instead of being reported as 0.
pub(super) fn text(snapshot: &HealthSnapshot, now: RequestTime) -> String {
    let context = RequestContext { snapshot, now };
    let server = context.fresh_server().ok();
    let (primary, standby) = match server {
        Some(Server::Primary(view)) => (Some(view), None),
        Some(Server::Standby(view)) => (None, Some(view)),
        _ => (None, None),
    };
    let mut writer = SeriesWriter {
        page: MetricsPage::new(&snapshot.state.name, &snapshot.name),
        context,
        primary,
        standby,
    };
    writer.role();
    writer.replication();
    writer.status();
    writer.timestamps();
    writer.flag(
        "patroni_failsafe_mode_is_active",
        "Always 0: there is no failsafe mode.",
        false,
    );
    writer.optional(
        "patroni_postgres_state",
        "0 initdb, 4 creating replica, 5 running, 6 starting, 8 start failed, 12 stopped, 14 crashed.",
        server.map(state_code),
    );
    writer.page.into_text()
}

/// Adds groups of series to a page.
struct SeriesWriter<'a> {
    page: MetricsPage,
    context: RequestContext<'a>,
    /// Set if a recent probe shows that the server is a primary.
    primary: Option<&'a PrimaryView>,
    /// Set if a recent probe shows that the server is a standby.
    standby: Option<&'a StandbyView>,
}

impl SeriesWriter<'_> {
    fn flag(&mut self, name: &str, help: &str, value: bool) {
        self.page.gauge(name, help, from_bool(value));
    }

    /// Adds the series if its value is known.
    fn optional(&mut self, name: &str, help: &str, value: Option<f64>) {
        if let Some(value) = value {
            self.page.gauge(name, help, value);
        }
    }

    /// Adds the version, and the series about this node's role.
    fn role(&mut self) {
        let (primary, standby) = (self.primary, self.standby);
        let holds_lease = self.context.lease_remaining().is_some_and(|left| !left.is_zero());
        let is_standby_leader = self.context.standby_leader().is_ok();
        let is_synchronous = self.context.in_synchronous_set();
        self.page.gauge(
            "patroni_version",
            "The Patroni version whose API the agent follows, without periods.",
            super::patroni_bodies::VERSION_NUMBER,
        );
        self.flag(
            "patroni_postgres_running",
            "1 if PostgreSQL is responding.",
            primary.is_some() || standby.is_some(),
        );
        self.flag("patroni_primary", "1 if this node holds the lease.", holds_lease);
        self.page.gauge(
            "patroni_xlog_location",
            "End of the primary's WAL; 0 on a standby.",
            primary.map_or(0.0, |view| count(view.position.lsn.0)),
        );
        self.flag(
            "patroni_standby_leader",
            "1 on the leader of a standby cluster.",
            is_standby_leader,
        );
        self.flag("patroni_replica", "1 on a standby.", standby.is_some());
        self.flag(
            "patroni_sync_standby",
            "1 if this node is in the synchronous set.",
            is_synchronous,
        );
        self.flag(
            "patroni_quorum_standby",
            "1 if this node is in the synchronous set.",
            is_synchronous,
        );
    }

    /// Adds the series about a standby's progress.
    fn replication(&mut self) {
        let standby = self.standby;
        let is_streaming = |view: &StandbyView| view.receiver.as_ref().is_some_and(|it| it.streaming);
        self.page.gauge(
            "patroni_xlog_received_location",
            "End of the WAL that a standby has received; 0 on a primary.",
            standby.map_or(0.0, |view| count(view.position.lsn.0)),
        );
        self.page.gauge(
            "patroni_xlog_replayed_location",
            "End of the WAL that a standby has replayed; 0 on a primary.",
            standby.map_or(0.0, |view| count(view.replay.0)),
        );
        self.flag(
            "patroni_xlog_paused",
            "1 if replay is paused.",
            standby.is_some_and(|view| view.replay_paused),
        );
        self.flag(
            "patroni_postgres_streaming",
            "1 if the standby is streaming.",
            standby.is_some_and(is_streaming),
        );
        self.flag(
            "patroni_postgres_in_archive_recovery",
            "1 if the standby is not streaming.",
            standby.is_some_and(|view| !is_streaming(view)),
        );
    }

    /// Adds the series about the status of the server and the cluster.
    fn status(&mut self) {
        let snapshot = self.context.snapshot;
        let probe = snapshot.probe.as_ref();
        let primary_position = self.primary.map(|view| view.position);
        let position = primary_position.or(self.standby.map(|view| view.position));
        self.optional(
            "patroni_postgres_server_version",
            "server_version_num.",
            probe.map(|probe| f64::from(probe.pg.version_num)),
        );
        self.flag(
            "patroni_cluster_unlocked",
            "1 if the cluster has no lease holder.",
            snapshot.state.holder.is_none(),
        );
        self.optional(
            "patroni_postgres_timeline",
            "The current timeline.",
            position.map(|position| f64::from(position.timeline.0)),
        );
        self.optional(
            "patroni_pending_restart",
            "1 if a setting is pending a restart.",
            probe.map(|probe| from_bool(!probe.pg.pending_restart.is_empty())),
        );
        self.flag(
            "patroni_is_paused",
            "1 while automatic failover is paused.",
            snapshot.state.pause.is_some(),
        );
    }

    fn timestamps(&mut self) {
        let (snapshot, now, standby) = (self.context.snapshot, self.context.now, self.standby);
        let seconds = |ms: u64| count(ms) / 1000.0;
        let unix_time_of_age = |age_ms: u64| seconds(snapshot.taken.0.saturating_sub(age_ms));
        let millis = |age: std::time::Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        self.optional(
            "patroni_postmaster_start_time",
            "When the postmaster started, in seconds since 1970.",
            snapshot.server_started.map(|at| seconds(at.0)),
        );
        self.optional(
            "patroni_xlog_replayed_timestamp",
            "Commit time of the last replayed transaction; 0 on a primary.",
            standby.map_or(Some(0.0), |view| view.replay_age_ms.map(unix_time_of_age)),
        );
        let leader = snapshot
            .raft_leader
            .and_then(|leader| snapshot.view.reports.get(&leader));
        self.optional(
            "patroni_dcs_last_seen",
            "When the Raft leader last reported, in seconds since 1970.",
            leader.map(|(at, _)| unix_time_of_age(millis(now.mono.since(*at)))),
        );
    }
}

/// Returns Patroni's number for the server's state.
fn state_code(server: &Server) -> f64 {
    match server {
        Server::Busy { .. } if server.runs_initdb() => 0.0,
        Server::Busy { .. } => 4.0,
        Server::Primary(_) | Server::Standby(_) => 5.0,
        Server::Starting { .. } => 6.0,
        Server::Unusable { .. } => 8.0,
        Server::NoData | Server::Down => 12.0,
        Server::Unresponsive { .. } => 14.0,
    }
}

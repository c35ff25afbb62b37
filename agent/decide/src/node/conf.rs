//! The settings that the agent manages in the server's include file, and the choice of a standby's upstream.
//!
//! `holder` is the lease holder: the node that may be primary in the current *epoch*, a numbered period. The
//! *synchronous rule* lists the standbys that commits wait for. The *granted history* is the timeline history that the
//! cluster's own primaries have written. A server whose WAL may be outside it rejects clients (see `admission`).

use super::{NodeView, copy_source};
use agent_core::cluster::{ClusterState, OtherCluster, ServerSettings, SitePhase, SyncMode, SyncRule};
use agent_core::ids::NodeId;
use agent_core::view::Upstream;
use pg_formats::Lsn;

/// The settings in the agent's include file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conf {
    pub upstream: Option<Upstream>,
    pub slot: Option<String>,
    /// Set while a standby leader fetches the last WAL of a source cluster that has no primary anymore: the end of that
    /// WAL. Only then may an `upstream` in another cluster be a standby.
    pub missed_wal_end: Option<Lsn>,
    pub synchronous_standby_names: String,
    /// The physical slots of the synchronous standbys, so that logical replication consumers receive no change that a
    /// failover would lose.
    pub synchronous_slots: Vec<String>,
    pub slot_budget_bytes: u64,
    /// Whether to reject new clients and terminate existing sessions.
    pub refuse_clients: bool,
    /// Set while a major upgrade keeps clients on another cluster. A server that can become writable then rejects
    /// superusers too.
    pub login_block: Option<OtherCluster>,
    /// Whether this is a standby cluster, which promotes no node without an operator's request.
    pub standby_cluster: bool,
    /// `recovery_min_apply_delay`.
    pub apply_delay_ms: u64,
    /// The cluster-wide PostgreSQL settings.
    pub settings: ServerSettings,
}

impl Conf {
    /// Returns the configuration of `node` with no upstream and an unsatisfiable synchronous rule, so that the server
    /// acknowledges no commit even if someone promotes it manually.
    #[must_use]
    pub fn without_upstream(state: &ClusterState, node: NodeId) -> Conf {
        Conf {
            upstream: None,
            slot: None,
            missed_wal_end: None,
            synchronous_standby_names: SyncRule::unsatisfiable(),
            synchronous_slots: Vec::new(),
            slot_budget_bytes: state.settings.slot_budget_bytes,
            refuse_clients: state.clients.refused.is_some(),
            login_block: state.clients_elsewhere(),
            // `following` is set in a standby cluster, which replicates from a cluster at another site.
            standby_cluster: state
                .following
                .as_ref()
                .is_some_and(|site| site.phase == SitePhase::Following),
            apply_delay_ms: apply_delay_ms(state, node),
            settings: state.settings.postgres.clone(),
        }
    }
}

/// The `apply_delay_ms` that suspends any delay. Zero would keep a delay that the operator has configured.
pub(super) const SUSPENDED_DELAY_MS: u64 = 1;

/// Returns the replay delay of `node`. A node that is being promoted or restored must not delay its replay.
fn apply_delay_ms(state: &ClusterState, node: NodeId) -> u64 {
    let is_being_restored = state
        .restores
        .running
        .as_ref()
        .is_some_and(|restore| restore.node == node);
    if is_being_restored {
        return SUSPENDED_DELAY_MS;
    }
    if state.holder == Some(node) {
        return 0;
    }
    if state.recovers_from(node) {
        return SUSPENDED_DELAY_MS;
    }
    state.delay_ms(node)
}

impl NodeView<'_> {
    /// Returns the configuration of a standby that follows no server.
    pub(super) fn without_upstream(&self) -> Conf {
        self.admitted_conf()
            .refusing_clients_if(self.may_have_discarded_commits())
    }

    /// Returns the basis of the configuration of a server whose WAL is in the granted history.
    pub(super) fn admitted_conf(&self) -> Conf {
        let conf = Conf::without_upstream(&self.state, self.me);
        // The login block would cut off the standby of an outdated agent.
        let all_agents_support_it = || !self.peers.iter().any(|peer| peer.predates_login_block());
        Conf {
            login_block: conf.login_block.filter(|_| all_agents_support_it()),
            ..conf
        }
    }

    /// Returns the configuration for a standby of `holder`.
    pub(super) fn standby_conf(&self, holder: NodeId) -> Option<Conf> {
        Some(Conf {
            upstream: Some(self.upstream(self.replication_source(holder))?),
            slot: Some(self.state.slot_name(self.me)),
            ..self.admitted_conf()
        })
    }

    /// Returns the node to stream from: the standby named by `replicatefrom` while that standby is streaming, and
    /// otherwise `holder`.
    fn replication_source(&self, holder: NodeId) -> NodeId {
        match self.state.streams_from(self.me) {
            Some(standby) if !self.must_confirm_commits() && self.peer_is_streaming(standby) => standby,
            _ => holder,
        }
    }

    fn peer_is_streaming(&self, node: NodeId) -> bool {
        let report = self.peers.iter().find(|report| report.node == node);
        report.is_some_and(|report| copy_source::streaming_position(self, report).is_some())
    }

    /// Returns whether strict mode blocks commits unless cascading standbys, such as this one, connect to the primary.
    fn must_confirm_commits(&self) -> bool {
        let state = &self.state;
        let Some(rule) = state.sync_rule() else {
            return false;
        };
        if state.settings.sync_mode != SyncMode::Strict || state.is_standby_cluster() {
            return false;
        }
        let direct_synchronous_standbys = self.peers.iter().filter(|peer| {
            let is_direct = state
                .streams_from(peer.node)
                .is_none_or(|source| source == rule.primary);
            is_direct
                && rule.members.contains(&peer.node)
                && copy_source::streaming_position(self, peer).is_some()
        });
        state.may_be_synchronous(self.me)
            && direct_synchronous_standbys.count() < state.required_standbys() as usize
    }

    /// Returns the parameters for connecting to the server of `source`, which is the lease holder or a standby to
    /// cascade from. They include this node's `application_name` in the current epoch.
    pub(super) fn upstream(&self, source: NodeId) -> Option<Upstream> {
        let (host, port) = self.state.replication_address(source)?;
        Some(Upstream {
            certified: self.has_cluster_certificate(source, host, port),
            host: host.to_owned(),
            port,
            // The upstream is a member of this cluster, not a server of a source cluster.
            outside: false,
            application_name: self
                .state
                .application_name(self.me, self.state.epoch, self.pg.data),
        })
    }

    /// Returns whether the server of `source`, at `host` and `port`, has a certificate from the cluster's CA, so that
    /// the connection verifies it. Without a report from that node, the current setting stays.
    fn has_cluster_certificate(&self, source: NodeId, host: &str, port: u16) -> bool {
        let all_reports = self.peers.iter().chain(&self.holder);
        let mut reports = all_reports.filter(|report| report.node == source);
        if let Some(certified) = reports.find_map(|report| report.pg.as_ref()?.certified) {
            return certified;
        }
        let current = self.conf.as_ref().and_then(|conf| conf.upstream.as_ref());
        current.is_some_and(|current| current.certified && current.host == host && current.port == port)
    }
}

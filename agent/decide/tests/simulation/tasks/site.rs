//! Simulates moving writes to another site and back. In between, the simulated cluster is a standby cluster, and
//! follows the *source cluster* at that site.
//!
//! The source cluster is a single server without agents. It has streamed all of this cluster's WAL, is promoted once
//! this cluster has stopped, and stops writing before this cluster is promoted again.
//!
//! A `WalPoint` is a position in the simulator's WAL history. `wal.contains(end, local)` is whether the history up to
//! `end` includes `local`.

use crate::clock::{MS, Time};
use crate::postgres::{Data, RunState, SYSTEM};
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::ClusterState;
use agent_core::site_handover::{RemoteServer, RemoteState, may_promote};
use agent_core::streaming_diagnosis::{StreamingDiagnosis, UpstreamAnswer};
use pg_formats::{ControlState, Lsn};

/// A pseudo node index that represents the source cluster.
pub const SOURCE: usize = usize::MAX;

/// How long the source cluster accepts writes after its promotion.
const WRITES_FOR: Time = 1_500 * MS;

#[derive(Debug)]
pub struct SourceCluster {
    data: Data,
    writes_until: Time,
}

impl World {
    /// Promotes the source cluster when this cluster becomes its standby cluster. When this cluster is promoted again,
    /// all of the source's writes must survive.
    pub(super) fn track_source_cluster(&mut self, before: &ClusterState, after: &ClusterState) {
        match (before.is_standby_cluster(), after.is_standby_cluster()) {
            (false, true) => self.promote_source_cluster(after),
            (true, false) => {
                if let Some(source) = self.effects.source.take() {
                    self.checks.losses.require(source.data.position, self.now);
                }
            }
            _ => {}
        }
    }

    /// Creates the source cluster from the most advanced node's data, on a new timeline above all known ones, with a
    /// little WAL of its own.
    fn promote_source_cluster(&mut self, state: &ClusterState) {
        let usable_directories = || (0..self.nodes.len()).filter_map(|node| self.usable_data(node));
        let furthest = usable_directories().max_by_key(|data| self.wal.position(data.position));
        let furthest = furthest.expect("a node has data");
        let timeline = usable_directories()
            .map(|data| data.newest_timeline)
            .fold(state.timeline.0, u32::max)
            + 1;
        let point = WalPoint {
            branch: self.wal.begin(timeline, Some(furthest.position)),
            lsn: furthest.position.lsn + 100,
        };
        let data = Data {
            position: point,
            control_timeline: timeline,
            newest_timeline: timeline,
            state: ControlState::InProduction,
            ..furthest
        };
        self.effects.source = Some(SourceCluster {
            data,
            writes_until: self.now + WRITES_FOR,
        });
    }

    /// Appends some WAL at the source cluster, if it still accepts writes.
    pub fn write_at_source_cluster(&mut self) {
        if let Some(source) = self
            .effects
            .source
            .as_mut()
            .filter(|it| self.now < it.writes_until)
        {
            source.data.position.lsn += 50;
        }
    }

    pub fn source_cluster_data(&self) -> Option<Data> {
        self.effects.source.as_ref().map(|source| source.data)
    }

    /// Lets the standby on `node` receive all WAL of the source cluster, unless it has diverged from it.
    pub fn stream_from_source_cluster(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        // A standby starts streaming only once it has replayed all of its local WAL.
        let can_connect = server.streams_from_source || self.has_replayed_all(node);
        let source_end = self.source_cluster_data().map(|data| data.position);
        let source_end = source_end.filter(|source_end| {
            can_connect
                && server
                    .position()
                    .is_some_and(|local| self.wal.contains(*source_end, local))
        });
        self.nodes[node].server.streams_from_source = source_end.is_some();
        if let Some(source_end) = source_end {
            self.receive_wal(node, source_end);
            self.send_wal(node);
        }
    }

    /// Returns the diagnosis that the agent gets if its standby has WAL that the source cluster lacks.
    pub fn divergence_from_source(&self, node: usize) -> Option<StreamingDiagnosis> {
        let (source_end, local) = (
            self.source_cluster_data()?.position,
            self.nodes[node].server.position()?,
        );
        // The histories fork where the local WAL that the source lacks begins.
        let at = Lsn(local.lsn - self.wal.missing(source_end, local));
        (!self.wal.contains(source_end, local)).then(|| StreamingDiagnosis {
            answer: Some(UpstreamAnswer::Diverged { at }),
            ..StreamingDiagnosis::default()
        })
    }

    /// Returns whether the safety check of `pgctl site promote` passes.
    pub fn may_promote_site(&self) -> bool {
        let Some(source) = &self.effects.source else {
            return false;
        };
        let state = match self.now < source.writes_until {
            true => RemoteState::Primary { system_id: SYSTEM },
            false => RemoteState::Standby {
                system_id: SYSTEM,
                position: self.wal.position(source.data.position),
                may_fail_over: false,
            },
        };
        let source_servers = [RemoteServer {
            address: "source:5432".to_owned(),
            state,
        }];
        // Compare the source with the most advanced standby that is running and may be promoted.
        let ineligible = self.ineligible_nodes();
        let standbys = (0..self.nodes.len())
            .filter(|node| !ineligible.contains(node) && self.nodes[*node].agent.is_some())
            .filter(|node| self.nodes[*node].server.run == RunState::Standby);
        let best = standbys
            .filter_map(|node| Some(self.wal.position(self.usable_data(node)?.position)))
            .max();
        best.is_some_and(|ours| may_promote(SYSTEM, ours, &source_servers).is_ok())
    }
}

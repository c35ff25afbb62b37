//! Models the other site of a planned move. It is a single server without agents. It has streamed all of this cluster's
//! WAL, is promoted once this cluster has stopped, and stops writing before this cluster is promoted again.

use crate::clock::{MS, Time};
use crate::postgres::{Data, Run, SYSTEM};
use crate::wal::Place;
use crate::world::World;
use agent_core::cluster::ClusterState;
use agent_core::handover::{RemoteServer, RemoteState, may_promote};
use agent_core::not_streaming::{Answer, NotStreaming};
use agent_core::pg::{ControlState, Lsn};

/// A pseudo node index that represents the source cluster.
pub const SOURCE: usize = usize::MAX;

const WRITES_FOR: Time = 1_500 * MS;

#[derive(Debug)]
pub struct SourceCluster {
    data: Data,
    writes_until: Time,
}

impl World {
    pub(super) fn track_source_cluster(&mut self, before: &ClusterState, after: &ClusterState) {
        match (before.follows_another_site(), after.follows_another_site()) {
            (false, true) => self.promote_source_cluster(after),
            (true, false) => {
                if let Some(source) = self.effects.source.take() {
                    self.checks.losses.require(source.data.place, self.now);
                }
            }
            _ => {}
        }
    }

    fn promote_source_cluster(&mut self, state: &ClusterState) {
        let all = || (0..self.nodes.len()).filter_map(|node| self.usable(node));
        let furthest = all().max_by_key(|data| self.wal.position(data.place));
        let furthest = furthest.expect("a node has data");
        let timeline = all().map(|data| data.newest).fold(state.timeline.0, u32::max) + 1;
        let place = Place {
            branch: self.wal.begin(timeline, Some(furthest.place)),
            lsn: furthest.place.lsn + 100,
        };
        let data = Data {
            place,
            control_timeline: timeline,
            newest: timeline,
            state: ControlState::InProduction,
            ..furthest
        };
        self.effects.source = Some(SourceCluster {
            data,
            writes_until: self.now + WRITES_FOR,
        });
    }

    pub fn write_at_source_cluster(&mut self) {
        if let Some(source) = self
            .effects
            .source
            .as_mut()
            .filter(|it| self.now < it.writes_until)
        {
            source.data.place.lsn += 50;
        }
    }

    pub fn source_cluster_data(&self) -> Option<Data> {
        self.effects.source.as_ref().map(|source| source.data)
    }

    pub fn stream_from_source_cluster(&mut self, node: usize) {
        let server = &self.nodes[node].server;
        let connects = server.streams_from_source || self.has_replayed_all(node);
        let end = self.source_cluster_data().map(|data| data.place);
        let end =
            end.filter(|end| connects && server.place().is_some_and(|own| self.wal.contains(*end, own)));
        self.nodes[node].server.streams_from_source = end.is_some();
        if let Some(end) = end {
            self.receive_wal(node, end);
            self.ship(node);
        }
    }

    /// Returns the diagnosis that the agent gets if its standby has WAL that the source cluster lacks.
    pub fn divergence_from_source(&self, node: usize) -> Option<NotStreaming> {
        let (end, own) = (
            self.source_cluster_data()?.place,
            self.nodes[node].server.place()?,
        );
        let at = Lsn(own.lsn - self.wal.missing(end, own));
        (!self.wal.contains(end, own)).then(|| NotStreaming {
            answer: Some(Answer::Left { at }),
            ..NotStreaming::default()
        })
    }

    /// The check of `pgctl site promote`.
    pub fn may_promote_site(&self) -> bool {
        let Some(source) = &self.effects.source else {
            return false;
        };
        let state = match self.now < source.writes_until {
            true => RemoteState::Primary { system_id: SYSTEM },
            false => RemoteState::Standby {
                system_id: SYSTEM,
                position: self.wal.position(source.data.place),
                may_fail_over: false,
            },
        };
        let other = [RemoteServer {
            address: "source:5432".to_owned(),
            state,
        }];
        let ineligible = self.ineligible_nodes();
        let standbys = (0..self.nodes.len())
            .filter(|node| !ineligible.contains(node) && self.nodes[*node].agent.is_some())
            .filter(|node| self.nodes[*node].server.run == Run::Standby);
        let best = standbys
            .filter_map(|node| Some(self.wal.position(self.usable(node)?.place)))
            .max();
        best.is_some_and(|ours| may_promote(SYSTEM, ours, &other).is_ok())
    }
}

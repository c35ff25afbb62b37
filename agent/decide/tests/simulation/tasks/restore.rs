//! Models the data directory during an in-place restore, a point-in-time recovery of the running cluster
//! (`driver/restore.rs`). The recovery target is the end of a backup.
//!
//! The agent sets the old data directory aside, so that the operator can either keep the restored data or revert. A
//! restore can be repeated with another target, and `round` numbers these attempts.

use crate::postgres::Data;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::RestoreTarget;
use agent_core::ids::RequestId;
use agent_decide::node::Outcome;
use agent_decide::node::RestoredData;

/// The agent's file `restored-in-place.json`, which records the restore in progress on its node.
#[derive(Debug, Clone)]
pub struct RestoreMark {
    /// The restore's ID, round and backup, and whether its files are complete.
    pub data: RestoredData,
    /// The data directory from before the restore.
    previous_data: Option<Data>,
}

impl World {
    fn set_restore_mark(&mut self, node: usize, mark: Option<RestoreMark>) {
        self.record(
            node,
            Outcome::RestoreMarked(mark.as_ref().map(|mark| mark.data.clone())),
        );
        self.nodes[node].disk.restore = mark;
    }

    /// Stops the server, sets its data directory aside, and records that restore `id` is in progress.
    pub fn begin_restore(&mut self, node: usize, id: &RequestId, round: u32, target: &RestoreTarget) {
        self.kill_server(node);
        let current = self.nodes[node].server.data.take();
        let earlier_mark = self.nodes[node].disk.restore.take();
        // In a later round of the same restore, the data directory from before the first round stays set aside.
        let previous_data = earlier_mark
            .filter(|mark| mark.data.id == *id)
            .map_or(current, |mark| mark.previous_data);
        self.lost_data.extend(current.map(|data| (node, data)));
        let data = RestoredData {
            id: id.clone(),
            round,
            ready: false,
            backup: target
                .backup
                .clone()
                .expect("the simulated operator names a backup"),
            stop: None,
        };
        self.set_restore_mark(node, Some(RestoreMark { data, previous_data }));
        self.forget_lineage(node);
    }

    /// Installs the backup as the node's new data directory, and marks it as ready for recovery.
    pub fn finish_restore(&mut self, node: usize) {
        let mut mark = self.nodes[node]
            .disk
            .restore
            .clone()
            .expect("the restore has begun");
        let backup = self.restored(&mark.data.backup).expect("the backup exists");
        let id = self.allocate_data_id(node);
        self.nodes[node].server.data = Some(Data { id, ..backup });
        mark.data.ready = true;
        self.set_restore_mark(node, Some(mark));
    }

    /// Puts the data directory from before the restore back.
    pub fn revert_restore(&mut self, node: usize) {
        if let Some(mark) = self.nodes[node].disk.restore.take() {
            self.nodes[node].server.data = mark.previous_data;
        }
        self.set_restore_mark(node, None);
    }

    /// Ends the restore and discards the data directory from before it.
    pub fn keep_restored(&mut self, node: usize) {
        self.set_restore_mark(node, None);
    }

    /// Whether the server was started with a recovery target, at which its replay pauses.
    pub fn is_at_recovery_target(&self, node: usize) -> bool {
        self.nodes[node]
            .disk
            .restore
            .as_ref()
            .is_some_and(|mark| mark.data.ready)
    }

    /// Returns whether a restore on this node allows it to report its WAL position for a failover.
    pub fn may_report_position(&self, node: usize) -> bool {
        let mark = self.nodes[node].disk.restore.as_ref();
        mark.is_none_or(|mark| mark.data.may_report_position(&self.state(node)))
    }

    /// Returns the end of the backup that `target` names, if that backup exists.
    pub fn recovery_target(&self, target: &RestoreTarget) -> Option<WalPoint> {
        Some(self.restored(target.backup.as_ref()?)?.position)
    }
}
